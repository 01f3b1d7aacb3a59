SELECT g.name, g.role, g.created_at, g.id,
    g.object || jsonb_build_object({fields}) AS object
FROM api_user_groups g
