CREATE OR REPLACE VIEW api_deployment_modifications AS
SELECT m.id::text AS id, d.tenant_name, m.created_at, m.ended_at, d.id AS deployment_id, m.status, d.visibility,
    jsonb_build_object(
        'id', m.id, 'tenant_name', d.tenant_name, 'visibility', d.visibility, 'resource_availability', d.visibility,
        'private_resource', d.visibility = 'private', 'created_by', u.username, 'created_at', api_time(m.created_at),
        'ended_at', api_time(m.ended_at), 'deployment_id', d.id, 'deployment_name', d.display_name, 'status', m.status,
        'context', m.context, 'modified_nodes', m.modified_nodes, 'node_instances', m.node_instances) AS object
FROM deployment_modifications m
JOIN deployments d ON d.row_id = m.deployment_row_id
LEFT JOIN users u ON u.id = m.created_by;
