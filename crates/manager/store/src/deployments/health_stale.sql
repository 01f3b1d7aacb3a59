-- Reads one batch of the deployments to assess. $1 is whether the caller reports changes, $2 the number of the last
-- mark that it needs, and $3 the size of a batch.
WITH RECURSIVE marks AS (
    SELECT number, deployment_row_id FROM health.stale_marks
    WHERE is_summarized <= $1 AND number <= $2 ORDER BY is_summarized, number LIMIT $3),
-- An agent becomes silent without any commit.
silent AS (SELECT DISTINCT deployment_row_id FROM overdue_agents WHERE $1 AND is_silent_host),
known_silent AS (SELECT deployment_row_id FROM health.summaries WHERE $1 AND has_silent_host),
changed_agents AS ((TABLE silent EXCEPT TABLE known_silent) UNION (TABLE known_silent EXCEPT TABLE silent) LIMIT $3),
stale (row_id) AS (
    (SELECT deployment_row_id FROM marks UNION TABLE changed_agents)
    UNION
    SELECT parent.source_row_id FROM stale, LATERAL (
        SELECT p.source_row_id FROM deployments d JOIN inter_deployment_dependencies p ON p.target_id = d.id
        WHERE d.row_id = stale.row_id AND p.tenant_name = d.tenant_name AND p.source_row_id IS NOT NULL
            AND p.dependency_creator LIKE 'component.%' AND p.external_target IS NULL OFFSET 0) parent)
SELECT version, ARRAY(SELECT number FROM marks) AS marks, ARRAY(TABLE stale) AS row_ids,
    (SELECT coalesce(max(number), 0) FROM health.stale_marks WHERE is_summarized = false) AS last_mark,
    $3 IN ((SELECT count(*) FROM marks), (SELECT count(*) FROM changed_agents)) AS has_more,
    $1 AND EXISTS (SELECT FROM health.execution_results WHERE NOT is_merged) AS has_new_results
FROM health.assessments
