-- The workflows `stop`, `start` and `restart` leave an instance in the state `started`. When an execution ends, the
-- last `start` or `stop` operation of each such instance sets its system property `service_state`: `stopped`, `failed`,
-- or none if it runs. A trigger also covers the executions that a manager of an earlier release ends.
CREATE FUNCTION record_service_states() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE node_instances i
    SET system_properties = CASE WHEN last.service_state IS NULL THEN i.system_properties - 'service_state'
        ELSE i.system_properties || jsonb_build_object('service_state', last.service_state) END
    FROM (
        SELECT DISTINCT ON (o.parameters ->> 'instance') o.parameters ->> 'instance' AS id,
            CASE WHEN o.state <> 'succeeded' THEN 'failed'
                WHEN o.parameters ->> 'operation' LIKE '%stop' THEN 'stopped' END AS service_state
        FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
        WHERE g.execution_id = NEW.id AND o.type = 'RemoteWorkflowTask' AND o.state <> 'pending'
            AND o.parameters ->> 'operation' IN
                ('start', 'stop', 'cloudify.interfaces.lifecycle.start', 'cloudify.interfaces.lifecycle.stop')
        ORDER BY o.parameters ->> 'instance', coalesce(o.ended_at, o.started_at) DESC NULLS LAST
    ) last
    WHERE i.tenant_name = NEW.tenant_name AND i.id = last.id
        AND i.system_properties ->> 'service_state' IS DISTINCT FROM last.service_state
        -- Nothing could start an instance again whose node has no `start` operation.
        AND (last.service_state IS NULL OR i.state = 'started' AND EXISTS (
            SELECT FROM nodes n WHERE n.deployment_row_id = i.deployment_row_id AND n.id = i.node_id
                AND n.operations -> 'cloudify.interfaces.lifecycle.start' ->> 'operation' <> ''));
    RETURN NULL;
END $$;

CREATE TRIGGER service_states AFTER UPDATE OF status ON executions FOR EACH ROW
WHEN (NEW.status IN ('terminated', 'failed', 'cancelled') AND NEW.status <> OLD.status
    AND NEW.deployment_row_id IS NOT NULL AND NOT NEW.is_dry_run)
EXECUTE FUNCTION record_service_states();
