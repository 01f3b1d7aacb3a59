SELECT g.id::text AS id, g.tenant_name, g.created_at, g.visibility, u.username AS created_by, g.workflow_id,
    d.id AS deployment_group_id, g.concurrency,
    jsonb_build_object({fields}) AS object
FROM execution_groups g
JOIN users u ON u.id = g.created_by
LEFT JOIN deployment_groups d ON d.row_id = g.deployment_group_row_id
LEFT JOIN deployment_groups s ON s.row_id = g.success_group_row_id
LEFT JOIN deployment_groups f ON f.row_id = g.failure_group_row_id
CROSS JOIN LATERAL (
    SELECT coalesce(jsonb_agg(e.id ORDER BY e.created_at, e.id), '[]') AS ids, CASE
        WHEN bool_and(e.status IN ('terminated', 'failed', 'cancelled')) IS NOT FALSE
            THEN CASE WHEN bool_or(e.status = 'failed') THEN 'failed' ELSE 'terminated' END
        WHEN bool_and(e.status = 'pending') THEN 'pending'
        WHEN bool_and(e.status IN ('pending', 'queued', 'scheduled')) THEN 'queued'
        ELSE 'started' END AS status
    FROM executions e WHERE e.execution_group_id = g.id) members
