SELECT m.tenant_name, m.user_id, u.username, m.role, NULL::text AS group_name
FROM tenant_users m
JOIN users u ON u.id = m.user_id
UNION ALL
SELECT t.tenant_name, m.user_id, u.username, t.role, g.name
FROM tenant_groups t
JOIN user_groups g ON g.id = t.group_id
JOIN user_group_members m ON m.group_id = g.id
JOIN users u ON u.id = m.user_id
