CREATE OR REPLACE VIEW api_deployment_groups AS
SELECT g.id, g.tenant_name, g.created_at, g.visibility, u.username AS created_by, g.description,
    jsonb_build_object(
        'id', g.id, 'tenant_name', g.tenant_name, 'visibility', g.visibility, 'resource_availability', g.visibility,
        'private_resource', g.visibility = 'private', 'created_by', u.username, 'created_at', api_time(g.created_at),
        'description', g.description, 'default_blueprint_id', b.id, 'default_inputs', g.default_inputs,
        'creation_counter', g.creation_counter, 'labels', g.labels,
        'deployment_ids', (SELECT coalesce(jsonb_agg(d.id ORDER BY d.id), '[]')
            FROM deployment_group_members m JOIN deployments d ON d.row_id = m.deployment_row_id
            WHERE m.group_row_id = g.row_id)) AS object
FROM deployment_groups g
JOIN users u ON u.id = g.created_by
LEFT JOIN blueprints b ON b.row_id = g.blueprint_row_id;
