WITH managers AS NOT MATERIALIZED (
    SELECT r.username, r.tenant_name FROM tenant_roles r WHERE r.role = 'manager'
    UNION ALL
    SELECT u.username, t.name FROM users u CROSS JOIN tenants t
    WHERE u.id = 0 OR u.role = 'sys_admin' OR EXISTS (
        SELECT FROM user_group_members m JOIN user_groups g ON g.id = m.group_id
        WHERE m.user_id = u.id AND g.role = 'sys_admin'))
SELECT username, tenant_name FROM managers
UNION ALL
SELECT l.username, l.limit_tenant FROM users l JOIN users o ON o.id = l.limit_owner_id
WHERE l.limit_role = 'manager'
    AND l.limit_tenant = ANY(ARRAY(SELECT m.tenant_name FROM managers m WHERE m.username = o.username))
