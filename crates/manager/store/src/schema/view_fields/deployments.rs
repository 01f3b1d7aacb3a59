//! The fields of deployments and their parts.

use super::Fields;

pub(in crate::schema) const API_AGENTS: Fields = Fields::Pairs(&[
    ("id", "a.name"),
    ("name", "a.name"),
    ("tenant_name", "a.tenant_name"),
    ("visibility", "d.visibility"),
    ("created_by", "u.username"),
    ("created_at", "api_time(a.created_at)"),
    ("updated_at", "api_time(a.updated_at)"),
    ("last_seen", "api_time(a.last_seen)"),
    ("state", "a.state"),
    ("install_method", "a.install_method"),
    ("ip", "a.ip"),
    ("host_key", "a.host_key"),
    ("system", "a.system"),
    ("version", "a.version"),
    ("node_instance_id", "i.id"),
    ("host_id", "i.id"),
    ("node_id", "i.node_id"),
    ("node", "i.node_id"),
    ("deployment_id", "d.id"),
    ("deployment", "d.id"),
    ("rabbitmq_exchange", "a.queue"),
    ("api_connected", "a.has_api AND a.last_seen IS NOT NULL"),
    ("broker_connected", "a.has_broker AND a.has_contact"),
    ("duplicate_host", "a.duplicate_host"),
    (
        "document_version",
        "CASE WHEN a.session @> jsonb_build_object('incarnation', a.life, 'is_acknowledged', true)
        THEN a.session -> 'document_version' END",
    ),
]);

pub(in crate::schema) const API_DEPLOYMENT_GROUPS: Fields = Fields::Pairs(&[
    ("id", "g.id"),
    ("tenant_name", "g.tenant_name"),
    ("visibility", "g.visibility"),
    ("resource_availability", "g.visibility"),
    ("private_resource", "g.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(g.created_at)"),
    ("description", "g.description"),
    ("default_blueprint_id", "b.id"),
    ("default_inputs", "g.default_inputs"),
    ("creation_counter", "g.creation_counter"),
    ("labels", "g.labels"),
    (
        "deployment_ids",
        "(SELECT coalesce(jsonb_agg(d.id ORDER BY m.position NULLS FIRST, d.id), '[]')
        FROM deployment_group_members m JOIN deployments d ON d.row_id = m.deployment_row_id
        WHERE m.group_row_id = g.row_id)",
    ),
]);

pub(in crate::schema) const API_DEPLOYMENT_MODIFICATIONS: Fields = Fields::Pairs(&[
    ("id", "m.id"),
    ("tenant_name", "d.tenant_name"),
    ("visibility", "d.visibility"),
    ("resource_availability", "d.visibility"),
    ("private_resource", "d.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(m.created_at)"),
    ("ended_at", "api_time(m.ended_at)"),
    ("deployment_id", "d.id"),
    ("deployment_name", "d.display_name"),
    ("status", "m.status"),
    ("context", "m.context"),
    ("modified_nodes", "m.modified_nodes"),
    ("node_instances", "m.node_instances"),
]);

pub(in crate::schema) const API_DEPLOYMENT_UPDATES: Fields = Fields::Pairs(&[
    ("id", "u.id"),
    ("tenant_name", "d.tenant_name"),
    ("visibility", "d.visibility"),
    ("resource_availability", "d.visibility"),
    ("private_resource", "d.visibility = 'private'"),
    ("created_by", "c.username"),
    ("created_at", "api_time(u.created_at)"),
    ("deployment_id", "d.id"),
    ("execution_id", "u.execution_id"),
    ("state", "s.state"),
    ("preview", "u.state = 'preview'"),
    ("old_blueprint_id", "u.old_blueprint_id"),
    ("new_blueprint_id", "u.new_blueprint_id"),
    ("old_inputs", "u.old_inputs"),
    ("new_inputs", "u.new_inputs"),
    ("runtime_only_evaluation", "u.runtime_only_evaluation"),
    ("deployment_plan", "NULL"),
    ("steps", "u.steps"),
    ("deployment_update_node_instances", "u.node_instances"),
    ("deployment_update_nodes", "NULL"),
    ("deployment_update_deployment", "NULL"),
    ("modified_entity_ids", "NULL"),
    ("central_plugins_to_install", "NULL"),
    ("central_plugins_to_uninstall", "NULL"),
    ("recursive_dependencies", "u.dependents"),
    ("schedules_to_create", "u.schedules_to_create"),
    ("schedules_to_delete", "u.schedules_to_delete"),
    ("labels_to_create", "u.labels_to_create"),
]);

