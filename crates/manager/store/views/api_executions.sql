SELECT e.id::text AS id, e.tenant_name, e.workflow_id, e.status, e.created_at, e.started_at, e.ended_at, e.scheduled_for,
    e.is_system_workflow, e.visibility, d.id AS deployment_id, coalesce(b.id, e.blueprint_id) AS blueprint_id,
    u.username AS created_by, e.error, e.is_dry_run,
    CASE WHEN e.status = 'terminated' THEN 'completed'
        WHEN e.status IN ('queued', 'scheduled') AND EXISTS (SELECT FROM execution_admissions decision
            WHERE decision.execution_id = e.id AND decision.approval = 'waiting' OFFSET 0) THEN 'waiting_for_approval'
        ELSE e.status END AS status_display,
    jsonb_build_object({fields}) AS object,
    e.execution_group_id::text AS execution_group_id, e.id AS id_uuid, e.execution_group_id AS execution_group_id_uuid, e.ctid AS place,
    e.status = 'started' AND execution_retry(e.id) IS NOT NULL AS is_retrying, e.deployment_row_id
FROM executions e
LEFT JOIN users u ON u.id = e.created_by
LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
