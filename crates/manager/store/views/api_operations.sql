SELECT o.id::text AS id, o.name, o.state, o.type, o.position, o.created_at, o.tasks_graph_id::text AS graph_id,
    g.execution_id::text AS execution_id, e.tenant_name,
    jsonb_build_object({fields}) AS object,
    o.id AS id_uuid, o.tasks_graph_id AS graph_id_uuid, g.execution_id AS execution_id_uuid, o.ctid AS place
FROM operations o
LEFT JOIN tasks_graphs g ON g.id = o.tasks_graph_id
LEFT JOIN executions e ON e.id = g.execution_id
