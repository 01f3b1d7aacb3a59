SELECT v.storage_id AS _storage_id, v.timestamp, v.reported_timestamp, v.type, v.event_type, v.logger, v.level, v.message,
    v.operation, v.node_instance_id, v.node_name, v.source_id, v.target_id, v.manager_name, v.agent_name, v.tenant_name,
    v.execution_id::text AS execution_id, e.execution_group_id::text AS execution_group_id, d.id AS deployment_id, b.id AS blueprint_id, e.workflow_id,
    v.node_name AS node_id,
    (SELECT CASE v.type WHEN 'cloudify_event' THEN (SELECT to_json(o) FROM (SELECT c.*, v.event_type) o)
            ELSE (SELECT to_json(o) FROM (SELECT c.*, v.logger, v.level) o) END
        FROM (SELECT {fields}) c) AS object,
    v.execution_id AS execution_id_uuid, e.execution_group_id AS execution_group_id_uuid, v.ctid AS place,
    event_severity(v.level, v.event_type) AS severity
FROM events v
LEFT JOIN executions e ON e.id = v.execution_id
LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
