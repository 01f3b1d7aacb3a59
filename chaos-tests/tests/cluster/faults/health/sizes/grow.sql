-- Adds the installed deployments FIRST to LAST, with their history. Their values repeat, so that
-- every filter fills its page.
CREATE TEMP TABLE added AS
WITH inserted AS (
    INSERT INTO deployments (tenant_name, id, display_name, blueprint_row_id, created_by, workflows, labels,
        has_complete_mask)
    SELECT tenant_name, 'copy-' || n, 'Copy ' || md5(n::text), blueprint_row_id, created_by, workflows,
        jsonb_build_array(jsonb_build_object('key', 'team', 'value', 'team' || n % 2, 'created_by', 'admin',
            'created_at', api_time(now()))), true
    FROM deployments, generate_series(FIRST, LAST) n WHERE id = 'app' RETURNING *)
SELECT row_id, tenant_name, id, created_by, row_id % 4 = 0 AS has_failed FROM inserted;
INSERT INTO complete_masks SELECT row_id FROM added;

CREATE TEMP TABLE node_copies AS
SELECT n.*, added.row_id AS owner FROM added, nodes n JOIN deployments d ON d.row_id = n.deployment_row_id
WHERE d.id = 'app';
UPDATE node_copies SET deployment_row_id = owner;
ALTER TABLE node_copies DROP COLUMN owner;
INSERT INTO nodes TABLE node_copies;
INSERT INTO node_instances (tenant_name, id, deployment_row_id, node_id, index, state)
SELECT a.tenant_name, n.id || '_' || a.row_id, a.row_id, n.id, 1,
    CASE WHEN has_failed THEN 'creating' ELSE 'started' END
FROM added a JOIN node_copies n ON n.deployment_row_id = a.row_id;

-- Every fifth deployment has an agent and a policy. All have two versions of their directories.
INSERT INTO agents (tenant_name, name, node_instance_id, queue, password_hash, settings, state, install_method,
    heartbeat, life, last_seen)
SELECT tenant_name, id, 'node_' || row_id, id, encode(repeat('x', 36)::bytea, 'base64'),
    (SELECT value FROM secrets WHERE key = 'ciphertext'), 'started', 'remote', 3600, 'first', now()
FROM added WHERE id ~ '[05]$';
UPDATE deployments SET groups = '{"hosts": {"members": ["node"], "policies": {"silent": {
    "type": "cloudify.policies.types.host_failure", "properties": {"service": ["cpu"], "timeout": 3600}, "triggers": {}}}}}'
WHERE row_id IN (SELECT row_id FROM added WHERE id ~ '[05]$');
SET CONSTRAINTS ALL IMMEDIATE;
WITH versions AS (
    INSERT INTO directories.versions (deployment, tree, is_checkpoint)
    SELECT row_id, h.tree, false FROM added, directories.heads h, generate_series(1, 2) WHERE h.id = 'app' RETURNING *)
UPDATE directories.heads h SET tree = v.tree, version = v.version
FROM (SELECT deployment, tree, max(version) AS version FROM versions GROUP BY 1, 2) v WHERE v.deployment = h.deployment;
UPDATE directories.state SET collected_at = '2000-01-01';

-- Retention keeps the old installs. The deployment `app` gets a history that grows too.
WITH history AS (
    SELECT tenant_name, row_id, created_by, 'install' AS workflow, interval '400 days' AS age,
        CASE WHEN has_failed THEN 'failed' ELSE 'terminated' END AS status FROM added
    UNION ALL
    SELECT d.tenant_name, d.row_id, d.created_by, 'check_status', interval '1 hour',
        CASE WHEN has_failed THEN 'cancelled' ELSE 'terminated' END FROM added, deployments d WHERE d.id = 'app'),
inserted AS (
    INSERT INTO executions (id, tenant_name, deployment_row_id, workflow_id, status, created_by, created_at,
        started_at, ended_at, total_operations, finished_operations)
    SELECT gen_random_uuid(), tenant_name, row_id, workflow, status, created_by, at, at, at, 1, 1
    FROM (SELECT *, clock_timestamp() - age AS at FROM history) timed RETURNING *)
INSERT INTO events (message_id, execution_id, tenant_name, type, reported_timestamp, level, message)
SELECT gen_random_uuid(), id, tenant_name, 'cloudify_log', ended_at,
    CASE WHEN line > 1 THEN 'info' WHEN status = 'terminated' THEN 'warning' ELSE 'error' END, 'checked'
FROM inserted, generate_series(1, 5) line WHERE workflow_id <> 'install';

INSERT INTO audit_log (creator_name, operation, ref_table, ref_identifier, request, status, source)
SELECT creator_name, operation, ref_table, ref_identifier, request, status, source
FROM (SELECT * FROM audit_log WHERE ref_table = 'deployments' LIMIT 1) sample, generate_series(FIRST, LAST);
