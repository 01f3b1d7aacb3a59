CREATE OR REPLACE VIEW api_user_groups_with_data AS
SELECT g.name, g.role, g.created_at, g.id,
    g.object || jsonb_build_object(
        'tenants', (SELECT coalesce(jsonb_object_agg(t.tenant_name, t.role), '{}') FROM tenant_groups t WHERE t.group_id = g.id),
        'users', (SELECT coalesce(jsonb_agg(u.username ORDER BY u.username), '[]')
            FROM user_group_members m JOIN users u ON u.id = m.user_id WHERE m.group_id = g.id)) AS object
FROM api_user_groups g;
