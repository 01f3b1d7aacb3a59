CREATE OR REPLACE VIEW api_user_groups AS
SELECT g.name, g.role, g.created_at, g.id,
    jsonb_build_object('name', g.name, 'ldap_dn', g.ldap_dn, 'oidc_group', g.oidc_group, 'role', g.role,
        'tenants', (SELECT count(*) FROM tenant_groups t WHERE t.group_id = g.id),
        'users', (SELECT count(*) FROM user_group_members m WHERE m.group_id = g.id)) AS object
FROM user_groups g;
