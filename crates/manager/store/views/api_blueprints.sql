SELECT b.id, b.tenant_name, b.created_at, b.updated_at, b.visibility, b.state, u.username AS created_by, b.main_file_name,
    b.description,
    jsonb_build_object({fields}
    ) AS object,
    b.ctid AS place
FROM blueprints b
LEFT JOIN users u ON u.id = b.created_by
