-- What `check_status` and `check_drift` have found, in the system properties of an instance. One that was never asked is well.
CREATE FUNCTION is_unavailable(found jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN found @> '{"status": {"ok": false}}';

-- Whether a check that has succeeded has given anything that Python takes for true.
CREATE FUNCTION has_drifted(found jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN found <> '{}' AND NOT '[null, false, 0, "", [], {}]' @> (
        jsonb_path_query_array(found, '$.configuration_drift ? (@.ok == true).result')
        || jsonb_path_query_array(found, '$.source_relationships_configuration_drift.* ? (@.ok == true).result')
        || jsonb_path_query_array(found, '$.target_relationships_configuration_drift.* ? (@.ok == true).result'));

CREATE INDEX node_instances_unavailable ON node_instances (deployment_row_id) WHERE is_unavailable(system_properties);
CREATE INDEX node_instances_drifted ON node_instances (deployment_row_id) WHERE has_drifted(system_properties);

-- Written at once: jsonb is sorted and packed first, and these are asked for by the thousand.
DROP VIEW api_node_instances;
CREATE VIEW api_node_instances AS
SELECT i.id, i.tenant_name, d.id AS deployment_id, i.node_id, i.host_id, i.state, i.index, i.version, d.created_at,
    d.visibility, u.username AS created_by,
    (SELECT to_json(o) FROM (SELECT i.id, i.tenant_name, d.visibility, d.visibility AS resource_availability,
        d.visibility = 'private' AS private_resource, u.username AS created_by, i.node_id, d.id AS deployment_id, i.host_id, i.state,
        i.version, i.index, i.runtime_properties, i.system_properties, i.relationships, i.scaling_groups,
        NOT is_unavailable(i.system_properties) AS is_status_check_ok, has_drifted(i.system_properties) AS has_configuration_drift) o) AS object,
    i.deployment_row_id, i.ctid AS place
FROM node_instances i
LEFT JOIN deployments d ON d.row_id = i.deployment_row_id
LEFT JOIN users u ON u.id = d.created_by;

CREATE OR REPLACE VIEW api_nodes AS
SELECT n.id, d.tenant_name, d.id AS deployment_id, b.id AS blueprint_id, n.type, n.host_id, n.position, d.created_at,
    d.visibility, u.username AS created_by, n.number_of_instances,
    jsonb_build_object(
        'id', n.id, 'tenant_name', d.tenant_name, 'visibility', d.visibility, 'resource_availability', d.visibility,
        'private_resource', d.visibility = 'private', 'created_by', u.username, 'deployment_id', d.id,
        'deployment_display_name', d.display_name, 'blueprint_id', b.id, 'type', n.type,
        'type_hierarchy', n.type_hierarchy, 'host_id', n.host_id, 'properties', n.properties,
        'operations', unfold_operations(n.operations), 'plugins', n.plugins, 'plugins_to_install', n.plugins_to_install,
        'relationships', unfold_relationships(n.relationships), 'number_of_instances', n.number_of_instances,
        'planned_number_of_instances', n.planned_number_of_instances,
        'deploy_number_of_instances', n.deploy_number_of_instances,
        'min_number_of_instances', n.min_number_of_instances, 'max_number_of_instances', n.max_number_of_instances,
        'actual_number_of_instances', (SELECT count(*) FROM node_instances i
            WHERE i.deployment_row_id = n.deployment_row_id AND i.node_id = n.id),
        'actual_planned_number_of_instances', n.planned_number_of_instances,
        'drifted_instances', (SELECT count(*) FROM node_instances i WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id) AND has_drifted(i.system_properties)),
        'unavailable_instances', (SELECT count(*) FROM node_instances i WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id) AND is_unavailable(i.system_properties))) AS object,
    n.deployment_row_id, n.ctid AS place
FROM nodes n
LEFT JOIN deployments d ON d.row_id = n.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by
WHERE n.position >= 0;

-- The first instance that has not started decides. OFFSET keeps each question as it is: asked once, and of this deployment alone.
CREATE OR REPLACE VIEW deployment_states AS
SELECT s.*, CASE
        WHEN s.status IN ('pending', 'started', 'queued', 'scheduled', 'cancelling', 'force_cancelling', 'kill_cancelling')
            THEN 'in_progress'
        WHEN s.status = 'failed' OR NOT s.is_active THEN 'requires_attention'
        ELSE 'good' END AS state
