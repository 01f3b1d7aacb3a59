-- Fills the manager's tables from `imported`, which has objects in the format of Cloudify's API and rows of Cloudify's join tables.

SET LOCAL timezone = 'UTC';
SET LOCAL enable_seqscan = on;

-- An object that changed while the snapshot was created appears more than once.
DELETE FROM imported WHERE number IN (SELECT number FROM (
    SELECT number, row_number() OVER (PARTITION BY kind, CASE WHEN kind <> 'tenants' THEN tenant END, o ->> 'deployment_id', key ORDER BY number DESC) AS age
    FROM imported, coalesce(o ->> '_storage_id', o ->> 'id', o ->> 'name', CASE kind WHEN 'users' THEN o ->> 'username' END) key
    WHERE key IS NOT NULL AND kind NOT IN ('events', 'logs')) copies WHERE age > 1);
CREATE INDEX ON imported (kind, (o ->> 'of'));
ANALYZE imported;

-- Inserts a row into `target` for each object `i.o` of the given kinds. Fields fill the columns of the same name, and `fields` (names and expressions) overrides them.
-- A missing field gets its column's default. The user and the deployment `d` are looked up by name.
CREATE OR REPLACE FUNCTION pg_temp.take(target regclass, kinds text[], fields text, more text DEFAULT '') RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
    names text;
    cells text;
BEGIN
    SELECT string_agg(quote_ident(attname), ', '), string_agg(format('coalesce(r.%I, %s)', attname, coalesce(pg_get_expr(adbin, adrelid), 'NULL')), ', ')
    INTO names, cells FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attrelid = target AND attnum > 0 AND NOT attisdropped AND attidentity = '';
    EXECUTE format($$INSERT INTO %1$s (%2$s) SELECT %3$s FROM imported i
        LEFT JOIN users creator ON creator.username = i.o ->> 'created_by'
        LEFT JOIN deployments d ON d.tenant_name = i.tenant AND d.id = i.o ->> 'deployment_id' %5$s
        CROSS JOIN jsonb_populate_record(NULL::%1$s, i.o || jsonb_build_object('created_by', coalesce(creator.id, 0), 'deployment_row_id', d.row_id,
            'visibility', coalesce(i.o ->> 'visibility', i.o ->> 'resource_availability', CASE WHEN (i.o ->> 'private_resource')::boolean THEN 'private' END, 'tenant')
        ) || jsonb_build_object(%4$s)) r WHERE i.kind = ANY($1) ORDER BY i.o ->> 'reported_timestamp', i.number$$, target, names, cells, fields, more) USING kinds;
    EXECUTE format('ANALYZE %s', target);
END $body$;

CREATE OR REPLACE FUNCTION pg_temp.given(value jsonb, otherwise jsonb) RETURNS jsonb LANGUAGE sql AS $$SELECT coalesce(nullif(value, 'null'), otherwise)$$;

CREATE OR REPLACE FUNCTION pg_temp.labels(i imported) RETURNS jsonb LANGUAGE sql AS $$
    SELECT pg_temp.given(i.o -> 'labels', jsonb_agg(jsonb_build_object('key', l.o -> 'key', 'value', l.o -> 'value', 'created_by', l.o -> 'created_by',
        'created_at', replace(l.o ->> 'created_at', ' ', 'T') || 'Z') ORDER BY l.number))
    FROM imported l WHERE l.kind = i.kind || '_labels' AND l.o ->> 'of' = i.o ->> 'id' AND l.tenant = i.tenant$$;

CREATE OR REPLACE FUNCTION pg_temp.blueprint(tenant text, wanted text) RETURNS bigint LANGUAGE sql AS $$
    SELECT row_id FROM blueprints WHERE id = wanted AND (tenant_name = tenant OR visibility = 'global') ORDER BY tenant_name <> tenant LIMIT 1$$;

