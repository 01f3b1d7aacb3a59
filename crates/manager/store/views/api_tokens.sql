SELECT t.id, u.username, t.created_at,
    jsonb_build_object({fields}) AS object
FROM tokens t
JOIN users u ON u.id = t.user_id
LEFT JOIN users l ON l.id = t.limited_account_id
