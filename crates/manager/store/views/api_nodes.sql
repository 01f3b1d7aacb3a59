SELECT n.id, d.tenant_name, d.id AS deployment_id, b.id AS blueprint_id, n.type, n.host_id, n.position, d.created_at,
    d.visibility, u.username AS created_by, n.number_of_instances,
    (SELECT to_json(o) FROM (SELECT {fields}) o) AS object,
    n.deployment_row_id, n.ctid AS place
FROM nodes n
LEFT JOIN deployments d ON d.row_id = n.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by
WHERE n.position >= 0