-- Users and tenants. A role that this manager does not define grants no permissions.
INSERT INTO tenants (name) SELECT o ->> 'name' FROM imported WHERE kind = 'tenants' UNION SELECT 'default_tenant';
INSERT INTO imported (kind, o)
    SELECT 'users_tenants', jsonb_build_object('username', o -> 'username', 'tenant_name', key, 'role', value)
    FROM imported, jsonb_each(pg_temp.given(o #> '{tenant_roles,direct}', '{}')) WHERE kind = 'users'
    UNION ALL SELECT 'groups_tenants', jsonb_build_object('group', o -> 'name', 'tenant_name', key, 'role', value)
    FROM imported, jsonb_each(pg_temp.given(o -> 'tenants', '{}')) WHERE kind = 'user_groups'
    UNION ALL SELECT 'users_groups', jsonb_build_object('username', o -> 'username', 'group', name)
    FROM imported, jsonb_path_query(o, '$.tenant_roles.groups.*.*[*]') name WHERE kind = 'users';
DELETE FROM imported USING users WHERE kind = 'users' AND lower(o ->> 'username') = lower(username);
SELECT pg_temp.take('users', '{users}', $$'role', CASE WHEN i.o ->> 'role' = 'sys_admin' THEN 'sys_admin' END$$);
SELECT pg_temp.take('user_groups', '{user_groups}', $$'role', CASE WHEN i.o ->> 'role' = 'sys_admin' THEN 'sys_admin' END, 'ldap_dn', nullif(i.o ->> 'ldap_dn', '')$$);
UPDATE users SET role = 'sys_admin' FROM imported WHERE kind = 'users_roles' AND o ->> 'username' = username AND o ->> 'role' = 'sys_admin';
UPDATE user_groups SET role = 'sys_admin' FROM imported WHERE kind = 'groups_roles' AND o ->> 'group' = name AND o ->> 'role' = 'sys_admin';
-- Cloudify before 4.2 has no tenant roles.
DELETE FROM imported WHERE kind IN ('users_tenants', 'groups_tenants')
    AND coalesce(o ->> 'role', o ->> 'role_id', 'user') NOT IN ('manager', 'user', 'operations', 'viewer');
INSERT INTO tenant_users (tenant_name, user_id, role) SELECT tenant, id, coalesce(o ->> 'role', 'user')
    FROM imported JOIN users ON username = o ->> 'username' WHERE kind = 'users_tenants';
INSERT INTO tenant_users (tenant_name, user_id, role) VALUES ('default_tenant', 0, 'user') ON CONFLICT DO NOTHING;
INSERT INTO tenant_groups (tenant_name, group_id, role) SELECT tenant, id, coalesce(o ->> 'role', 'user')
    FROM imported JOIN user_groups ON name = o ->> 'group' WHERE kind = 'groups_tenants';
INSERT INTO user_group_members (user_id, group_id) SELECT DISTINCT u.id, g.id
    FROM imported JOIN users u ON username = o ->> 'username' JOIN user_groups g ON name = o ->> 'group' WHERE kind = 'users_groups';

-- The resources from which deployments are created.
SELECT pg_temp.take('sites', '{sites}', $$'latitude', coalesce(i.o ->> 'latitude', nullif(split_part(i.o ->> 'location', ',', 1), '')),
    'longitude', coalesce(i.o ->> 'longitude', nullif(split_part(i.o ->> 'location', ',', 2), ''))$$);
UPDATE imported SET o = o || (o -> 'package') WHERE kind = 'plugins';
SELECT pg_temp.take('plugins', '{plugins}', $$'title', coalesce(i.o ->> 'title', i.o ->> 'package_name')$$);
SELECT pg_temp.take('secrets_providers', '{secrets_providers}', $$'connection', i.o -> 'connection_parameters'$$);
SELECT pg_temp.take('secrets', '{secrets}', $$'key', i.o -> 'id', 'provider_row_id', (SELECT row_id FROM secrets_providers p
    WHERE p.name = i.o ->> 'provider' AND (p.tenant_name = i.tenant OR p.visibility = 'global') ORDER BY p.tenant_name <> i.tenant LIMIT 1)$$);
DELETE FROM imported WHERE kind LIKE '%filters' AND o ->> 'id' LIKE 'csys-%';
SELECT pg_temp.take(name::regclass, ARRAY[name], $$'rules', i.o -> 'value'$$) FROM unnest('{blueprints_filters,deployments_filters}'::text[]) name;
SELECT pg_temp.take('blueprints', '{blueprints}', $$'state', coalesce(i.o ->> 'state', 'uploaded'), 'labels', pg_temp.labels(i)$$);

-- Deployments.
UPDATE imported SET o = o || jsonb_build_object('workflows', (SELECT jsonb_object_agg(w ->> 'name', w - 'name') FROM jsonb_array_elements(o -> 'workflows') w))
    WHERE kind = 'deployments' AND jsonb_typeof(o -> 'workflows') = 'array';
SELECT pg_temp.take('deployments', '{deployments}', $$'display_name', coalesce(i.o ->> 'display_name', i.o ->> 'id'), 'labels', pg_temp.labels(i),
    'blueprint_row_id', pg_temp.blueprint(i.tenant, i.o ->> 'blueprint_id'), 'site_tenant', (SELECT s.tenant_name FROM sites s
        WHERE s.name = i.o ->> 'site_name' AND (s.tenant_name = i.tenant OR s.visibility = 'global') ORDER BY s.tenant_name <> i.tenant LIMIT 1)$$);
UPDATE imported i SET o = o || jsonb_build_object('position', position - 1, 'index', coalesce((o ->> 'index')::integer, position))
    FROM (SELECT number, row_number() OVER (PARTITION BY kind, tenant, o ->> 'deployment_id', o ->> 'node_id' ORDER BY number) AS position
        FROM imported WHERE kind IN ('nodes', 'node_instances')) p WHERE p.number = i.number;
SELECT pg_temp.take('nodes', '{nodes}', $$'plugins', pg_temp.given(i.o -> 'plugins', '[]'), 'plugins_to_install', pg_temp.given(i.o -> 'plugins_to_install', '[]'),
    'relationships', pg_temp.given(i.o -> 'relationships', '[]'), 'properties', pg_temp.given(i.o -> 'properties', '{}'), 'operations', pg_temp.given(i.o -> 'operations', '{}')$$);
-- Only an agent's host connection settings are kept. Its other fields describe the old manager.
UPDATE imported SET o = jsonb_set(o, '{runtime_properties,cloudify_agent}', (SELECT coalesce(jsonb_object_agg(key, value), '{}') || '{"is_imported": true}'
        FROM jsonb_each(o #> '{runtime_properties,cloudify_agent}') WHERE key IN ('user', 'key', 'password', 'port', 'ip', 'install_method', 'env', 'windows')))
    WHERE kind = 'node_instances' AND jsonb_typeof(o #> '{runtime_properties,cloudify_agent}') = 'object';
SELECT pg_temp.take('node_instances', '{node_instances}', '');
SELECT pg_temp.take('inter_deployment_dependencies', '{inter_deployment_dependencies}', $$'source_row_id', s.row_id, 'target_id', i.o -> 'target_deployment_id'$$,
    $$LEFT JOIN deployments s ON s.tenant_name = i.tenant AND s.id = i.o ->> 'source_deployment_id'$$);
SELECT pg_temp.take('deployment_groups', '{deployment_groups}', $$'blueprint_row_id', pg_temp.blueprint(i.tenant, i.o ->> 'default_blueprint_id'), 'labels', pg_temp.labels(i)$$);
INSERT INTO imported (kind, o)
    SELECT kind || '_' || member || 's', jsonb_build_object('tenant_name', tenant, 'group', o -> 'id', member || '_id', id)
    FROM imported JOIN unnest('{deployment,execution}'::text[]) member ON kind = member || '_groups', jsonb_array_elements(pg_temp.given(o -> (member || '_ids'), '[]')) id;
SELECT pg_temp.take('deployment_group_members', '{deployment_groups_deployments}', $$'group_row_id', g.row_id$$,
    $$JOIN deployment_groups g ON g.tenant_name = d.tenant_name AND g.id = i.o ->> 'group'$$);

-- Execution history. Nothing starts automatically, because the old manager may still be running.
SELECT pg_temp.take('execution_schedules', '{execution_schedules}', $$'enabled', false, 'next_occurrence', NULL,
    'parameters', pg_temp.given(i.o -> 'parameters', '{}'), 'execution_arguments', pg_temp.given(i.o -> 'execution_arguments', '{}')$$);
SELECT pg_temp.take('execution_groups', '{execution_groups}', $$'deployment_group_row_id', g.row_id$$,
    $$LEFT JOIN deployment_groups g ON g.tenant_name = i.tenant AND g.id = i.o ->> 'deployment_group_id'$$);
SELECT pg_temp.take('executions', '{executions}', $$'blueprint_id', coalesce(i.o ->> 'blueprint_id', b.id), 'ended_at', coalesce(i.o ->> 'ended_at', i.o ->> 'created_at'),
    'is_system_workflow', d.id IS NULL, 'status', CASE WHEN i.o ->> 'status' IN ('terminated', 'failed') THEN i.o ->> 'status' ELSE 'cancelled' END$$,
    $$LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id$$);
UPDATE executions SET execution_group_id = (o ->> 'group')::uuid FROM imported WHERE kind = 'execution_groups_executions' AND id::text = o ->> 'execution_id';
UPDATE deployments SET create_execution_id = e.id FROM executions e WHERE e.deployment_row_id = row_id AND e.workflow_id = 'create_deployment_environment';
SELECT pg_temp.take('events', '{events,logs}', $$'message_id', gen_random_uuid(), 'tenant_name', e.tenant_name, 'node_instance_id', instance, 'node_name', n.node_id,
    'type', coalesce(i.o ->> 'type', 'cloudify_' || left(i.kind, -1)), 'reported_timestamp', coalesce(i.o ->> 'reported_timestamp', i.o ->> 'timestamp')$$,
    $$JOIN executions e ON e.id::text = i.o ->> 'execution_id' CROSS JOIN coalesce(i.o ->> 'node_instance_id', i.o ->> 'node_id') instance
    LEFT JOIN node_instances n ON n.tenant_name = e.tenant_name AND n.id = instance$$);

DROP TABLE imported CASCADE;
