CREATE OR REPLACE VIEW api_execution_schedules AS
SELECT s.id, d.tenant_name, s.created_at, d.visibility, u.username AS created_by, d.id AS deployment_id, s.workflow_id, s.since,
    s.until, s.next_occurrence, s.slip, s.stop_on_fail, s.enabled, latest.status AS latest_execution_status,
    coalesce(s.rule ->> 'recurrence', s.rule ->> 'rrule') AS recurrence,
    jsonb_build_object(
        'id', s.id, 'tenant_name', d.tenant_name, 'visibility', d.visibility, 'resource_availability', d.visibility,
        'private_resource', d.visibility = 'private', 'created_by', u.username, 'created_at', api_time(s.created_at),
        'deployment_id', d.id, 'workflow_id', s.workflow_id, 'parameters', s.parameters,
        'execution_arguments', s.execution_arguments, 'since', api_time(s.since), 'until', api_time(s.until), 'rule', s.rule,
        'slip', s.slip, 'stop_on_fail', s.stop_on_fail, 'enabled', s.enabled, 'next_occurrence', api_time(s.next_occurrence),
        'latest_execution_status', latest.status, 'latest_error', s.latest_error) AS object
FROM execution_schedules s
JOIN deployments d ON d.row_id = s.deployment_row_id
JOIN users u ON u.id = s.created_by
LEFT JOIN LATERAL (
    SELECT e.status FROM executions e WHERE e.schedule_row_id = s.row_id ORDER BY e.occurrence DESC LIMIT 1) latest ON true;
