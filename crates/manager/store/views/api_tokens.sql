CREATE OR REPLACE VIEW api_tokens AS
SELECT t.id, u.username, t.created_at,
    jsonb_build_object('id', t.id, 'username', u.username, 'value', 'ctok-' || t.id || '-********', 'role', u.role,
        'expiration_date', api_time(t.expires_at), 'last_used', api_time(t.last_used_at),
        'description', t.description) AS object
FROM tokens t
JOIN users u ON u.id = t.user_id;
