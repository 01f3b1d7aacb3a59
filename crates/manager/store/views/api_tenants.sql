CREATE OR REPLACE VIEW api_tenants AS
SELECT t.name, t.created_at,
    jsonb_build_object('name', t.name,
        'groups', (SELECT count(*) FROM tenant_groups m WHERE m.tenant_name = t.name),
        'users', (SELECT count(DISTINCT r.user_id) FROM tenant_roles r WHERE r.tenant_name = t.name), 'user_roles', NULL,
        'rabbitmq_vhost', NULL, 'rabbitmq_username', NULL, 'rabbitmq_password', NULL) AS object
FROM tenants t;
