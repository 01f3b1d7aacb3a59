-- 100,000 of what there is much of. Nobody checks references meanwhile: they are right.
SET session_replication_role = replica;
INSERT INTO users (id, username, password_hash, role) VALUES (7, 'ada', '-', 'default'), (8, 'ben', '-', 'default');
INSERT INTO tenants (name) VALUES ('other');
INSERT INTO tenant_users (tenant_name, user_id, role) VALUES ('default_tenant', 7, 'user'), ('other', 8, 'user');

INSERT INTO blueprints (tenant_name, id, created_by, created_at, plan, state, labels, visibility)
SELECT CASE WHEN n % 10 = 5 THEN 'other' ELSE 'default_tenant' END, 'bp' || n, 7, now() - n * interval '1 minute', '{}', 'uploaded',
    jsonb_build_array(jsonb_build_object('key', 'number', 'value', n::text)),
    CASE WHEN n % 1000 = 1 THEN 'private' ELSE 'tenant' END
FROM generate_series(1, 100000) n;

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

RESET session_replication_role;

-- These have to be counted.
INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp, message)
SELECT gen_random_uuid(), e.id, e.tenant_name, 'cloudify_log', e.created_at + n * interval '1 ms', 'line ' || n
FROM executions e, generate_series(1, 100) n WHERE e.deployment_row_id <= 10;

ANALYZE;
