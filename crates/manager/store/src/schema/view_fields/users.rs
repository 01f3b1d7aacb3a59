//! The fields of users, tenants and their secrets.

use super::Fields;

pub(in crate::schema) const API_AUDIT_LOG: Fields = Fields::Pairs(&[
    ("id", "a.id"),
    // Clients of this list expect times without a zone.
    ("created_at", "rtrim(api_time(a.created_at), 'Z')"),
    ("creator_name", "a.creator_name"),
    ("execution_id", "a.execution_id"),
    // `cfy` shows no other field that could tell a refusal from a change.
    (
        "operation",
        "CASE o.outcome WHEN 'done' THEN a.operation
        WHEN 'suppressed' THEN 'suppressed: ' || (a.changes ->> 'suppressed_requests') || ' requests'
        ELSE o.outcome || ': ' || coalesce(a.action, a.operation) END",
    ),
    ("action", "a.action"),
    ("outcome", "o.outcome"),
    ("ref_table", "a.ref_table"),
    // 52 bits of a hash, so that every JSON parser keeps the number exact.
    (
        "ref_id",
        "('x' || left(encode(sha256(convert_to(
        a.ref_table || '/' || coalesce(a.ref_identifier ->> 'tenant_name', '') || '/'
        || (a.ref_identifier ->> 'id'), 'UTF8')), 'hex'), 13))::bit(52)::bigint",
    ),
    ("ref_identifier", "a.ref_identifier"),
    ("request", "a.request"),
    ("status", "a.status"),
    ("source", "host(a.source)"),
    ("changes", "a.changes"),
]);

pub(in crate::schema) const API_TENANTS: Fields = Fields::Pairs(&[
    ("name", "t.name"),
    (
        "groups",
        "(SELECT count(*) FROM tenant_groups m WHERE m.tenant_name = t.name)",
    ),
    (
        "users",
        "(SELECT count(DISTINCT r.user_id) FROM tenant_roles r WHERE r.tenant_name = t.name)",
    ),
    ("user_roles", "NULL"),
    ("rabbitmq_vhost", "NULL"),
    ("rabbitmq_username", "NULL"),
    ("rabbitmq_password", "NULL"),
]);

pub(in crate::schema) const API_TENANTS_WITH_DATA: Fields = Fields::Pairs(&[
    (
        "groups",
        "(SELECT coalesce(jsonb_object_agg(g.name, m.role), '{}')
        FROM tenant_groups m JOIN user_groups g ON g.id = m.group_id WHERE m.tenant_name = t.name)",
    ),
    (
        "users",
        "(SELECT coalesce(jsonb_object_agg(u.username, u.roles), '{}') FROM (
        SELECT r.username, jsonb_build_object('tenant-role', max(r.role) FILTER (WHERE r.group_name IS NULL),
        'roles', jsonb_agg(DISTINCT r.role)) AS roles
        FROM tenant_roles r WHERE r.tenant_name = t.name GROUP BY r.username) u)",
    ),
    (
        "user_roles",
        "jsonb_build_object(
        'direct', (SELECT coalesce(jsonb_object_agg(r.username, r.role), '{}')
        FROM tenant_roles r WHERE r.tenant_name = t.name AND r.group_name IS NULL),
        'groups', (SELECT coalesce(jsonb_object_agg(g.group_name, g.members), '{}') FROM (
        SELECT r.group_name, jsonb_build_object('role', max(r.role), 'users', jsonb_agg(r.username
        ORDER BY r.username)) AS members
        FROM tenant_roles r WHERE r.tenant_name = t.name AND r.group_name IS NOT NULL GROUP BY r.group_name) g))",
    ),
]);

pub(in crate::schema) const API_TOKENS: Fields = Fields::Pairs(&[
    ("id", "t.id"),
    ("username", "u.username"),
    ("value", "'ctok-' || t.id || '-********'"),
    ("role", "coalesce(l.limit_role, u.role)"),
    ("tenant_name", "l.limit_tenant"),
    ("expiration_date", "api_time(t.expires_at)"),
    ("last_used", "api_time(t.last_used_at)"),
    ("description", "t.description"),
]);

pub(in crate::schema) const API_USER_GROUPS: Fields = Fields::Pairs(&[
    ("name", "g.name"),
    ("ldap_dn", "g.ldap_dn"),
    ("oidc_group", "g.oidc_group"),
    ("role", "g.role"),
    (
        "tenants",
        "(SELECT count(*) FROM tenant_groups t WHERE t.group_id = g.id)",
    ),
    (
        "users",
        "(SELECT count(*) FROM user_group_members m WHERE m.group_id = g.id)",
    ),
]);

