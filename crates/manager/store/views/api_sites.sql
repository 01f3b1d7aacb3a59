SELECT s.name, s.tenant_name, s.created_at, s.visibility, u.username AS created_by, s.latitude, s.longitude,
    jsonb_build_object({fields}) AS object
FROM sites s
JOIN users u ON u.id = s.created_by
