CREATE OR REPLACE VIEW api_agents AS
SELECT a.name, a.name AS id, a.tenant_name, a.created_at, d.visibility, u.username AS created_by, a.state, a.install_method, a.ip,
    a.system, a.version, a.last_seen, a.node_instance_id, i.node_id, d.id AS deployment_id,
    jsonb_build_object(
        'id', a.name, 'name', a.name, 'tenant_name', a.tenant_name, 'visibility', d.visibility, 'created_by', u.username,
        'created_at', api_time(a.created_at), 'updated_at', api_time(a.updated_at), 'last_seen', api_time(a.last_seen),
        'state', a.state, 'install_method', a.install_method, 'ip', a.ip, 'host_key', a.host_key, 'system', a.system,
        'version', a.version, 'node_instance_id', i.id, 'host_id', i.id, 'node_id', i.node_id, 'node', i.node_id,
        'deployment_id', d.id, 'deployment', d.id, 'rabbitmq_exchange', a.queue,
        'api_connected', a.has_api AND a.last_seen IS NOT NULL, 'broker_connected', a.has_broker AND a.has_contact,
        'duplicate_host', a.duplicate_host,
        'document_version', CASE WHEN a.session @> jsonb_build_object('incarnation', a.life, 'is_acknowledged', true)
            THEN a.session -> 'document_version' END) AS object
FROM agent_liveness a
JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id
JOIN deployments d ON d.row_id = i.deployment_row_id
JOIN users u ON u.id = d.created_by;
