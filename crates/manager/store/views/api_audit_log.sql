SELECT a.id, a.created_at, a.creator_name, a.execution_id::text AS execution_id, a.operation, a.ref_table,
    jsonb_build_object({fields}) AS object
FROM audit_log a
CROSS JOIN LATERAL (SELECT CASE
    WHEN a.changes ->> 'suppressed_requests' IS NOT NULL THEN 'suppressed'
    WHEN a.status = 202 THEN 'started'
    WHEN a.status < 400 THEN 'done'
    WHEN a.status IN (401, 403) THEN 'denied'
    WHEN a.status = 499 THEN 'interrupted'
    WHEN a.status < 500 THEN 'refused'
    ELSE 'failed' END AS outcome) o