pub(in crate::schema) const API_DEPLOYMENTS: Fields = Fields::Columns(&[
    ("id", "d.id"),
    ("tenant_name", "d.tenant_name"),
    ("visibility", "d.visibility"),
    ("resource_availability", "d.visibility"),
    ("private_resource", "d.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(d.created_at)"),
    ("updated_at", "api_time(d.updated_at)"),
    ("blueprint_id", "b.id"),
    ("display_name", "d.display_name"),
    ("description", "d.description"),
    ("inputs", "d.inputs"),
    ("outputs", "d.outputs"),
    ("capabilities", "d.capabilities"),
    ("workflows", "d.workflows"),
    ("groups", "d.groups"),
    ("scaling_groups", "d.scaling_groups"),
    ("policy_types", "d.policy_types"),
    ("policy_triggers", "d.policy_triggers"),
    ("permalink", "NULL"),
    ("runtime_only_evaluation", "d.runtime_only_evaluation"),
    ("site_name", "d.site_name"),
    ("labels", "d.labels"),
    ("resource_tags", "d.resource_tags"),
    (
        "deployment_groups",
        "(SELECT coalesce(jsonb_agg(g.id ORDER BY g.id), '[]')
        FROM deployment_group_members m JOIN deployment_groups g ON g.row_id = m.group_row_id
        WHERE m.deployment_row_id = d.row_id)",
    ),
    ("create_execution", "d.create_execution_id"),
    (
        "environment_type",
        r#"coalesce(jsonb_path_query_first(d.labels, '$[*] ? (@.key == "csys-env-type").value') #>> '{}', '')"#,
    ),
    (
        "drifted_instances",
        "(SELECT count(*) FROM node_instances i
        WHERE i.deployment_row_id = d.row_id AND has_configuration_drift(i.system_properties))",
    ),
    (
        "unavailable_instances",
        "(SELECT count(*) FROM node_instances i
        WHERE i.deployment_row_id = d.row_id AND has_failed_status_check(i.system_properties))",
    ),
    ("workdir_zip", "NULL"),
    (
        "installation_status",
        "CASE WHEN own.is_active THEN 'active' ELSE 'inactive' END",
    ),
    ("latest_execution", "own.execution_id"),
    ("latest_execution_workflow_id", "own.workflow_id"),
    (
        "latest_execution_status",
        "CASE WHEN own.status = 'terminated' THEN 'completed' WHEN own.status IN ('failed', 'cancelled')
        THEN own.status
        WHEN own.status IS NOT NULL THEN 'in_progress' END",
    ),
    ("latest_execution_total_operations", "own.total_operations"),
    ("latest_execution_finished_operations", "own.finished_operations"),
    (
        "deployment_status",
        "greatest(own.state, below.services_state, below.environments_state)",
    ),
    ("sub_services_status", "below.services_state"),
    ("sub_environments_status", "below.environments_state"),
    ("sub_services_count", "below.services"),
    ("sub_environments_count", "below.environments"),
    ("has_sub_deployments", "below.services + below.environments > 0"),
]);

pub(in crate::schema) const API_DEPLOYMENTS_FILTERS: Fields = Fields::Pairs(&[
    ("id", "f.id"),
    ("tenant_name", "f.tenant_name"),
    ("visibility", "f.visibility"),
    ("resource_availability", "f.visibility"),
    ("private_resource", "f.visibility = 'private'"),
    ("created_by", "f.created_by"),
    ("created_at", "api_time(f.created_at)"),
    ("updated_at", "api_time(f.updated_at)"),
    ("value", "f.rules"),
    ("is_system_filter", "f.is_system"),
    (
        "labels_filter_rules",
        r#"jsonb_path_query_array(f.rules, '$[*] ? (@.type == "label")')"#,
    ),
    (
        "attrs_filter_rules",
        r#"jsonb_path_query_array(f.rules, '$[*] ? (@.type == "attribute")')"#,
    ),
]);

