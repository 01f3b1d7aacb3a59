-- The health of a deployment needs its unfinished executions and its last change, however long its history is.
CREATE INDEX executions_unfinished ON executions (deployment_row_id, created_at)
    WHERE status NOT IN ('terminated', 'failed', 'cancelled');
CREATE INDEX executions_changes ON executions (deployment_row_id, created_at) WHERE workflow_id NOT IN
    ('check_status', 'check_drift', 'execute_operation', 'validate_agents', 'create_deployment_environment');

-- The deletion of an execution looks up the rows that refer to it.
CREATE INDEX plugins_updates_execution ON plugins_updates (execution_id);
CREATE INDEX plugins_update_parts_execution ON plugins_update_parts (execution_id);
CREATE INDEX blueprints_upload ON blueprints (upload_execution_id);

-- The totals of the lists of executions. Each statement adds rows, so that no two wait for each other's commit. The
-- managers merge them.
CREATE TABLE health.execution_counts (
    tenant_name         text NOT NULL,
    deployment_row_id   bigint NOT NULL,    -- 0 for an execution without a deployment.
    blueprint_id        text NOT NULL,      -- Empty for an execution with a deployment.
    is_system_workflow  boolean NOT NULL,
    count               bigint NOT NULL
);
CREATE INDEX execution_counts_deployment ON health.execution_counts (deployment_row_id);

CREATE FUNCTION health.count_executions() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO health.execution_counts
    SELECT tenant_name, coalesce(deployment_row_id, 0),
        CASE WHEN deployment_row_id IS NULL THEN coalesce(blueprint_id, '') ELSE '' END, is_system_workflow,
        count(*) * TG_ARGV[0]::int
    FROM changed GROUP BY 1, 2, 3, 4;
    RETURN NULL;
END $$;

CREATE FUNCTION health.recount_execution() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO health.execution_counts
    SELECT tenant_name, coalesce(deployment_row_id, 0),
        CASE WHEN deployment_row_id IS NULL THEN coalesce(blueprint_id, '') ELSE '' END, is_system_workflow, sign
    FROM (SELECT OLD.*, -1 AS sign UNION ALL SELECT NEW.*, 1) changed;
    RETURN NULL;
END $$;

CREATE TRIGGER more_executions AFTER INSERT ON executions REFERENCING NEW TABLE AS changed
    FOR EACH STATEMENT EXECUTE FUNCTION health.count_executions('1');
CREATE TRIGGER fewer_executions AFTER DELETE ON executions REFERENCING OLD TABLE AS changed
    FOR EACH STATEMENT EXECUTE FUNCTION health.count_executions('-1');
CREATE TRIGGER moved_execution AFTER UPDATE OF tenant_name, deployment_row_id, blueprint_id, is_system_workflow ON executions
    FOR EACH ROW EXECUTE FUNCTION health.recount_execution();

INSERT INTO health.execution_counts
SELECT tenant_name, coalesce(deployment_row_id, 0),
    CASE WHEN deployment_row_id IS NULL THEN coalesce(blueprint_id, '') ELSE '' END, is_system_workflow, count(*)
FROM executions GROUP BY 1, 2, 3, 4;
