CREATE OR REPLACE VIEW api_node_instances AS
SELECT i.id, i.tenant_name, d.id AS deployment_id, i.node_id, i.host_id, i.state, i.index, i.version, d.created_at,
    d.visibility, u.username AS created_by,
    (SELECT to_json(o) FROM (SELECT i.id, i.tenant_name, d.visibility, d.visibility AS resource_availability,
        d.visibility = 'private' AS private_resource, u.username AS created_by, i.node_id, d.id AS deployment_id, i.host_id, i.state,
        i.version, i.index, i.runtime_properties, i.system_properties, i.relationships, i.scaling_groups,
        NOT is_unavailable(i.system_properties) AS is_status_check_ok, has_drifted(i.system_properties) AS has_configuration_drift) o) AS object,
    i.deployment_row_id, i.ctid AS place
FROM node_instances i
LEFT JOIN deployments d ON d.row_id = i.deployment_row_id
LEFT JOIN users u ON u.id = d.created_by;
