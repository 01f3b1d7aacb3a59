//! The resource types that can be listed.

use conclave_model::*;
use serde::de::DeserializeOwned;

use crate::StoreError;
use crate::users::access::VisibilitySource;

/// A type of object that can be listed. View and column names come only from this type, never from a request.
#[derive(Debug, Clone, Copy, Eq)]
pub struct Resource {
    name: &'static str,
    /// The view that builds the objects. If the resource has its own table, the view is named after it.
    view: &'static str,
    /// Columns for filtering and sorting. The first one identifies an object.
    columns: &'static [&'static str],
    /// The column or expression in which `_search` looks.
    search: &'static str,
    order: &'static str,
    guard: VisibilitySource,
    /// Set for resources with many rows: the UUID columns that are indexed. See `V16__lists.sql`.
    large: Option<&'static [&'static str]>,
}

// `PartialEq` is not derived, so that the constants cannot be used as patterns. The compiler expands such a pattern to
// a comparison of every column name, and one `match` over all resources took over a minute to borrow-check.
impl PartialEq for Resource {
    fn eq(&self, other: &Self) -> bool {
        (self.name, self.view) == (other.name, other.view)
    }
}

/// A type of the model that a view decodes into.
pub trait View: DeserializeOwned + Send + 'static {
    const RESOURCE: Resource;
    type Id: std::fmt::Display + Send;
}

macro_rules! views {
    ($($model:ident $resource:ident $id:ident,)*) => {
        $(impl View for $model {
            const RESOURCE: Resource = Resource::$resource;
            type Id = $id;
        })*

        /// Decodes an object of a view into its type, and encodes it again.
        #[cfg(test)]
        pub(super) fn round_trip(
            resource: Resource,
            object: serde_json::Value,
        ) -> serde_json::Result<serde_json::Value> {
            // Both kinds of filters have one type, and so have a resource and its form with data.
            match resource.name.replace("BlueprintsFilter", "DeploymentsFilter") {
                $(name if name == Resource::$resource.name => {
                    serde_json::to_value(serde_json::from_value::<$model>(object)?)
                })*
                name => panic!("{name} has no type"),
            }
        }
    };
}

views! {
    Agent AGENTS AgentName,
    AuditEntry AUDIT_LOG String,
    Blueprint BLUEPRINTS BlueprintId,
    Dependency DEPENDENCIES DependencyId,
    Deployment DEPLOYMENTS DeploymentId,
    DeploymentGroup DEPLOYMENT_GROUPS DeploymentGroupId,
    DeploymentUpdate UPDATES UpdateId,
    Event EVENTS String,
    Execution EXECUTIONS ExecutionId,
    ExecutionGroup EXECUTION_GROUPS ExecutionGroupId,
    Filter DEPLOYMENTS_FILTERS FilterId,
    LogBundle LOG_BUNDLES LogBundleId,
    Modification MODIFICATIONS ModificationId,
    Node NODES NodeId,
    NodeInstance NODE_INSTANCES NodeInstanceId,
    Operation OPERATIONS OperationId,
    Plugin PLUGINS PluginId,
    PluginsUpdate PLUGINS_UPDATES PluginsUpdateId,
    Schedule SCHEDULES ScheduleId,
    Secret SECRETS SecretKey,
    SecretsProvider SECRETS_PROVIDERS ProviderName,
    Site SITES SiteName,
    Snapshot SNAPSHOTS SnapshotId,
    Switch SWITCHES String,
    TasksGraph TASKS_GRAPHS GraphId,
    Tenant TENANTS TenantName,
    Token TOKENS TokenId,
    User USERS Username,
    UserGroup USER_GROUPS GroupName,
    Webhook WEBHOOKS WebhookName,
}

