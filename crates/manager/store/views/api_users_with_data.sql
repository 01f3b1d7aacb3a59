SELECT u.username, u.role, u.created_at, u.active, u.id,
    u.object || jsonb_build_object({fields}) AS object
FROM api_users u
