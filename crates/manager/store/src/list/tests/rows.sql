-- Creates 100,000 nodes, instances, executions, operations and events, and `test.rows` rows of most other resources.
-- Foreign key checks are disabled, because the references are known to be valid.
SET session_replication_role = replica;
INSERT INTO users (id, username, password_hash, role) VALUES (7, 'ada', '-', 'default'), (8, 'ben', '-', 'default');
INSERT INTO tenants (name) VALUES ('other');
INSERT INTO tenant_users (tenant_name, user_id, role) VALUES ('default_tenant', 7, 'user'), ('other', 8, 'user');

INSERT INTO blueprints (tenant_name, id, created_by, created_at, plan, state, labels, visibility)
SELECT CASE WHEN n % 10 = 5 THEN 'other' ELSE 'default_tenant' END, 'bp' || n, 7, now() - n * interval '1 minute', '{}', 'uploaded',
    jsonb_build_array(jsonb_build_object('key', 'number', 'value', n::text)),
    CASE WHEN n % 1000 = 1 THEN 'private' ELSE 'tenant' END
FROM generate_series(1, current_setting('test.rows')::int) n;

INSERT INTO deployments (tenant_name, id, display_name, blueprint_row_id, created_by, created_at, labels)
SELECT tenant_name, 'dep' || row_id, 'dep' || row_id, row_id, 7, created_at, labels FROM blueprints;

INSERT INTO nodes (deployment_row_id, id, position, type, type_hierarchy, properties, operations, relationships, plugins, plugins_to_install,
    number_of_instances, planned_number_of_instances, deploy_number_of_instances, min_number_of_instances, max_number_of_instances)
SELECT d, 'node' || n, n, 't', '["t"]', '{}', '{}', '[]', '[]', '[]', 1, 1, 1, 0, -1
FROM generate_series(1, 1000) d, generate_series(1, 100) n;

INSERT INTO node_instances (tenant_name, id, deployment_row_id, node_id, index, state)
SELECT d.tenant_name, n.id || '_' || d.row_id, d.row_id, n.id, 1, 'started'
FROM nodes n JOIN deployments d ON d.row_id = n.deployment_row_id;

INSERT INTO executions (id, tenant_name, deployment_row_id, workflow_id, status, created_by, created_at)
SELECT md5('e' || d.row_id || '.' || n)::uuid, d.tenant_name, d.row_id, 'install', 'terminated', 7, d.created_at + n * interval '1 second'
FROM deployments d, generate_series(1, 100) n WHERE d.row_id <= 1000;

INSERT INTO tasks_graphs (id, execution_id, name, created_at) SELECT md5('g' || id)::uuid, id, 'install', created_at FROM executions;

INSERT INTO operations (id, tasks_graph_id, position, name, type, state)
SELECT gen_random_uuid(), id, 0, 'create', 'RemoteWorkflowTask', 'succeeded' FROM tasks_graphs;

-- The remaining tables have one row for each deployment.
CREATE TEMPORARY VIEW each AS SELECT row_id AS n, tenant_name AS tenant, created_at AS at, md5('x' || row_id)::uuid AS uuid FROM deployments;
INSERT INTO agents (tenant_name, name, node_instance_id, queue, password_hash, settings, state, install_method, heartbeat, created_at)
SELECT tenant_name, id, id, id, '-', '', 'started', 'remote', 30, now() - hashtext(id) * interval '1 ms' FROM node_instances;
INSERT INTO audit_log (created_at, creator_name, execution_id, operation, ref_table, ref_identifier, request, status, source)
SELECT at, 'x' || n % 1000, uuid, 'create', 'sites', '{}', 'PUT /sites/x', 200, '127.0.0.1' FROM each;
INSERT INTO deployment_groups (tenant_name, id, created_by, created_at) SELECT tenant, 'x' || n, 7, at FROM each;
INSERT INTO deployment_modifications (id, deployment_row_id, status, created_at, modified_nodes, node_instances)
SELECT uuid, n, 'finished', at, '{}', '{}' FROM each;
INSERT INTO deployment_updates (id, deployment_row_id, state, created_at, old_blueprint_id, new_blueprint_id, old_inputs, new_inputs,
    runtime_only_evaluation, plan, steps, node_instances, labels_to_create, dependents)
