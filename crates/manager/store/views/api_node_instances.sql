SELECT i.id, i.tenant_name, d.id AS deployment_id, i.node_id, i.host_id, i.state, i.index, i.version, d.created_at,
    d.visibility, u.username AS created_by,
    (SELECT to_json(o) FROM (SELECT {fields}) o) AS object,
    i.deployment_row_id, i.ctid AS place
FROM node_instances i
LEFT JOIN deployments d ON d.row_id = i.deployment_row_id
LEFT JOIN users u ON u.id = d.created_by