pub(in crate::schema) const API_INTER_DEPLOYMENT_DEPENDENCIES: Fields = Fields::Pairs(&[
    ("id", "i.id"),
    ("tenant_name", "i.tenant_name"),
    ("visibility", "i.visibility"),
    ("resource_availability", "i.visibility"),
    ("private_resource", "i.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(i.created_at)"),
    ("dependency_creator", "i.dependency_creator"),
    ("source_deployment_id", "s.id"),
    ("target_deployment_id", "i.target_id"),
    ("target_deployment_func", "i.target_deployment_func"),
    ("external_source", "i.external_source"),
    ("external_target", "i.external_target"),
]);

pub(in crate::schema) const API_NODE_INSTANCES: Fields = Fields::Columns(&[
    ("id", "i.id"),
    ("tenant_name", "i.tenant_name"),
    ("visibility", "d.visibility"),
    ("resource_availability", "d.visibility"),
    ("private_resource", "d.visibility = 'private'"),
    ("created_by", "u.username"),
    ("node_id", "i.node_id"),
    ("deployment_id", "d.id"),
    ("host_id", "i.host_id"),
    ("state", "i.state"),
    ("version", "i.version"),
    ("index", "i.index"),
    ("runtime_properties", "i.runtime_properties"),
    ("system_properties", "i.system_properties"),
    ("relationships", "i.relationships"),
    ("scaling_groups", "i.scaling_groups"),
    ("is_status_check_ok", "NOT has_failed_status_check(i.system_properties)"),
    (
        "has_configuration_drift",
        "has_configuration_drift(i.system_properties)",
    ),
]);

pub(in crate::schema) const API_NODES: Fields = Fields::Columns(&[
    ("id", "n.id"),
    ("tenant_name", "d.tenant_name"),
    ("visibility", "d.visibility"),
    ("resource_availability", "d.visibility"),
    ("private_resource", "d.visibility = 'private'"),
    ("created_by", "u.username"),
    ("deployment_id", "d.id"),
    ("deployment_display_name", "d.display_name"),
    ("blueprint_id", "b.id"),
    ("type", "n.type"),
    ("type_hierarchy", "n.type_hierarchy"),
    ("host_id", "n.host_id"),
    ("properties", "n.properties"),
    ("operations", "show_operations(n.operations)"),
    ("plugins", "n.plugins"),
    ("plugins_to_install", "n.plugins_to_install"),
    ("relationships", "show_relationships(n.relationships)"),
    ("number_of_instances", "n.number_of_instances"),
    ("planned_number_of_instances", "n.planned_number_of_instances"),
    ("deploy_number_of_instances", "n.deploy_number_of_instances"),
    ("min_number_of_instances", "n.min_number_of_instances"),
    ("max_number_of_instances", "n.max_number_of_instances"),
    (
        "actual_number_of_instances",
        "(SELECT count(*) FROM node_instances i WHERE i.deployment_row_id = n.deployment_row_id AND i.node_id = n.id)",
    ),
    ("actual_planned_number_of_instances", "n.planned_number_of_instances"),
    (
        "drifted_instances",
        "(SELECT count(*) FROM node_instances i
        WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id)
        AND has_configuration_drift(i.system_properties))",
    ),
    (
        "unavailable_instances",
        "(SELECT count(*) FROM node_instances i
        WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id)
        AND has_failed_status_check(i.system_properties))",
    ),
]);

pub(in crate::schema) const API_SITES: Fields = Fields::Pairs(&[
    ("name", "s.name"),
    ("tenant_name", "s.tenant_name"),
    ("visibility", "s.visibility"),
    ("resource_availability", "s.visibility"),
    ("private_resource", "s.visibility = 'private'"),
    ("created_by", "u.username"),
    ("created_at", "api_time(s.created_at)"),
    ("latitude", "s.latitude"),
    ("longitude", "s.longitude"),
    (
        "location",
        "api_degrees(s.latitude) || ', ' || api_degrees(s.longitude)",
    ),
]);
