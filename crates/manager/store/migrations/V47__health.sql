-- Failure events have no level, so the level alone does not find all errors.
CREATE FUNCTION event_severity(level text, event_type text) RETURNS text LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN CASE WHEN level IN ('error', 'critical') OR event_type IN ('task_failed', 'workflow_failed') THEN 'error'
        WHEN level IN ('warning', 'warn') OR event_type = 'task_rescheduled' THEN 'warning' ELSE 'info' END;

CREATE INDEX events_severity ON events (event_severity(level, event_type), reported_timestamp, storage_id)
    WHERE event_severity(level, event_type) <> 'info';

-- The first operation that an execution is retrying, or null.
CREATE FUNCTION execution_retry(execution uuid) RETURNS jsonb LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RETURN (SELECT jsonb_build_object('node_instance_id', o.parameters -> 'instance',
            'operation', coalesce(o.parameters ->> 'operation', o.name), 'attempt', 1 + (o.parameters -> 'retry_number')::bigint,
            'max_attempts', CASE WHEN o.parameters @@ '$.max_retries >= 0' THEN 1 + (o.parameters -> 'max_retries')::bigint END,
            'next_attempt_at', CASE o.state WHEN 'pending' THEN api_time(to_timestamp((o.parameters -> 'execute_after_ms')::bigint / 1000.0)) END,
            'error', (SELECT p.error -> 'message' FROM operations p WHERE p.id = (o.parameters ->> 'retried_task')::uuid))
        FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
        WHERE g.execution_id = execution AND o.type = 'RemoteWorkflowTask' AND o.state IN ('pending', 'sending', 'sent', 'started')
            AND o.parameters @@ '$.retry_number > 0'
        ORDER BY o.position LIMIT 1);
END $$;
