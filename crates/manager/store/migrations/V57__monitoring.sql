-- The last commit of the node that measures availability (docs/operations/availability.md).
CREATE TABLE health.heartbeat (
    singleton   boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    node        text,
    at          timestamptz     -- By that node's clock. All outages before this time are recorded.
);
INSERT INTO health.heartbeat DEFAULT VALUES;

-- The results of executions, for the metrics. Each end adds a row, so that no two executions wait for each other's
-- commit. The leader merges the rows.
CREATE TABLE health.execution_results (
    workflow    text NOT NULL,
    status      text NOT NULL,
    duration    integer NOT NULL,   -- The smallest of the histogram's bounds that the duration does not exceed.
    count       bigint NOT NULL DEFAULT 1,
    seconds     float8 NOT NULL,
    is_merged   boolean NOT NULL DEFAULT false
);

CREATE FUNCTION health.count_execution() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    elapsed float8 := greatest(extract(epoch FROM coalesce(NEW.ended_at, now()) - NEW.started_at), 0);
BEGIN
    -- Users choose the names of other workflows, and the metrics are public.
    INSERT INTO health.execution_results (workflow, status, duration, seconds)
    SELECT CASE WHEN NEW.workflow_id IN ('install', 'uninstall', 'update', 'scale', 'heal', 'start', 'stop', 'restart',
                'execute_operation', 'check_status', 'check_drift') THEN NEW.workflow_id
            WHEN NEW.is_system_workflow THEN 'system' ELSE 'other' END,
        NEW.status, coalesce(min(bound), 2147483647), elapsed
    FROM unnest(ARRAY[10, 60, 300, 1800, 7200]) bound
    WHERE elapsed <= bound
    HAVING NOT EXISTS (SELECT FROM restoration WHERE execution_id <> NEW.id);
    RETURN NULL;
END $$;

CREATE TRIGGER count_results AFTER UPDATE OF status ON executions FOR EACH ROW
WHEN (NEW.status IN ('terminated', 'failed', 'cancelled') AND NEW.status <> OLD.status AND NOT NEW.is_dry_run)
EXECUTE FUNCTION health.count_execution();

-- A member of a group fails at its creation if its deployment is busy.
CREATE TRIGGER count_rejections AFTER INSERT ON executions FOR EACH ROW
WHEN (NEW.status = 'failed' AND NOT NEW.is_dry_run) EXECUTE FUNCTION health.count_execution();

-- A resumed execution has waited only since it was resumed.
ALTER TABLE executions ADD COLUMN resumed_at timestamptz;
CREATE FUNCTION note_resume() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.resumed_at := now(); RETURN NEW; END $$;
CREATE TRIGGER note_resume BEFORE UPDATE OF status ON executions FOR EACH ROW
WHEN (NEW.status IN ('queued', 'pending') AND OLD.status NOT IN ('queued', 'pending', 'scheduled'))
EXECUTE FUNCTION note_resume();

-- The health of each deployment when the leader last assessed it.
CREATE TABLE health.deployments (
    tenant_name text NOT NULL,
    id          text NOT NULL,
    status      text NOT NULL,
    settled     text NOT NULL,  -- The last status that was not that of a running or queued execution.
    is_restored boolean NOT NULL DEFAULT false,     -- The deployment comes from a snapshot, and was not assessed yet.
    PRIMARY KEY (tenant_name, id)
);
