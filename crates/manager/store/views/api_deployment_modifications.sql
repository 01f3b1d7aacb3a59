SELECT m.id::text AS id, d.tenant_name, m.created_at, m.ended_at, d.id AS deployment_id, m.status, d.visibility,
    jsonb_build_object({fields}) AS object
FROM deployment_modifications m
JOIN deployments d ON d.row_id = m.deployment_row_id
LEFT JOIN users u ON u.id = m.created_by
