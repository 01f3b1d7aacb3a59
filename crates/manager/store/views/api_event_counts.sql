SELECT c.count, c.type, c.tenant_name, c.execution_id AS execution_id_uuid, e.execution_group_id AS execution_group_id_uuid,
    d.id AS deployment_id, b.id AS blueprint_id, e.workflow_id
FROM event_counts c
LEFT JOIN executions e ON e.id = c.execution_id
LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
