SELECT w.name, w.tenant_name, w.created_at, 'tenant'::text AS visibility, u.username AS created_by,
    jsonb_build_object({fields}) AS object
FROM webhooks w
JOIN users u ON u.id = w.created_by
