SELECT u.id, d.tenant_name, u.created_at, d.visibility, c.username AS created_by, d.id AS deployment_id,
    u.execution_id::text AS execution_id, s.state, u.old_blueprint_id, u.new_blueprint_id,
    jsonb_build_object({fields}) AS object
FROM deployment_updates u
JOIN deployments d ON d.row_id = u.deployment_row_id
LEFT JOIN users c ON c.id = u.created_by
LEFT JOIN executions e ON e.id = u.execution_id
-- An update fails with its execution, even if the execution ended before it could store that.
CROSS JOIN LATERAL (SELECT CASE WHEN u.state IN ('updating', 'executing_workflow') AND e.status IN ('failed', 'cancelled')
    THEN 'failed' ELSE u.state END AS state) s
