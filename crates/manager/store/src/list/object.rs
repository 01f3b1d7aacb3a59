//! The fields of the objects that the views build, for the OpenAPI description. A test checks them against the views.

use JsonKind::{Any, Boolean, List, Mapping, Number, Text};

use super::Resource;

/// The JSON type of a field that is not null.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonKind {
    /// A string.
    Text,
    /// A boolean.
    Boolean,
    /// A number.
    Number,
    /// An array.
    List,
    /// An object.
    Mapping,
    /// Any type.
    Any,
}

/// Fields of objects that belong to a tenant.
const OWNER: (JsonKind, &str) = (Text, "tenant_name created_by visibility resource_availability");
const PRIVATE: (JsonKind, &str) = (Boolean, "private_resource");

impl Resource {
    /// Returns the name and type of each field of this resource's objects.
    pub fn object_fields(self) -> impl Iterator<Item = (&'static str, JsonKind)> {
        let entry = FIELDS.iter().filter(move |(resources, _)| resources.contains(&self));
        let groups = entry.flat_map(|(_, groups)| *groups);
        groups.flat_map(|(kind, names)| names.split(' ').map(move |name| (name, *kind)))
    }
}

/// Space-separated names of fields that have the same type.
type FieldGroup = (JsonKind, &'static str);

#[rustfmt::skip]
const FIELDS: &[(&[Resource], &[FieldGroup])] = &[
    (&[Resource::BLUEPRINTS], &[
        (Text, "id created_at description error error_traceback main_file_name state updated_at"),
        (Boolean, "is_hidden"),
        (List, "labels"),
        (Mapping, "upload_execution"),
        (Any, "requirements"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::DEPLOYMENTS], &[
        (Text, "id blueprint_id create_execution created_at deployment_status description display_name"),
        (Text, "environment_type installation_status latest_execution latest_execution_status"),
        (Text, "latest_execution_workflow_id site_name sub_environments_status sub_services_status updated_at"),
        (Number, "drifted_instances latest_execution_finished_operations latest_execution_total_operations"),
        (Number, "sub_environments_count sub_services_count unavailable_instances"),
        (Boolean, "has_sub_deployments runtime_only_evaluation"),
        (List, "deployment_groups labels"),
        (Mapping, "capabilities groups inputs outputs policy_triggers policy_types resource_tags scaling_groups"),
        (Mapping, "workflows"),
        (Any, "permalink workdir_zip"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::NODES], &[
        (Text, "id blueprint_id deployment_display_name deployment_id host_id type"),
        (Number, "actual_number_of_instances actual_planned_number_of_instances deploy_number_of_instances"),
        (Number, "drifted_instances max_number_of_instances min_number_of_instances number_of_instances"),
        (Number, "planned_number_of_instances unavailable_instances"),
        (List, "plugins plugins_to_install relationships type_hierarchy"),
        (Mapping, "operations properties"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::NODE_INSTANCES], &[
        (Text, "id deployment_id host_id node_id state"),
        (Number, "index version"),
        (Boolean, "has_configuration_drift is_status_check_ok"),
        (List, "relationships scaling_groups"),
        (Mapping, "runtime_properties system_properties"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::AGENTS], &[
        (Text, "id name created_at created_by deployment deployment_id host_id host_key install_method ip last_seen"),
        (Text, "node node_id node_instance_id rabbitmq_exchange state system tenant_name updated_at version"),
        (Text, "visibility"),
    ]),
    (&[Resource::LOG_BUNDLES], &[
        (Text, "id created_at error execution_id status"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::SWITCHES], &[
        (Text, "at former node"),
        (Number, "epoch pause_ms"),
        (Boolean, "is_planned"),
    ]),
    (&[Resource::EXECUTIONS], &[
        (Text, "id blueprint_id created_at deployment_display_name deployment_id ended_at error execution_group_id"),
        (Text, "scheduled_for started_at status status_display workflow_id"),
        (Number, "finished_operations total_operations"),
        (Boolean, "allow_custom_parameters is_dry_run is_system_workflow resume"),
        (Mapping, "parameters"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::EXECUTION_GROUPS], &[
        (Text, "id created_at deployment_group_id failure_group_id status success_group_id workflow_id"),
        (Number, "concurrency"),
        (List, "execution_ids"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::SCHEDULES], &[
        (Text, "id created_at deployment_id latest_error latest_execution_status next_occurrence since until"),
        (Text, "workflow_id"),
        (Number, "slip"),
        (Boolean, "enabled stop_on_fail"),
        (Mapping, "execution_arguments parameters rule"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::EVENTS], &[
        (Text, "agent_name blueprint_id deployment_display_name deployment_id event_type execution_group_id"),
        (Text, "execution_id level logger manager_name message node_instance_id node_name operation"),
        (Text, "reported_timestamp source_id target_id timestamp type workflow_id"),
        (Number, "_storage_id"),
        (Any, "error_causes"),
    ]),
    (&[Resource::TASKS_GRAPHS], &[
        (Text, "id name created_at execution_id tenant_name"),
    ]),
    (&[Resource::OPERATIONS], &[
        (Text, "id name agent_name created_at ended_at execute_after manager_name started_at state tasks_graph_id"),
        (Text, "tenant_name type"),
        (Number, "attempt"),
        (List, "dependencies"),
        (Mapping, "parameters"),
        (Any, "error"),
    ]),
    (&[Resource::MODIFICATIONS], &[
        (Text, "id created_at deployment_id deployment_name ended_at status"),
        (Mapping, "context modified_nodes node_instances"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::UPDATES], &[
        (Text, "id created_at deployment_id execution_id new_blueprint_id old_blueprint_id state"),
        (Boolean, "preview runtime_only_evaluation"),
        (List, "labels_to_create recursive_dependencies schedules_to_create schedules_to_delete steps"),
        (Mapping, "deployment_update_node_instances new_inputs old_inputs"),
        (Any, "central_plugins_to_install central_plugins_to_uninstall deployment_plan deployment_update_deployment"),
        (Any, "deployment_update_nodes modified_entity_ids"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::DEPENDENCIES], &[
        (Text, "id created_at dependency_creator source_deployment_id target_deployment_id"),
        (Any, "external_source external_target target_deployment_func"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::DEPLOYMENT_GROUPS], &[
        (Text, "id created_at default_blueprint_id description"),
        (Number, "creation_counter"),
        (List, "deployment_ids labels"),
        (Mapping, "default_inputs"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::PLUGINS], &[
        (Text, "id archive_name distribution distribution_release distribution_version package_name package_source"),
        (Text, "package_version supported_platform title uploaded_at yaml_url_path"),
        (List, "excluded_wheels installation_state supported_py_versions wheels yaml_files_paths"),
        (Mapping, "blueprint_labels labels resource_tags"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::PLUGINS_UPDATES], &[
        (Text, "id blueprint_id created_at execution_id state temp_blueprint_id"),
        (Boolean, "all_tenants forced"),
        (List, "deployments_to_update"),
        (Mapping, "deployments_not_updated deployments_per_tenant"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::TENANTS, Resource::TENANTS_WITH_DATA], &[
        (Text, "name rabbitmq_password rabbitmq_username rabbitmq_vhost"),
        (Mapping, "user_roles"),
        (Any, "groups users"),
    ]),
    (&[Resource::USERS, Resource::USERS_WITH_DATA], &[
        (Text, "username created_at first_login_at last_login_at password_hash role"),
        (Boolean, "active is_locked show_getting_started"),
        (Mapping, "group_system_roles tenant_roles"),
        (Any, "groups tenants"),
    ]),
    (&[Resource::USER_GROUPS, Resource::USER_GROUPS_WITH_DATA], &[
        (Text, "name ldap_dn role"),
        (Any, "tenants users"),
    ]),
    (&[Resource::AUDIT_LOG], &[
        (Text, "created_at creator_name execution_id operation ref_table request source"),
        (Number, "id status"),
        (Mapping, "ref_identifier"),
        (Any, "ref_id"),
    ]),
    (&[Resource::TOKENS], &[
        (Text, "id username description expiration_date last_used role value"),
    ]),
    (&[Resource::SECRETS], &[
        (Text, "key created_at provider_name updated_at"),
        (Boolean, "is_hidden_value"),
        (Any, "provider_options schema"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::SECRETS_PROVIDERS], &[
        (Text, "id name created_at type updated_at"),
        (Any, "connection_parameters"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::SITES], &[
        (Text, "name created_at location"),
        (Number, "latitude longitude"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::SNAPSHOTS], &[
        (Text, "id created_at error status"),
        OWNER,
        PRIVATE,
    ]),
    (&[Resource::BLUEPRINTS_FILTERS, Resource::DEPLOYMENTS_FILTERS], &[
        (Text, "id created_at updated_at"),
        (Boolean, "is_system_filter"),
        (List, "attrs_filter_rules labels_filter_rules value"),
        OWNER,
        PRIVATE,
    ]),
];
