CREATE OR REPLACE VIEW api_executions AS
SELECT e.id::text AS id, e.tenant_name, e.workflow_id, e.status, e.created_at, e.started_at, e.ended_at, e.scheduled_for,
    e.is_system_workflow, e.visibility, d.id AS deployment_id, coalesce(b.id, e.blueprint_id) AS blueprint_id,
    u.username AS created_by, e.error, e.is_dry_run,
    CASE e.status WHEN 'terminated' THEN 'completed' ELSE e.status END AS status_display,
    jsonb_build_object(
        'id', e.id, 'tenant_name', e.tenant_name, 'visibility', e.visibility, 'resource_availability', e.visibility,
        'private_resource', e.visibility = 'private', 'created_by', u.username, 'created_at', api_time(e.created_at),
        'workflow_id', e.workflow_id, 'deployment_id', d.id, 'deployment_display_name', d.display_name,
        'blueprint_id', coalesce(b.id, e.blueprint_id), 'status', e.status,
        'status_display', CASE e.status WHEN 'terminated' THEN 'completed' ELSE e.status END,
        'error', coalesce(e.error, ''), 'parameters', e.parameters, 'is_system_workflow', e.is_system_workflow,
        'started_at', api_time(e.started_at), 'ended_at', api_time(e.ended_at), 'scheduled_for', api_time(e.scheduled_for),
        'is_dry_run', e.is_dry_run, 'resume', e.resume, 'total_operations', e.total_operations,
        'finished_operations', e.finished_operations, 'allow_custom_parameters', e.allow_custom_parameters,
        'execution_group_id', e.execution_group_id, 'retry', CASE e.status WHEN 'started' THEN execution_retry(e.id) END) AS object,
    e.execution_group_id::text AS execution_group_id, e.id AS id_uuid, e.execution_group_id AS execution_group_id_uuid, e.ctid AS place,
    e.status = 'started' AND execution_retry(e.id) IS NOT NULL AS is_retrying, e.deployment_row_id
FROM executions e
LEFT JOIN users u ON u.id = e.created_by
LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id;
