SELECT f.id, f.tenant_name, f.created_at, f.updated_at, f.visibility, u.username AS created_by,
    jsonb_build_object({fields}) AS object
FROM blueprints_filters f
JOIN users u ON u.id = f.created_by
