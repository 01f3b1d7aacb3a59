SELECT g.id::text AS id, g.name, g.created_at, g.execution_id::text AS execution_id, e.tenant_name,
    jsonb_build_object({fields}) AS object,
    g.id AS id_uuid, g.execution_id AS execution_id_uuid, g.ctid AS place
FROM tasks_graphs g
LEFT JOIN executions e ON e.id = g.execution_id
