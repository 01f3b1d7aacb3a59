SELECT t.name, t.created_at,
    t.object || jsonb_build_object({fields}) AS object
FROM api_tenants t
