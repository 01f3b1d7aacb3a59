SELECT a.name, a.name AS id, a.tenant_name, a.created_at, d.visibility, u.username AS created_by, a.state, a.install_method, a.ip,
    a.system, a.version, a.last_seen, a.node_instance_id, i.node_id, d.id AS deployment_id,
    jsonb_build_object({fields}) AS object
FROM agent_liveness a
JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id
JOIN deployments d ON d.row_id = i.deployment_row_id
JOIN users u ON u.id = d.created_by
