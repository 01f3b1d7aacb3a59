SELECT t.name, t.created_at,
    jsonb_build_object({fields}) AS object
FROM tenants t
