SELECT s.*, CASE
        WHEN s.status IN ('pending', 'started', 'queued', 'scheduled', 'cancelling', 'force_cancelling', 'kill_cancelling')
            THEN 'in_progress'
        WHEN s.status = 'failed' OR NOT s.is_active THEN 'requires_attention'
        -- The leader's last assessment spares lists a lookup of every agent of every healthy deployment.
        WHEN EXISTS (SELECT FROM deployments d JOIN health.deployments assessed USING (tenant_name, id)
                WHERE d.row_id = s.row_id AND assessed.settled = 'failed' OFFSET 0)
                AND EXISTS (SELECT FROM nonresponsive_hosts h WHERE h.deployment_row_id = s.row_id OFFSET 0)
            OR EXISTS (SELECT FROM health.heal_records r
                WHERE r.deployment_row_id = s.row_id AND r.record ->> 'state' = 'held' OFFSET 0)
            THEN 'requires_attention'
        ELSE 'good' END AS state
FROM (SELECT d.row_id, d.labels @> '[{"key": "csys-obj-type", "value": "environment"}]' AS is_environment,
        instances.is_active, latest.id AS execution_id, latest.workflow_id, latest.status, latest.total_operations, latest.finished_operations
    FROM deployments d
    CROSS JOIN LATERAL (SELECT
        NOT EXISTS (SELECT FROM node_instances i WHERE i.deployment_row_id = d.row_id AND i.state <> 'started' OFFSET 0) AS is_active
        OFFSET 0) instances
    LEFT JOIN LATERAL (SELECT e.id, e.workflow_id, e.status, e.total_operations, e.finished_operations FROM executions e
        WHERE e.deployment_row_id = d.row_id ORDER BY e.created_at DESC LIMIT 1) latest ON true) s