SELECT 'x' || n, n, 'successful', at, 'a', 'b', '{}', '{}', false, '{}', '[]', '{}', '[]', '[]' FROM each;
INSERT INTO execution_groups (id, tenant_name, visibility, created_by, created_at, workflow_id, concurrency)
SELECT uuid, tenant, 'tenant', 7, at, 'install', 5 FROM each;
INSERT INTO execution_schedules (deployment_row_id, id, created_by, created_at, workflow_id, parameters, execution_arguments, since, rule, slip,
    stop_on_fail, enabled)
SELECT n, 'x' || n, 7, at, 'heal', '{}', '{}', at, '{}', 0, false, false FROM each;
INSERT INTO inter_deployment_dependencies (tenant_name, created_by, created_at, dependency_creator, source_row_id, target_id)
SELECT tenant, 7, at, 'x', n, 'dep' || n + 10 FROM each;
INSERT INTO log_bundles (id, tenant_name, created_by, created_at, execution_id) SELECT 'x' || n, tenant, 'ada', at, uuid FROM each;
INSERT INTO plugins (id, tenant_name, created_by, uploaded_at, title, package_name, package_version, archive_name)
SELECT uuid, tenant, 7, at, 'x', 'x' || n, '1', 'x.wgn' FROM each;
INSERT INTO plugins_updates (id, tenant_name, blueprint_row_id, execution_id, state, created_by, created_at, is_forced, auto_correct_types, plan)
SELECT uuid, tenant, n, uuid, 'successful', 7, at, false, false, '{}' FROM each;
INSERT INTO secrets (tenant_name, key, value, created_by, created_at) SELECT tenant, 'x' || n, '', 7, at FROM each;
INSERT INTO secrets_providers (tenant_name, name, type, created_by, created_at) SELECT tenant, 'x' || n, 'local', 7, at FROM each;
INSERT INTO sites (tenant_name, name, created_by, created_at) SELECT tenant, 'x' || n, 7, at FROM each;
INSERT INTO snapshots (id, tenant_name, visibility, created_by, created_at, status) SELECT 'x' || n, tenant, 'tenant', 'ada', at, 'created' FROM each;
INSERT INTO blueprints_filters (tenant_name, id, created_by, created_at, rules) SELECT tenant, 'x' || n, 7, at, '[]' FROM each;
INSERT INTO deployments_filters (tenant_name, id, created_by, created_at, rules) SELECT tenant, 'x' || n, 7, at, '[]' FROM each LIMIT 1;
INSERT INTO webhooks (tenant_name, name, host, receiver, format, events, workflows, labels, created_by)
SELECT tenant, 'x', 'x', '', 'json', '{execution.failed}', '{}', '{}', 7 FROM each WHERE n = 1;
SELECT queue_webhook_event(tenant, 'dep1', '{"type": "execution.failed"}') FROM each WHERE n = 1;
INSERT INTO switches SELECT at, 250, 'node1', 'node2', false, n FROM each;
INSERT INTO tenants (name, created_at) SELECT 'x' || n, at FROM each;
INSERT INTO users (id, username, password_hash, role, created_at) SELECT n + 10, 'x' || n, '-', 'default', at FROM each;
INSERT INTO user_groups (name, created_at) SELECT 'x' || n, at FROM each;
INSERT INTO tokens (id, user_id, secret_hash, created_at) SELECT 'x' || n, n + 10, '-', at FROM each;

RESET session_replication_role;

-- Lists must count these rows.
INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp, message)
SELECT gen_random_uuid(), e.id, e.tenant_name, 'cloudify_log', e.created_at + n * interval '1 ms', 'line ' || n
FROM executions e, generate_series(1, 100) n WHERE e.deployment_row_id <= 10;

-- The rows that the tests search for.
UPDATE executions SET status = 'failed', workflow_id = 'heal' WHERE id = md5('e77.7')::uuid;
INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp, message, level, node_instance_id)
VALUES (gen_random_uuid(), md5('e77.7')::uuid, 'default_tenant', 'cloudify_log', now(), 'a rare line', 'error', 'rare');
INSERT INTO nodes SELECT (jsonb_populate_record(n, '{"id": "rare", "position": 101}')).* FROM nodes n WHERE (deployment_row_id, id) = (777, 'node7');

-- Updates the statistics, as autovacuum would.
SELECT gin_clean_pending_list(c.oid) FROM pg_class c JOIN pg_am a ON a.oid = c.relam WHERE a.amname = 'gin';
-- The statistics use all rows, because a sample that contains the searched value makes it look frequent.
SET default_statistics_target = 400;
ANALYZE;
