-- Objects of lists are written as text at once: to build a jsonb copies all that it holds, and it is written as text after that.

CREATE FUNCTION show_operations(folded jsonb) RETURNS json LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    -- OFFSET: an operation becomes a text once, not for each of its names.
    RETURN (SELECT coalesce(json_object_agg(name, o.shown), '{}')
        FROM (SELECT key, to_json(value) AS shown FROM jsonb_each(folded) OFFSET 0) o, unnest(string_to_array(o.key, E'\x1f')) name);
END $$;

CREATE FUNCTION show_relationships(folded jsonb) RETURNS json LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    RETURN (SELECT coalesce(json_agg((
            SELECT json_object_agg(f.key, CASE WHEN f.key IN ('source_operations', 'target_operations') THEN show_operations(f.value) ELSE to_json(f.value) END)
            FROM jsonb_each(r.value) f) ORDER BY r.ordinality), '[]')
        FROM jsonb_array_elements(folded) WITH ORDINALITY r);
END $$;

DROP VIEW api_nodes, api_deployments;
DROP FUNCTION unfold_relationships;

CREATE VIEW api_nodes AS
SELECT n.id, d.tenant_name, d.id AS deployment_id, b.id AS blueprint_id, n.type, n.host_id, n.position, d.created_at,
    d.visibility, u.username AS created_by, n.number_of_instances,
    (SELECT to_json(o) FROM (SELECT
        n.id, d.tenant_name, d.visibility, d.visibility AS resource_availability, d.visibility = 'private' AS private_resource,
        u.username AS created_by, d.id AS deployment_id, d.display_name AS deployment_display_name, b.id AS blueprint_id, n.type,
        n.type_hierarchy, n.host_id, n.properties, show_operations(n.operations) AS operations, n.plugins, n.plugins_to_install,
        show_relationships(n.relationships) AS relationships, n.number_of_instances, n.planned_number_of_instances,
        n.deploy_number_of_instances, n.min_number_of_instances, n.max_number_of_instances,
        (SELECT count(*) FROM node_instances i WHERE i.deployment_row_id = n.deployment_row_id AND i.node_id = n.id) AS actual_number_of_instances,
        n.planned_number_of_instances AS actual_planned_number_of_instances,
        (SELECT count(*) FROM node_instances i WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id) AND has_drifted(i.system_properties)) AS drifted_instances,
        (SELECT count(*) FROM node_instances i WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id) AND is_unavailable(i.system_properties)) AS unavailable_instances) o) AS object,
    n.deployment_row_id, n.ctid AS place
FROM nodes n
LEFT JOIN deployments d ON d.row_id = n.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by
WHERE n.position >= 0;

CREATE VIEW api_deployments AS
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
        FROM deployment_states own
        CROSS JOIN (SELECT count(*) FILTER (WHERE NOT s.is_environment) AS services,
                count(*) FILTER (WHERE s.is_environment) AS environments,
                max(s.state) FILTER (WHERE NOT s.is_environment) AS services_state,
                max(s.state) FILTER (WHERE s.is_environment) AS environments_state
            FROM deployments_below(d.tenant_name, d.id) b JOIN deployment_states s ON s.row_id = b.row_id) below
        WHERE own.row_id = d.row_id) o) AS object,
    d.ctid AS place,
    coalesce(jsonb_path_query_first(d.labels, '$[*] ? (@.key == "csys-env-type").value') #>> '{}', '') AS environment_type
FROM deployments d
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by;