pub(in crate::schema) const API_USER_GROUPS_WITH_DATA: Fields = Fields::Pairs(&[
    (
        "tenants",
        "(SELECT coalesce(jsonb_object_agg(t.tenant_name, t.role), '{}') FROM tenant_groups t
        WHERE t.group_id = g.id)",
    ),
    (
        "users",
        "(SELECT coalesce(jsonb_agg(u.username ORDER BY u.username), '[]')
        FROM user_group_members m JOIN users u ON u.id = m.user_id WHERE m.group_id = g.id)",
    ),
]);

pub(in crate::schema) const API_USERS: Fields = Fields::Pairs(&[
    ("username", "u.username"),
    ("role", "u.role"),
    ("active", "u.active"),
    (
        "tenants",
        "(SELECT count(DISTINCT r.tenant_name) FROM tenant_roles r WHERE r.user_id = u.id)",
    ),
    ("tenant_roles", "NULL"),
    (
        "groups",
        "(SELECT count(*) FROM user_group_members m WHERE m.user_id = u.id)",
    ),
    (
        "group_system_roles",
        "(SELECT coalesce(jsonb_object_agg(by_role.role, by_role.names), '{}') FROM (
        SELECT g.role, jsonb_agg(g.name ORDER BY g.name) AS names
        FROM user_group_members m JOIN user_groups g ON g.id = m.group_id
        WHERE m.user_id = u.id GROUP BY g.role) by_role)",
    ),
    ("created_at", "api_time(u.created_at)"),
    ("first_login_at", "api_time(u.first_login_at)"),
    ("last_login_at", "api_time(u.last_login_at)"),
    (
        "is_locked",
        "EXISTS (SELECT FROM login_attempts a
        WHERE a.user_id = u.id AND a.attempts_left = 0 AND a.forgotten_at > now())",
    ),
    ("show_getting_started", "u.show_getting_started"),
    ("password_hash", "NULL"),
]);

pub(in crate::schema) const API_USERS_WITH_DATA: Fields = Fields::Pairs(&[
    (
        "groups",
        "(SELECT coalesce(jsonb_agg(g.name ORDER BY g.name), '[]')
        FROM user_group_members m JOIN user_groups g ON g.id = m.group_id WHERE m.user_id = u.id)",
    ),
    (
        "tenants",
        "(SELECT coalesce(jsonb_object_agg(t.tenant_name, t.roles), '{}') FROM (
        SELECT r.tenant_name, jsonb_build_object('tenant-role', max(r.role) FILTER (WHERE r.group_name IS NULL),
        'roles', jsonb_agg(DISTINCT r.role)) AS roles
        FROM tenant_roles r WHERE r.user_id = u.id GROUP BY r.tenant_name) t)",
    ),
    (
        "tenant_roles",
        "jsonb_build_object(
        'direct', (SELECT coalesce(jsonb_object_agg(r.tenant_name, r.role), '{}')
        FROM tenant_roles r WHERE r.user_id = u.id AND r.group_name IS NULL),
        'groups', (SELECT coalesce(jsonb_object_agg(t.tenant_name, t.roles), '{}') FROM (
        SELECT by_role.tenant_name, jsonb_object_agg(by_role.role, by_role.names) AS roles FROM (
        SELECT r.tenant_name, r.role, jsonb_agg(r.group_name ORDER BY r.group_name) AS names
        FROM tenant_roles r WHERE r.user_id = u.id AND r.group_name IS NOT NULL
        GROUP BY r.tenant_name, r.role) by_role
        GROUP BY by_role.tenant_name) t))",
    ),
]);

pub(in crate::schema) const API_SECRETS: Fields = Fields::Pairs(&[
    ("key", "s.key"),
    ("tenant_name", "s.tenant_name"),
    ("visibility", "s.visibility"),
    ("resource_availability", "s.visibility"),
    ("private_resource", "s.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(s.created_at)"),
    ("updated_at", "api_time(s.updated_at)"),
    ("is_hidden_value", "s.is_hidden_value"),
    ("schema", "s.schema"),
    ("provider_name", "p.name"),
    ("provider_options", "NULL"),
]);

pub(in crate::schema) const API_SECRETS_PROVIDERS: Fields = Fields::Pairs(&[
    ("id", "p.name"),
    ("name", "p.name"),
    ("tenant_name", "p.tenant_name"),
    ("visibility", "p.visibility"),
    ("resource_availability", "p.visibility"),
    ("private_resource", "p.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(p.created_at)"),
    ("updated_at", "api_time(p.updated_at)"),
    ("type", "p.type"),
    ("connection_parameters", "NULL"),
]);
