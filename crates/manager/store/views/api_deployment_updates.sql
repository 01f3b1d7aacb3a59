CREATE OR REPLACE VIEW api_deployment_updates AS
SELECT u.id, d.tenant_name, u.created_at, d.visibility, c.username AS created_by, d.id AS deployment_id,
    u.execution_id::text AS execution_id, s.state, u.old_blueprint_id, u.new_blueprint_id,
    jsonb_build_object(
        'id', u.id, 'tenant_name', d.tenant_name, 'visibility', d.visibility, 'resource_availability', d.visibility,
        'private_resource', d.visibility = 'private', 'created_by', c.username, 'created_at', api_time(u.created_at),
        'deployment_id', d.id, 'execution_id', u.execution_id, 'state', s.state, 'preview', u.state = 'preview',
        'old_blueprint_id', u.old_blueprint_id, 'new_blueprint_id', u.new_blueprint_id, 'old_inputs', u.old_inputs,
        'new_inputs', u.new_inputs, 'runtime_only_evaluation', u.runtime_only_evaluation, 'deployment_plan', NULL,
        'steps', u.steps, 'deployment_update_node_instances', u.node_instances, 'deployment_update_nodes', NULL,
        'deployment_update_deployment', NULL, 'modified_entity_ids', NULL, 'central_plugins_to_install', NULL,
        'central_plugins_to_uninstall', NULL, 'recursive_dependencies', u.dependents, 'schedules_to_create', u.schedules_to_create,
        'schedules_to_delete', u.schedules_to_delete, 'labels_to_create', u.labels_to_create) AS object
FROM deployment_updates u
JOIN deployments d ON d.row_id = u.deployment_row_id
LEFT JOIN users c ON c.id = u.created_by
LEFT JOIN executions e ON e.id = u.execution_id
-- An update fails with its execution, even if the execution ended before it could store that.
CROSS JOIN LATERAL (SELECT CASE WHEN u.state IN ('updating', 'executing_workflow') AND e.status IN ('failed', 'cancelled')
    THEN 'failed' ELSE u.state END AS state) s;
