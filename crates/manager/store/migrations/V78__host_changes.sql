-- The jobs for agents and policies read only the deployments that have changed (docs/development/costs.md).

-- Each reader remembers its last snapshot, and reads the rows of the transactions that this snapshot did not see.
CREATE TABLE health.host_changes (
    changed_by          xid8 NOT NULL DEFAULT pg_current_xact_id(),
    deployment_row_id   bigint NOT NULL
);
CREATE INDEX host_changes_transaction ON health.host_changes (changed_by);

-- The rows of earlier transactions may have been deleted. The result never decreases.
CREATE FUNCTION health.oldest_kept_change() RETURNS xid8 LANGUAGE sql STABLE
    RETURN greatest(pg_snapshot_xmin(pg_current_snapshot())::text::bigint - 50000, 0)::text::xid8;

-- The writers prune the table, so it is also bounded while version 0.4 runs. They never wait for each other.
-- One transaction can fill the table, so a plan for the empty table must use the index too.
CREATE FUNCTION health.record_host_change(deployment bigint) RETURNS void LANGUAGE plpgsql STRICT
    SET enable_seqscan = off AS $$
BEGIN
    IF current_setting('conclave.changed_hosts', true) IS DISTINCT FROM deployment::text THEN
        INSERT INTO health.host_changes (deployment_row_id)
        VALUES (set_config('conclave.changed_hosts', deployment::text, true)::bigint);
        DELETE FROM health.host_changes WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM health.host_changes WHERE changed_by < (SELECT health.oldest_kept_change())
            ORDER BY changed_by LIMIT 2 FOR UPDATE SKIP LOCKED));
    END IF;
END $$;

CREATE FUNCTION health.has_policies() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT min(row_id) FROM deployments WHERE groups @? '$.*.policies.*') IS NOT NULL;
END $$;

CREATE FUNCTION health.record_changed_owner() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_TABLE_NAME <> 'deployments' THEN
        PERFORM health.record_host_change(coalesce(NEW.deployment_row_id, OLD.deployment_row_id));
    ELSIF NEW.groups @? '$.*.policies.*' OR OLD.groups @? '$.*.policies.*' THEN
        PERFORM health.record_host_change(coalesce(NEW.row_id, OLD.row_id));
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER changed_hosts AFTER INSERT OR UPDATE OR DELETE ON deployments
    FOR EACH ROW EXECUTE FUNCTION health.record_changed_owner();
CREATE TRIGGER changed_hosts AFTER UPDATE OF runtime_properties ON node_instances FOR EACH ROW
    WHEN (NEW.runtime_properties -> 'cloudify_agent' IS DISTINCT FROM OLD.runtime_properties -> 'cloudify_agent')
    EXECUTE FUNCTION health.record_changed_owner();
CREATE TRIGGER changed_hosts AFTER INSERT OR UPDATE OR DELETE ON policy_firings
    FOR EACH ROW EXECUTE FUNCTION health.record_changed_owner();
CREATE TRIGGER changed_hosts AFTER INSERT OR UPDATE OR DELETE ON policy_pauses
    FOR EACH ROW EXECUTE FUNCTION health.record_changed_owner();
CREATE TRIGGER changed_hosts AFTER INSERT OR UPDATE OR DELETE ON health.policy_errors
    FOR EACH ROW EXECUTE FUNCTION health.record_changed_owner();
CREATE TRIGGER changed_hosts AFTER INSERT OR UPDATE OR DELETE ON health.heal_records
    FOR EACH ROW EXECUTE FUNCTION health.record_changed_owner();
-- These marks cover the states of executions and instances, which only policies need.
CREATE TRIGGER changed_hosts AFTER INSERT ON health.stale_marks
    FOR EACH ROW WHEN (health.has_policies()) EXECUTE FUNCTION health.record_changed_owner();

-- The times of `agents` have no index, because each heartbeat would then write to all indexes of that table.
CREATE TABLE health.agent_contacts (
    queue               text PRIMARY KEY,
    deployment_row_id   bigint NOT NULL,
    due_at              timestamptz,
    changed_by          xid8 NOT NULL DEFAULT pg_current_xact_id()
) WITH (autovacuum_analyze_threshold = 2000000000, vacuum_truncate = false);
CREATE INDEX agent_contacts_due ON health.agent_contacts (due_at);
CREATE INDEX agent_contacts_transaction ON health.agent_contacts (changed_by);
CREATE INDEX agents_heartbeat ON agents (heartbeat) WHERE state = 'started';

-- Until this time, a started agent needs no ping, and the view `agent_liveness` does not call it nonresponsive.
CREATE FUNCTION health.contact_due_at(a agents) RETURNS timestamptz LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN a.state = 'started' THEN greatest(2 * a.heartbeat, 10) * interval '0.6 s' + least(
        coalesce(a.broker_seen_at, a.last_seen),
        CASE WHEN a.life IS NOT NULL THEN coalesce(a.last_seen, '-infinity') END) END $$;

CREATE FUNCTION health.follow_agent() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    deployment bigint;
BEGIN
    IF (NEW.queue, NEW.name, NEW.node_instance_id, NEW.password_hash, NEW.state, NEW.life, NEW.session)
        IS NOT DISTINCT FROM
        (OLD.queue, OLD.name, OLD.node_instance_id, OLD.password_hash, OLD.state, OLD.life, OLD.session)
    THEN
        UPDATE health.agent_contacts SET due_at = health.contact_due_at(NEW), changed_by = DEFAULT
        WHERE queue = NEW.queue;
        RETURN NULL;
    END IF;
    DELETE FROM health.agent_contacts WHERE queue = coalesce(OLD.queue, NEW.queue)
    RETURNING deployment_row_id INTO deployment;
    PERFORM health.record_host_change(deployment);
    INSERT INTO health.agent_contacts SELECT NEW.queue, deployment_row_id, health.contact_due_at(NEW)
    FROM node_instances WHERE tenant_name = NEW.tenant_name AND id = NEW.node_instance_id
    RETURNING deployment_row_id INTO deployment;
    PERFORM health.record_host_change(deployment);
    RETURN NULL;
END $$;
CREATE TRIGGER changed_hosts AFTER INSERT OR UPDATE OR DELETE ON agents
    FOR EACH ROW EXECUTE FUNCTION health.follow_agent();
INSERT INTO health.agent_contacts SELECT a.queue, i.deployment_row_id, health.contact_due_at(a)
FROM agents a JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id;

-- ANALYZE changes the revision of an idle database. It now waits for a hundred heartbeats of each agent.
ALTER TABLE agents
    SET (autovacuum_analyze_threshold = 1000, autovacuum_analyze_scale_factor = 100, vacuum_truncate = false);
ALTER TABLE health.heal_rounds SET (autovacuum_analyze_threshold = 2000000000, vacuum_truncate = false);
