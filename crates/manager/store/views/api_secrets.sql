SELECT s.key, s.tenant_name, s.created_at, s.updated_at, s.visibility, u.username AS created_by, s.is_hidden_value,
    p.name AS provider_name,
    jsonb_build_object({fields}) AS object
FROM secrets s
JOIN users u ON u.id = s.created_by
LEFT JOIN secrets_providers p ON p.row_id = s.provider_row_id
