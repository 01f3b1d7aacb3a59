CREATE OR REPLACE VIEW api_tenants_with_data AS
SELECT t.name, t.created_at,
    t.object || jsonb_build_object(
        'groups', (SELECT coalesce(jsonb_object_agg(g.name, m.role), '{}')
            FROM tenant_groups m JOIN user_groups g ON g.id = m.group_id WHERE m.tenant_name = t.name),
        'users', (SELECT coalesce(jsonb_object_agg(u.username, u.roles), '{}') FROM (
            SELECT r.username, jsonb_build_object('tenant-role', max(r.role) FILTER (WHERE r.group_name IS NULL),
                'roles', jsonb_agg(DISTINCT r.role)) AS roles
            FROM tenant_roles r WHERE r.tenant_name = t.name GROUP BY r.username) u),
        'user_roles', jsonb_build_object(
            'direct', (SELECT coalesce(jsonb_object_agg(r.username, r.role), '{}')
                FROM tenant_roles r WHERE r.tenant_name = t.name AND r.group_name IS NULL),
            'groups', (SELECT coalesce(jsonb_object_agg(g.group_name, g.members), '{}') FROM (
                SELECT r.group_name, jsonb_build_object('role', max(r.role), 'users', jsonb_agg(r.username ORDER BY r.username)) AS members
                FROM tenant_roles r WHERE r.tenant_name = t.name AND r.group_name IS NOT NULL GROUP BY r.group_name) g))) AS object
FROM api_tenants t;
