CREATE OR REPLACE VIEW api_users AS
SELECT u.username, u.role, u.created_at, u.active, u.id,
    jsonb_build_object('username', u.username, 'role', u.role, 'active', u.active,
        'tenants', (SELECT count(DISTINCT r.tenant_name) FROM tenant_roles r WHERE r.user_id = u.id), 'tenant_roles', NULL,
        'groups', (SELECT count(*) FROM user_group_members m WHERE m.user_id = u.id),
        'group_system_roles', (SELECT coalesce(jsonb_object_agg(by_role.role, by_role.names), '{}') FROM (
            SELECT g.role, jsonb_agg(g.name ORDER BY g.name) AS names
            FROM user_group_members m JOIN user_groups g ON g.id = m.group_id WHERE m.user_id = u.id GROUP BY g.role) by_role),
        'created_at', api_time(u.created_at), 'first_login_at', api_time(u.first_login_at),
        'last_login_at', api_time(u.last_login_at),
        'is_locked', EXISTS (SELECT FROM login_attempts a
            WHERE a.user_id = u.id AND a.attempts_left = 0 AND a.forgotten_at > now()),
        'show_getting_started', u.show_getting_started, 'password_hash', NULL) AS object
FROM users u;
