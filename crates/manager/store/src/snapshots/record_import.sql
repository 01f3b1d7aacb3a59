-- Fills the manager's tables from `imported`, which has the rows of the model in `snapshots/src/cloudify/model.rs`.
-- The model has validated all values, keys and references, so these statements only replace names by row IDs.

SET LOCAL enable_seqscan = on;
CREATE INDEX ON imported (kind);
ANALYZE imported;

-- Inserts a row into `target` for each object `i.o` of the given kinds. Fields fill the columns of the same name, and
-- `fields` (names and expressions) overrides them. A missing field gets its column's default.
CREATE OR REPLACE FUNCTION pg_temp.insert_rows(target regclass, kinds text[], fields text = '', joins text = '')
RETURNS void LANGUAGE plpgsql AS $body$
DECLARE
    names text;
    cells text;
BEGIN
    SELECT string_agg(quote_ident(attname), ', '),
        string_agg(format('coalesce(r.%I, %s)', attname, coalesce(pg_get_expr(adbin, adrelid), 'NULL')), ', ')
    INTO names, cells FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attrelid = target AND attnum > 0 AND NOT attisdropped AND attidentity = '' AND attgenerated = '';
    EXECUTE format($$INSERT INTO %1$s (%2$s) SELECT %3$s FROM imported i
        LEFT JOIN users creator ON creator.username = i.o ->> 'created_by'
        LEFT JOIN deployments d ON d.tenant_name = i.o ->> 'deployment_tenant' AND d.id = i.o ->> 'deployment_id' %5$s
        CROSS JOIN jsonb_populate_record(NULL::%1$s, i.o
            || jsonb_build_object('created_by', coalesce(creator.id, 0), 'deployment_row_id', d.row_id)
            || jsonb_build_object(%4$s)) r
        WHERE i.kind = ANY($1) ORDER BY i.o ->> 'reported_timestamp', i.number$$,
        target, names, cells, fields, joins) USING kinds;
    EXECUTE format('ANALYZE %s', target);
END $body$;

-- Users and tenants. This cluster's first administrator takes the place of the account with the same name.
INSERT INTO tenants (name) SELECT o ->> 'name' FROM imported WHERE kind = 'tenants' UNION SELECT 'default_tenant';
DELETE FROM imported USING users WHERE kind = 'users' AND lower(o ->> 'username') = lower(username);
SELECT pg_temp.insert_rows('users', '{users}');
SELECT pg_temp.insert_rows('user_groups', '{user_groups}');
UPDATE users SET role = 'sys_admin' FROM imported
    WHERE kind = 'users_roles' AND o ->> 'holder' = username AND o ->> 'role' = 'sys_admin';
UPDATE user_groups SET role = 'sys_admin' FROM imported
    WHERE kind = 'groups_roles' AND o ->> 'holder' = name AND o ->> 'role' = 'sys_admin';
INSERT INTO tenant_users (tenant_name, user_id, role) SELECT tenant, id, o ->> 'role'
    FROM imported JOIN users ON lower(username) = lower(o ->> 'holder') WHERE kind = 'users_tenants';
INSERT INTO tenant_users (tenant_name, user_id, role) VALUES ('default_tenant', 0, 'user') ON CONFLICT DO NOTHING;
INSERT INTO tenant_groups (tenant_name, group_id, role) SELECT tenant, id, o ->> 'role'
    FROM imported JOIN user_groups ON name = o ->> 'holder' WHERE kind = 'groups_tenants';
INSERT INTO user_group_members (user_id, group_id) SELECT u.id, g.id FROM imported
    JOIN users u ON lower(username) = lower(o ->> 'username')
    JOIN user_groups g ON name = o ->> 'group' WHERE kind = 'users_groups';

-- The resources from which deployments are created.
SELECT pg_temp.insert_rows('sites', '{sites}');
SELECT pg_temp.insert_rows('plugins', '{plugins}');
SELECT pg_temp.insert_rows('secrets_providers', '{secrets_providers}',
    $$'connection', i.o -> 'connection_parameters'$$);
SELECT pg_temp.insert_rows('secrets', '{secrets}', $$'provider_row_id', p.row_id$$,
    $$LEFT JOIN secrets_providers p ON p.tenant_name = i.o ->> 'provider_tenant' AND p.name = i.o ->> 'provider'$$);
SELECT pg_temp.insert_rows('blueprints_filters', '{blueprints_filters}', $$'rules', i.o -> 'value'$$);
SELECT pg_temp.insert_rows('deployments_filters', '{deployments_filters}', $$'rules', i.o -> 'value'$$);
SELECT pg_temp.insert_rows('blueprints', '{blueprints}');

-- Deployments.
SELECT pg_temp.insert_rows('deployments', '{deployments}', $$'blueprint_row_id', b.row_id$$,
    $$LEFT JOIN blueprints b ON b.tenant_name = i.o ->> 'blueprint_tenant' AND b.id = i.o ->> 'blueprint_id'$$);
SELECT pg_temp.insert_rows('nodes', '{nodes}');
SELECT pg_temp.insert_rows('node_instances', '{node_instances}');
SELECT pg_temp.insert_rows('inter_deployment_dependencies', '{inter_deployment_dependencies}',
    $$'source_row_id', s.row_id, 'target_id', i.o -> 'target_deployment_id'$$,
    $$LEFT JOIN deployments s
        ON s.tenant_name = i.o ->> 'source_deployment_tenant' AND s.id = i.o ->> 'source_deployment_id'$$);
SELECT pg_temp.insert_rows('deployment_groups', '{deployment_groups}', $$'blueprint_row_id', b.row_id$$,
    $$LEFT JOIN blueprints b
        ON b.tenant_name = i.o ->> 'default_blueprint_tenant' AND b.id = i.o ->> 'default_blueprint_id'$$);
SELECT pg_temp.insert_rows('deployment_group_members', '{deployment_groups_deployments}', $$'group_row_id', g.row_id$$,
    $$LEFT JOIN deployment_groups g ON g.tenant_name = i.tenant AND g.id = i.o ->> 'group'$$);

-- Schedules and execution history.
SELECT pg_temp.insert_rows('execution_schedules', '{execution_schedules}');
SELECT pg_temp.insert_rows('execution_groups', '{execution_groups}', $$'deployment_group_row_id', g.row_id$$,
    $$LEFT JOIN deployment_groups g
        ON g.tenant_name = i.o ->> 'deployment_group_tenant' AND g.id = i.o ->> 'deployment_group_id'$$);
SELECT pg_temp.insert_rows('executions', '{executions}',
    $$'blueprint_id', coalesce(i.o ->> 'blueprint_id', b.id), 'is_system_workflow', d.id IS NULL$$,
    $$LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id$$);
UPDATE deployments SET create_execution_id = e.id FROM executions e
    WHERE e.deployment_row_id = row_id AND e.workflow_id = 'create_deployment_environment';
SELECT pg_temp.insert_rows('events', '{events,logs}',
    $$'message_id', gen_random_uuid(), 'tenant_name', e.tenant_name, 'node_name', n.node_id$$,
    $$LEFT JOIN executions e ON e.id::text = i.o ->> 'execution_id'
    LEFT JOIN node_instances n ON n.tenant_name = e.tenant_name AND n.id = i.o ->> 'node_instance_id'$$);

DROP TABLE imported CASCADE;
