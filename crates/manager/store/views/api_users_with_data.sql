CREATE OR REPLACE VIEW api_users_with_data AS
SELECT u.username, u.role, u.created_at, u.active, u.id,
    u.object || jsonb_build_object(
        'groups', (SELECT coalesce(jsonb_agg(g.name ORDER BY g.name), '[]')
            FROM user_group_members m JOIN user_groups g ON g.id = m.group_id WHERE m.user_id = u.id),
        'tenants', (SELECT coalesce(jsonb_object_agg(t.tenant_name, t.roles), '{}') FROM (
            SELECT r.tenant_name, jsonb_build_object('tenant-role', max(r.role) FILTER (WHERE r.group_name IS NULL),
                'roles', jsonb_agg(DISTINCT r.role)) AS roles
            FROM tenant_roles r WHERE r.user_id = u.id GROUP BY r.tenant_name) t),
        'tenant_roles', jsonb_build_object(
            'direct', (SELECT coalesce(jsonb_object_agg(r.tenant_name, r.role), '{}')
                FROM tenant_roles r WHERE r.user_id = u.id AND r.group_name IS NULL),
            'groups', (SELECT coalesce(jsonb_object_agg(t.tenant_name, t.roles), '{}') FROM (
                SELECT by_role.tenant_name, jsonb_object_agg(by_role.role, by_role.names) AS roles FROM (
                    SELECT r.tenant_name, r.role, jsonb_agg(r.group_name ORDER BY r.group_name) AS names
                    FROM tenant_roles r WHERE r.user_id = u.id AND r.group_name IS NOT NULL
                    GROUP BY r.tenant_name, r.role) by_role
                GROUP BY by_role.tenant_name) t))) AS object
FROM api_users u;
