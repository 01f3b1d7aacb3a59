SELECT p.name, p.tenant_name, p.created_at, p.updated_at, p.visibility, u.username AS created_by, p.type,
    jsonb_build_object({fields}) AS object
FROM secrets_providers p
JOIN users u ON u.id = p.created_by
