CREATE OR REPLACE VIEW api_operations AS
SELECT o.id::text AS id, o.name, o.state, o.type, o.position, o.created_at, o.tasks_graph_id::text AS graph_id,
    g.execution_id::text AS execution_id, e.tenant_name,
    jsonb_build_object('id', o.id, 'name', o.name, 'state', o.state, 'type', o.type, 'dependencies', to_jsonb(o.dependencies),
        'parameters', o.parameters, 'tasks_graph_id', o.tasks_graph_id, 'manager_name', o.manager_name,
        'agent_name', o.agent_name, 'created_at', api_time(o.created_at), 'tenant_name', e.tenant_name,
        'attempt', 1 + coalesce(nullif(o.parameters -> 'retry_number', 'null'), nullif(o.parameters -> 'current_retries', 'null'), '0')::int,
        'started_at', api_time(o.started_at), 'ended_at', api_time(o.ended_at),
        'execute_after', CASE WHEN o.state = 'pending' AND (o.parameters -> 'execute_after_ms')::bigint > 0
            THEN api_time(to_timestamp((o.parameters -> 'execute_after_ms')::bigint / 1000.0)) END,
        'error', o.error ->> 'message') AS object,
    o.id AS id_uuid, o.tasks_graph_id AS graph_id_uuid, g.execution_id AS execution_id_uuid, o.ctid AS place
FROM operations o
LEFT JOIN tasks_graphs g ON g.id = o.tasks_graph_id
LEFT JOIN executions e ON e.id = g.execution_id;
