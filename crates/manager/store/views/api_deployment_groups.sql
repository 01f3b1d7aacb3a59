SELECT g.id, g.tenant_name, g.created_at, g.visibility, u.username AS created_by, g.description,
    jsonb_build_object({fields}) AS object
FROM deployment_groups g
JOIN users u ON u.id = g.created_by
LEFT JOIN blueprints b ON b.row_id = g.blueprint_row_id
