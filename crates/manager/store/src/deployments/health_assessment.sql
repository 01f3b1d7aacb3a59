-- Stores an assessment, unless the version is no longer $1. $2 are its marks, $3 its deployments, $4 the summaries of
-- those that exist, $5 the changed records, and $6 is whether the caller reports changes.
-- This is one statement, so that a manager that hangs holds no lock.
WITH accepted AS (
    UPDATE health.assessments SET version = gen_random_uuid() WHERE version = $1
    RETURNING set_config('conclave.is_assessing', 'on', true)),
consumed_marks AS (
    DELETE FROM health.stale_marks
    WHERE is_summarized = ANY('{false,true}') AND number = ANY($2) AND $6 AND EXISTS (TABLE accepted)),
summarized_marks AS (
    UPDATE health.stale_marks SET is_summarized = true
    WHERE is_summarized = false AND number = ANY($2) AND NOT $6 AND EXISTS (TABLE accepted)),

before AS (SELECT * FROM health.summaries WHERE deployment_row_id = ANY($3) AND EXISTS (TABLE accepted)),
-- The keys are shortened to fit into an index. A change of the deployment since its assessment has left another mark.
after AS (
    SELECT d.row_id AS deployment_row_id, d.tenant_name, d.id, d.visibility, d.created_by AS owner_id,
        CASE d.visibility WHEN 'global' THEN '' ELSE d.tenant_name END AS audience, a.urgency, a.depends_on_viewer,
        a.has_silent_host, ARRAY(SELECT DISTINCT health.facet(f) FROM unnest(a.filters) f ORDER BY 1) AS facets,
        left(a.name || chr(1) || d.id, 256), a.instances, coalesce(a.execution_at, '-infinity'),
        left(a.blueprint_id, 200), left(coalesce(d.site_name, ''), 200)
    FROM jsonb_to_recordset($4) AS a (row_id bigint, urgency smallint, depends_on_viewer boolean,
            has_silent_host boolean, filters text[], name text, instances integer, execution_at timestamptz,
            blueprint_id text),
        LATERAL (SELECT row_id, tenant_name, id, visibility, created_by, site_name FROM deployments
            WHERE row_id = a.row_id OFFSET 0) d
    WHERE EXISTS (TABLE accepted)),
deleted_summaries AS (
    DELETE FROM health.summaries WHERE deployment_row_id = ANY(ARRAY(
        SELECT deployment_row_id FROM before EXCEPT SELECT deployment_row_id FROM after))),
stored_summaries AS (
    INSERT INTO health.summaries (TABLE after EXCEPT TABLE before) ON CONFLICT (deployment_row_id) DO UPDATE
    SET (deployment_row_id, tenant_name, id, visibility, owner_id, audience, urgency, depends_on_viewer,
        has_silent_host, facets, name_key, instances_key, execution_key, blueprint_key, site_key) = ROW(excluded.*)),

differences AS (
    SELECT facet, tenant_name, visibility, owner_id, urgency, sum(sign) AS count
    FROM (SELECT facets, tenant_name, visibility, owner_id, urgency, -1 AS sign FROM before
        UNION ALL SELECT facets, tenant_name, visibility, owner_id, urgency, 1 FROM after) s, unnest(facets) facet
    GROUP BY 1, 2, 3, 4, 5 HAVING sum(sign) <> 0),
counts AS (
    SELECT d.*, d.count + coalesce(stored.count, 0) AS total, stored.place
    FROM differences d LEFT JOIN LATERAL (SELECT c.count, c.ctid AS place FROM health.summary_counts c
        WHERE (c.facet, c.tenant_name, c.visibility, c.owner_id, c.urgency)
            = (d.facet, d.tenant_name, d.visibility, d.owner_id, d.urgency) OFFSET 0) stored ON true),
deleted_counts AS (DELETE FROM health.summary_counts WHERE ctid = ANY(ARRAY(SELECT place FROM counts WHERE total = 0))),
stored_counts AS (
    INSERT INTO health.summary_counts SELECT facet, tenant_name, visibility, owner_id, urgency, total FROM counts
    WHERE total <> 0 ON CONFLICT ON CONSTRAINT summary_counts_pkey DO UPDATE SET count = excluded.count),

deleted_records AS (
    DELETE FROM health.deployments WHERE ctid = ANY(ARRAY(
        SELECT (SELECT r.ctid FROM health.deployments r WHERE r.tenant_name = b.tenant_name AND r.id = b.id)
        FROM before b
        WHERE NOT EXISTS (SELECT FROM deployments d WHERE d.tenant_name = b.tenant_name AND d.id = b.id OFFSET 0)))),
changes AS (
    SELECT * FROM jsonb_to_recordset($5) AS c (tenant_name text, id text, status text, settled text,
        previous_status text, previous_settled text, reason text, execution_id uuid, is_reported boolean)
    WHERE (c.tenant_name, c.id) IN (SELECT tenant_name, id FROM after)),
-- A restore or a leader of version 0.4 may have replaced a record. That has left another mark.
stored_records AS (
    INSERT INTO health.deployments AS r SELECT tenant_name, id, status, settled FROM changes
    ON CONFLICT (tenant_name, id) DO UPDATE
    SET status = excluded.status, settled = excluded.settled, is_restored = false
    WHERE (r.tenant_name, r.id, r.status, r.settled)
        IN (SELECT tenant_name, id, previous_status, previous_settled FROM changes)
    RETURNING tenant_name, id),
events AS MATERIALIZED (
    SELECT queue_webhook_event(tenant_name, id, jsonb_build_object('type', 'deployment.health_changed',
        'health', settled, 'previous_health', previous_settled, 'execution_id', execution_id,
        'error', nullif(left(reason, 20000), '')))
    FROM changes JOIN stored_records USING (tenant_name, id) WHERE is_reported)
SELECT EXISTS (TABLE accepted), (SELECT count(*) FROM events)
