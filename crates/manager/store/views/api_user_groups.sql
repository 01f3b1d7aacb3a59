SELECT g.name, g.role, g.created_at, g.id,
    jsonb_build_object({fields}) AS object
FROM user_groups g
