SELECT s.id, d.tenant_name, s.created_at, d.visibility, u.username AS created_by, d.id AS deployment_id, s.workflow_id, s.since,
    s.until, s.next_occurrence, s.slip, s.stop_on_fail, s.enabled, latest.status AS latest_execution_status,
    coalesce(s.rule ->> 'recurrence', s.rule ->> 'rrule') AS recurrence,
    jsonb_build_object({fields}) AS object
FROM execution_schedules s
JOIN deployments d ON d.row_id = s.deployment_row_id
JOIN users u ON u.id = s.created_by
LEFT JOIN LATERAL (
    SELECT e.status FROM executions e WHERE e.schedule_row_id = s.row_id ORDER BY e.occurrence DESC LIMIT 1) latest ON true
