SELECT u.username, u.role, u.created_at, u.active, u.id,
    jsonb_build_object({fields}) AS object
FROM users u
WHERE u.limit_owner_id IS NULL