macro_rules! resource {
    ($(#[$doc:meta])* $constant:ident, $name:literal, $view:literal, search $search:literal, order $order:literal,
     seen by $guard:expr, [$($column:literal),* $(,)?]) => {
        resource!(
            $(#[$doc])* $constant, $name, $view, search $search, order $order, seen by $guard,
            [$($column),*], large None
        );
    };
    ($(#[$doc:meta])* $constant:ident, $name:literal, $view:literal, search $search:literal, order $order:literal,
     seen by $guard:expr, [$($column:literal),* $(,)?], large $large:expr) => {
        $(#[$doc])*
        pub const $constant: Resource = Resource {
            name: $name,
            view: $view,
            columns: &[$($column),*],
            search: $search,
            order: $order,
            guard: $guard,
            large: $large,
        };
    };
}

impl Resource {
    /// Returns the plural name of this kind of object, such as `deployment_groups`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.view.trim_start_matches("api_")
    }

    resource!(
        /// Blueprints.
        BLUEPRINTS, "Blueprint", "api_blueprints", search "id", order "created_at, id",
        seen by VisibilitySource::Itself,
        ["id", "tenant_name", "created_at", "updated_at", "visibility", "state", "created_by", "main_file_name",
         "description"],
        large Some(&[])
    );
    resource!(
        /// Deployments.
        DEPLOYMENTS, "Deployment", "api_deployments", search "id", order "created_at, id",
        seen by VisibilitySource::Itself,
        ["id", "tenant_name", "created_at", "updated_at", "visibility", "display_name", "site_name", "blueprint_id",
         "created_by", "latest_execution_status", "environment_type"],
        large Some(&[])
    );
    resource!(
        /// Nodes of deployments.
        NODES, "Node", "api_nodes", search "id", order "deployment_row_id, position", seen by VisibilitySource::Itself,
        ["id", "tenant_name", "deployment_id", "blueprint_id", "type", "host_id", "created_by", "visibility",
         "number_of_instances"],
        large Some(&[])
    );
    resource!(
        /// Node instances.
        NODE_INSTANCES, "NodeInstance", "api_node_instances", search "id", order "deployment_row_id, node_id, index",
        seen by VisibilitySource::Itself,
        ["id", "tenant_name", "deployment_id", "node_id", "host_id", "state", "index", "version", "visibility",
         "created_by"],
        large Some(&[])
    );
    resource!(
        /// Agents, without their credentials.
        AGENTS, "Agent", "api_agents", search "name", order "created_at, tenant_name, name",
        seen by VisibilitySource::Itself,
        ["name", "id", "tenant_name", "created_at", "visibility", "created_by", "state", "install_method", "ip",
         "system", "version",
            "last_seen", "node_instance_id", "node_id", "deployment_id"]
    );
    resource!(
        /// Log bundles, which contain the logs of all nodes.
        LOG_BUNDLES, "LogBundle", "api_log_bundles", search "id", order "created_at, id",
        seen by VisibilitySource::None,
        ["id", "created_at", "created_by", "status"]
    );
    resource!(
        /// Database failovers and switchovers.
        SWITCHES, "Switch", "api_switches", search "node", order "at",
        seen by VisibilitySource::None, ["at", "node", "former", "is_planned", "pause_ms", "epoch"]
    );
    resource!(
        /// Executions.
        EXECUTIONS, "Execution", "api_executions", search "id", order "created_at, id",
        seen by VisibilitySource::Execution("id"),
        ["id", "tenant_name", "workflow_id", "status", "status_display", "created_at", "started_at", "ended_at",
         "scheduled_for", "is_system_workflow", "visibility", "deployment_id", "blueprint_id", "created_by", "error",
         "is_dry_run", "execution_group_id", "is_retrying"],
        large Some(&["id", "execution_group_id"])
    );
    resource!(
        /// Groups of executions.
        EXECUTION_GROUPS, "ExecutionGroup", "api_execution_groups", search "id", order "created_at, id",
        seen by VisibilitySource::Itself,
        ["id", "tenant_name", "created_at", "visibility", "created_by", "workflow_id", "deployment_group_id",
         "concurrency"]
    );
    resource!(
        /// Schedules of deployments.
        SCHEDULES, "ExecutionSchedule", "api_execution_schedules", search "id", order "created_at, deployment_id, id",
        seen by VisibilitySource::Deployment("deployment_id"),
        ["id", "tenant_name", "created_at", "visibility", "created_by", "deployment_id", "workflow_id", "since",
         "until", "next_occurrence", "slip", "stop_on_fail", "enabled", "latest_execution_status", "recurrence"]
    );
    resource!(
        /// Events and logs.
        EVENTS, "Event", "api_events",
        // This is the line as the console and `cfy` show it, without the escape codes for colours.
        search r"concat_ws(' ', node_instance_id, operation, CASE WHEN strpos(message, E'\x1b') = 0 THEN message
            ELSE regexp_replace(message, '\x1b\[[0-9;?]*[A-Za-z]', '', 'g') END)",
        order "reported_timestamp, _storage_id",
        seen by VisibilitySource::Execution("execution_id"),
        ["_storage_id", "timestamp", "reported_timestamp", "type", "event_type", "logger", "level", "message",
         "operation", "node_instance_id", "node_id", "node_name", "source_id", "target_id", "manager_name",
         "agent_name", "execution_id", "execution_group_id", "deployment_id", "blueprint_id", "workflow_id",
         "severity"],
        large Some(&["execution_id", "execution_group_id"])
    );
    resource!(
        /// Stored tasks graphs.
        TASKS_GRAPHS, "Tasks graph", "api_tasks_graphs", search "name", order "id_uuid",
        seen by VisibilitySource::Execution("execution_id"),
        ["id", "name", "created_at", "execution_id"],
        large Some(&["id", "execution_id"])
    );
    resource!(
        /// Operations of stored graphs.
        OPERATIONS, "Operation", "api_operations", search "name", order "graph_id_uuid, position",
        seen by VisibilitySource::Execution("execution_id"),
        ["id", "name", "state", "type", "created_at", "graph_id", "execution_id"],
        large Some(&["id", "graph_id", "execution_id"])
    );
    resource!(
        /// Modifications of deployments.
        MODIFICATIONS, "DeploymentModification", "api_deployment_modifications", search "id", order "created_at",
        seen by VisibilitySource::Deployment("deployment_id"),
        ["id", "tenant_name", "created_at", "ended_at", "deployment_id", "status", "visibility"]
    );
    resource!(
        /// Updates of deployments, and previews of them.
        UPDATES, "DeploymentUpdate", "api_deployment_updates", search "id", order "created_at, id",
        seen by VisibilitySource::Deployment("deployment_id"),
        ["id", "tenant_name", "created_at", "visibility", "created_by", "deployment_id", "execution_id", "state",
         "old_blueprint_id", "new_blueprint_id"]
    );
    resource!(
        /// Dependencies between deployments.
        DEPENDENCIES, "InterDeploymentDependencies", "api_inter_deployment_dependencies", search "id",
        order "created_at, id", seen by VisibilitySource::Deployment("source_deployment_id"),
        ["id", "tenant_name", "created_at", "visibility", "created_by", "dependency_creator", "source_deployment_id",
         "target_deployment_id"]
    );
    resource!(
        /// Groups of deployments.
        DEPLOYMENT_GROUPS, "DeploymentGroup", "api_deployment_groups", search "id", order "created_at, id",
        seen by VisibilitySource::Itself,
        ["id", "tenant_name", "created_at", "visibility", "created_by", "description"]
    );
    resource!(
        /// Plugins.
        PLUGINS, "Plugin", "api_plugins", search "package_name", order "uploaded_at, id",
        seen by VisibilitySource::Itself,
        ["id", "tenant_name", "visibility", "created_by", "uploaded_at", "title", "package_name", "package_version",
         "archive_name", "package_source", "supported_platform", "distribution", "distribution_version",
         "distribution_release"]
    );
    resource!(
        /// Updates of the plugins of a blueprint's deployments.
        PLUGINS_UPDATES, "PluginsUpdate", "api_plugins_updates", search "id", order "created_at, id",
        seen by VisibilitySource::Blueprint("blueprint_id"),
        ["id", "tenant_name", "created_at", "visibility", "created_by", "blueprint_id", "state", "execution_id"]
    );
    resource!(
        /// Tenants.
        TENANTS, "Tenant", "api_tenants", search "name", order "created_at, name", seen by VisibilitySource::None,
        ["name", "created_at"]
    );
    resource!(
        /// Tenants with their members.
        TENANTS_WITH_DATA, "Tenant", "api_tenants_with_data", search "name", order "created_at, name",
        seen by VisibilitySource::None,
        ["name", "created_at"]
    );
    resource!(
        /// Users.
        USERS, "User", "api_users", search "username", order "created_at, username", seen by VisibilitySource::None,
        ["username", "role", "created_at", "active"]
    );
    resource!(
        /// Users with their tenants and groups.
        USERS_WITH_DATA, "User", "api_users_with_data", search "username", order "created_at, username",
        seen by VisibilitySource::None,
        ["username", "role", "created_at", "active"]
    );
    resource!(
        /// Groups of users.
        USER_GROUPS, "Group", "api_user_groups", search "name", order "created_at, name",
        seen by VisibilitySource::None,
        ["name", "role", "created_at"]
    );
    resource!(
        /// Groups of users with their members and tenants.
        USER_GROUPS_WITH_DATA, "Group", "api_user_groups_with_data", search "name", order "created_at, name",
        seen by VisibilitySource::None,
        ["name", "role", "created_at"]
    );
    resource!(
        /// The audit log.
        AUDIT_LOG, "AuditLog", "api_audit_log", search "ref_table", order "created_at, id",
        seen by VisibilitySource::None,
        ["id", "created_at", "creator_name", "execution_id", "operation", "ref_table"]
    );
    resource!(
        /// API tokens, without their secrets.
        TOKENS, "Token", "api_tokens", search "concat_ws(' ', id, username, object ->> 'description')",
        order "created_at", seen by VisibilitySource::None,
        ["id", "username", "created_at"]
    );

    resource!(
        /// Secrets, without their values.
        SECRETS, "Secret", "api_secrets", search "key", order "created_at, tenant_name, key",
        seen by VisibilitySource::Itself,
        ["key", "tenant_name", "created_at", "updated_at", "visibility", "created_by", "is_hidden_value",
         "provider_name"]
    );
    resource!(
        /// Secrets providers, without their confidential fields.
        SECRETS_PROVIDERS, "SecretsProvider", "api_secrets_providers", search "name",
        order "created_at, tenant_name, name", seen by VisibilitySource::Itself,
        ["name", "tenant_name", "created_at", "updated_at", "visibility", "created_by", "type"]
    );
    resource!(
        /// Sites, the locations of deployments.
        SITES, "Site", "api_sites", search "name", order "created_at, tenant_name, name",
        seen by VisibilitySource::Itself,
        ["name", "tenant_name", "created_at", "visibility", "created_by", "latitude", "longitude"]
    );
    resource!(
        /// Webhooks, without their URLs and secrets.
        WEBHOOKS, "Webhook", "api_webhooks", search "name", order "created_at, tenant_name, name",
        seen by VisibilitySource::Itself,
        ["name", "tenant_name", "created_at", "created_by"]
    );
    resource!(
        /// Snapshots of the manager.
        SNAPSHOTS, "Snapshot", "api_snapshots", search "id", order "created_at, id", seen by VisibilitySource::Itself,
        ["id", "tenant_name", "created_at", "visibility", "created_by", "status", "error"]
    );
    resource!(
        /// Filters of blueprints.
        BLUEPRINTS_FILTERS, "BlueprintsFilter", "api_blueprints_filters", search "id",
        order "created_at, tenant_name, id", seen by VisibilitySource::Itself,
        ["id", "tenant_name", "created_at", "updated_at", "visibility", "created_by"]
    );
    resource!(
        /// Filters of deployments.
        DEPLOYMENTS_FILTERS, "DeploymentsFilter", "api_deployments_filters", search "id",
        order "created_at, tenant_name, id", seen by VisibilitySource::Itself,
        ["id", "tenant_name", "created_at", "updated_at", "visibility", "created_by"]
    );

    /// If `has_data` is set, returns the form of this resource that has its related objects instead of their number.
    #[must_use]
    pub fn with_data(self, has_data: bool) -> Self {
        let forms = [
            Self::TENANTS_WITH_DATA,
            Self::USERS_WITH_DATA,
            Self::USER_GROUPS_WITH_DATA,
        ];
        forms
            .into_iter()
            .find(|form| has_data && form.name == self.name)
            .unwrap_or(self)
    }

    /// Returns the type name that the API uses.
    pub fn name(self) -> &'static str {
        self.name
    }

    pub(crate) fn view(self) -> &'static str {
        self.view
    }

    pub(crate) fn table(self) -> &'static str {
        self.view.trim_start_matches("api_")
    }

    /// Returns the column that identifies an object.
    pub(crate) fn key(self) -> &'static str {
        self.columns[0]
    }

    pub(crate) fn guard(self) -> VisibilitySource {
        self.guard
    }

    /// Returns the fields that clients may filter and sort by.
    pub fn fields(self) -> &'static [&'static str] {
        self.columns
    }

    /// Returns whether clients may filter and sort by this field.
    pub fn supports_field(self, field: &str) -> bool {
        self.columns.contains(&field)
    }

    /// Returns whether the view has a copy of `column` with type UUID and the suffix `_uuid`.
    pub(super) fn is_uuid(self, column: &str) -> bool {
        self.large.is_some_and(|uuids| uuids.contains(&column))
    }

    /// Returns whether a page's rows are selected through an index before their objects are built.
    pub(super) fn is_large(self) -> bool {
        self.large.is_some()
    }

    pub(super) fn search(self) -> &'static str {
        self.search
    }

    pub(super) fn order(self) -> &'static str {
        self.order
    }

    /// Returns the SQL expression for a field: a column, or a computed value that has no column.
    pub(super) fn attribute(self, field: &str) -> Result<&'static str, StoreError> {
        match field {
            "installation_status" if self == Self::DEPLOYMENTS => Ok(
                "(SELECT CASE WHEN bool_and(i.state = 'started') THEN 'active' ELSE 'inactive' END
                    FROM deployments t JOIN node_instances i ON i.deployment_row_id = t.row_id
                    WHERE t.ctid = api_deployments.place)",
            ),
            "deployment_status" if self == Self::DEPLOYMENTS => Ok("(object ->> 'deployment_status')"),
            "schedules" if self == Self::DEPLOYMENTS => Ok("(SELECT min(s.id) FROM deployments t
                    JOIN execution_schedules s ON s.deployment_row_id = t.row_id
                    WHERE t.ctid = api_deployments.place)"),
            _ => self.column(field),
        }
    }

    pub(super) fn column(self, field: &str) -> Result<&'static str, StoreError> {
        let found = self.columns.iter().find(|column| **column == field).copied();
        found.ok_or_else(|| {
            StoreError::BadQuery(format!(
                "Unknown field to filter by: {field}. Allowed values: {}",
                self.columns.join(", ")
            ))
        })
    }
}