FROM (SELECT d.row_id, d.labels @> '[{"key": "csys-obj-type", "value": "environment"}]' AS is_environment,
        instances.is_active, latest.id AS execution_id, latest.workflow_id, latest.status, latest.total_operations, latest.finished_operations
    FROM deployments d
    CROSS JOIN LATERAL (SELECT EXISTS (SELECT FROM node_instances i WHERE i.deployment_row_id = d.row_id OFFSET 0)
        AND NOT EXISTS (SELECT FROM node_instances i WHERE i.deployment_row_id = d.row_id AND i.state <> 'started' OFFSET 0) AS is_active
        OFFSET 0) instances
    LEFT JOIN LATERAL (SELECT e.id, e.workflow_id, e.status, e.total_operations, e.finished_operations FROM executions e
        WHERE e.deployment_row_id = d.row_id ORDER BY e.created_at DESC LIMIT 1) latest ON true) s;

CREATE OR REPLACE VIEW api_deployments AS
SELECT d.id, d.tenant_name, d.created_at, d.updated_at, d.visibility, d.display_name, d.site_name, b.id AS blueprint_id,
    u.username AS created_by,
    (SELECT e.status FROM executions e WHERE e.deployment_row_id = d.row_id ORDER BY e.created_at DESC LIMIT 1)
        AS latest_execution_status,
    jsonb_build_object(
        'id', d.id, 'tenant_name', d.tenant_name, 'visibility', d.visibility, 'resource_availability', d.visibility,
        'private_resource', d.visibility = 'private', 'created_by', u.username, 'created_at', api_time(d.created_at),
        'updated_at', api_time(d.updated_at), 'blueprint_id', b.id, 'display_name', d.display_name,
        'description', d.description, 'inputs', d.inputs, 'outputs', d.outputs, 'capabilities', d.capabilities,
        'workflows', d.workflows, 'groups', d.groups, 'scaling_groups', d.scaling_groups,
        'policy_types', d.policy_types, 'policy_triggers', d.policy_triggers, 'permalink', NULL,
        'runtime_only_evaluation', d.runtime_only_evaluation, 'site_name', d.site_name, 'labels', d.labels,
        'resource_tags', d.resource_tags, 'deployment_groups', (SELECT coalesce(jsonb_agg(g.id ORDER BY g.id), '[]')
            FROM deployment_group_members m JOIN deployment_groups g ON g.row_id = m.group_row_id
            WHERE m.deployment_row_id = d.row_id),
        'create_execution', d.create_execution_id,
        'environment_type', coalesce(jsonb_path_query_first(d.labels, '$[*] ? (@.key == "csys-env-type").value') #>> '{}', ''),
        'drifted_instances', (SELECT count(*) FROM node_instances i WHERE i.deployment_row_id = d.row_id AND has_drifted(i.system_properties)),
        'unavailable_instances', (SELECT count(*) FROM node_instances i WHERE i.deployment_row_id = d.row_id AND is_unavailable(i.system_properties)), 'workdir_zip', NULL)
    || (SELECT jsonb_build_object(
            'installation_status', CASE WHEN own.is_active THEN 'active' ELSE 'inactive' END,
            'latest_execution', own.execution_id, 'latest_execution_workflow_id', own.workflow_id,
            'latest_execution_status', CASE WHEN own.status = 'terminated' THEN 'completed'
                WHEN own.status IN ('failed', 'cancelled') THEN own.status
                WHEN own.status IS NOT NULL THEN 'in_progress' END,
            'latest_execution_total_operations', own.total_operations,
            'latest_execution_finished_operations', own.finished_operations,
            'deployment_status', greatest(own.state, below.services_state, below.environments_state),
            'sub_services_status', below.services_state, 'sub_environments_status', below.environments_state,
            'sub_services_count', below.services, 'sub_environments_count', below.environments,
            'has_sub_deployments', below.services + below.environments > 0)
        FROM deployment_states own
        CROSS JOIN (SELECT count(*) FILTER (WHERE NOT s.is_environment) AS services,
                count(*) FILTER (WHERE s.is_environment) AS environments,
                max(s.state) FILTER (WHERE NOT s.is_environment) AS services_state,
                max(s.state) FILTER (WHERE s.is_environment) AS environments_state
            FROM deployments_below(d.tenant_name, d.id) b JOIN deployment_states s ON s.row_id = b.row_id) below
        WHERE own.row_id = d.row_id) AS object,
    d.ctid AS place,
    coalesce(jsonb_path_query_first(d.labels, '$[*] ? (@.key == "csys-env-type").value') #>> '{}', '') AS environment_type
FROM deployments d
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by;
