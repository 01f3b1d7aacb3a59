CREATE OR REPLACE VIEW api_deployments AS
SELECT d.id, d.tenant_name, d.created_at, d.updated_at, d.visibility, d.display_name, d.site_name, b.id AS blueprint_id,
    u.username AS created_by,
    (SELECT e.status FROM executions e WHERE e.deployment_row_id = d.row_id ORDER BY e.created_at DESC LIMIT 1)
        AS latest_execution_status,
    (SELECT to_json(o) FROM (SELECT
        d.id, d.tenant_name, d.visibility, d.visibility AS resource_availability, d.visibility = 'private' AS private_resource,
        u.username AS created_by, api_time(d.created_at) AS created_at, api_time(d.updated_at) AS updated_at, b.id AS blueprint_id,
        d.display_name, d.description, d.inputs, d.outputs, d.capabilities, d.workflows, d.groups, d.scaling_groups, d.policy_types,
        d.policy_triggers, NULL AS permalink, d.runtime_only_evaluation, d.site_name, d.labels, d.resource_tags,
        (SELECT coalesce(jsonb_agg(g.id ORDER BY g.id), '[]')
            FROM deployment_group_members m JOIN deployment_groups g ON g.row_id = m.group_row_id WHERE m.deployment_row_id = d.row_id) AS deployment_groups,
        d.create_execution_id AS create_execution,
        coalesce(jsonb_path_query_first(d.labels, '$[*] ? (@.key == "csys-env-type").value') #>> '{}', '') AS environment_type,
        (SELECT count(*) FROM node_instances i WHERE i.deployment_row_id = d.row_id AND has_drifted(i.system_properties)) AS drifted_instances,
        (SELECT count(*) FROM node_instances i WHERE i.deployment_row_id = d.row_id AND is_unavailable(i.system_properties)) AS unavailable_instances,
        NULL AS workdir_zip, CASE WHEN own.is_active THEN 'active' ELSE 'inactive' END AS installation_status,
        own.execution_id AS latest_execution, own.workflow_id AS latest_execution_workflow_id,
        CASE WHEN own.status = 'terminated' THEN 'completed' WHEN own.status IN ('failed', 'cancelled') THEN own.status
            WHEN own.status IS NOT NULL THEN 'in_progress' END AS latest_execution_status,
        own.total_operations AS latest_execution_total_operations, own.finished_operations AS latest_execution_finished_operations,
        greatest(own.state, below.services_state, below.environments_state) AS deployment_status, below.services_state AS sub_services_status,
        below.environments_state AS sub_environments_status, below.services AS sub_services_count, below.environments AS sub_environments_count,
        below.services + below.environments > 0 AS has_sub_deployments
        -- PostgreSQL omits each of these outer joins if a request selects none of its fields.
        FROM (SELECT d.row_id OFFSET 0) this
        LEFT JOIN (SELECT DISTINCT ON (row_id) * FROM deployment_states WHERE row_id = d.row_id) own ON own.row_id = this.row_id
        LEFT JOIN (SELECT count(*) FILTER (WHERE NOT s.is_environment) AS services,
                count(*) FILTER (WHERE s.is_environment) AS environments,
                max(s.state) FILTER (WHERE NOT s.is_environment) AS services_state,
                max(s.state) FILTER (WHERE s.is_environment) AS environments_state
            FROM deployments_below(d.tenant_name, d.id) b JOIN deployment_states s ON s.row_id = b.row_id
            WHERE (SELECT count(*) FROM deployment_parents c WHERE c.parents ? d.id) > 0) below ON true) o) AS object,
    d.ctid AS place,
    coalesce(jsonb_path_query_first(d.labels, '$[*] ? (@.key == "csys-env-type").value') #>> '{}', '') AS environment_type
FROM deployments d
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by;
