//! The objects of a Cloudify snapshot. Each type is decoded from either format, and serialized as the row that
//! `store/src/snapshots/record_import.sql` inserts. A value that decodes fits its column.
//!
//! A reference consists of a name and a field that ends in `_tenant`. A dump's foreign keys establish that tenant, and
//! the importer fills it in for the JSON format.

use std::collections::BTreeMap;

use conclave_blueprint::plan::Plugin;
use jiff::Timestamp;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use uuid::Uuid;

use super::Object;

/// The start of the year 1, in seconds. PostgreSQL writes earlier years differently.
const EARLIEST_SECOND: i64 = -62_135_596_800;

/// A point in time. A dump omits the time zone, which is UTC.
#[derive(Clone, Copy)]
pub(super) struct Time(Timestamp);

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        match format!("{text}Z").parse::<Timestamp>().or_else(|_| text.parse()) {
            Ok(time) if time.as_second() >= EARLIEST_SECOND => Ok(Self(time)),
            _ => Err(D::Error::custom(format!("{text:?} is not a valid time"))),
        }
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{:.3}", self.0))
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ImportedVisibility {
    Private,
    #[default]
    Tenant,
    Global,
}

/// A user's tenants in the JSON format.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ImportedTenantRoles {
    /// The role by tenant.
    pub(super) direct: BTreeMap<String, String>,
    /// The user's groups by tenant and role.
    pub(super) groups: BTreeMap<String, BTreeMap<String, Vec<String>>>,
}

#[derive(Deserialize)]
pub(super) struct ImportedPermission {
    pub(super) role: String,
    pub(super) permission: String,
}

#[derive(Deserialize)]
pub(super) struct ImportedExecutionMembership {
    pub(super) group: Uuid,
    pub(super) execution_id: Uuid,
}

/// The fields that all resources of a tenant have.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ImportedOwnership {
    pub(super) tenant_name: String,
    pub(super) created_by: Option<String>,
    pub(super) created_at: Option<Time>,
    #[serde(default)]
    pub(super) visibility: ImportedVisibility,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedTenant {
    pub(super) name: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedUser {
    pub(super) username: String,
    pub(super) password_hash: Option<String>,
    pub(super) active: Option<bool>,
    pub(super) created_at: Option<Time>,
    pub(super) first_login_at: Option<Time>,
    pub(super) last_login_at: Option<Time>,
    pub(super) show_getting_started: Option<bool>,
    #[serde(default, skip_serializing)]
    pub(super) failed_logins_counter: i64,
    #[serde(default, skip_serializing)]
    pub(super) is_first_admin: bool,
    #[serde(default, skip_serializing)]
    pub(super) email: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) first_name: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) last_name: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) role: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) tenant_roles: ImportedTenantRoles,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedUserGroup {
    pub(super) name: String,
    pub(super) ldap_dn: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) role: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) tenants: BTreeMap<String, String>,
}

/// The role of a user or group, in the system or in a tenant. A dump has the role's ID in place of its name.
#[derive(Serialize, Deserialize)]
pub(super) struct ImportedGrant {
    pub(super) holder: String,
    pub(super) tenant_name: String,
    pub(super) role: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedUserMembership {
    pub(super) username: String,
    pub(super) group: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedSite {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) name: String,
    pub(super) latitude: Option<f64>,
    pub(super) longitude: Option<f64>,
    #[serde(default, skip_serializing)]
    pub(super) location: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedPlugin {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: Uuid,
    pub(super) title: Option<String>,
    pub(super) uploaded_at: Option<Time>,
    #[serde(default)]
    pub(super) package_name: String,
    #[serde(default)]
    pub(super) package_version: String,
    #[serde(default)]
    pub(super) archive_name: String,
    pub(super) package_source: Option<String>,
    pub(super) supported_platform: Option<String>,
    #[serde(default)]
    pub(super) supported_py_versions: Vec<String>,
    pub(super) distribution: Option<String>,
    pub(super) distribution_version: Option<String>,
    pub(super) distribution_release: Option<String>,
    #[serde(default)]
    pub(super) wheels: Vec<String>,
    #[serde(default)]
    pub(super) excluded_wheels: Vec<String>,
    #[serde(default)]
    pub(super) yaml_files: Vec<String>,
    pub(super) labels: Option<Value>,
    pub(super) blueprint_labels: Option<Value>,
    pub(super) resource_tags: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedProvider {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) type_name: String,
    pub(super) updated_at: Option<Time>,
    pub(super) connection_parameters: Option<Value>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ImportedSecret {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) key: String,
    pub(super) value: Option<Value>,
    #[serde(default)]
    pub(super) is_hidden_value: bool,
    pub(super) updated_at: Option<Time>,
    pub(super) schema: Option<Value>,
    pub(super) provider: Option<String>,
    pub(super) provider_tenant: Option<String>,
    pub(super) provider_options: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedFilter {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: String,
    #[serde(default)]
    pub(super) value: Vec<Object>,
    pub(super) updated_at: Option<Time>,
}

/// A label. In a dump, `tenant_name` and `of` name the labeled resource.
#[derive(Serialize, Deserialize)]
pub(super) struct ImportedLabel {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) created_at: Option<Time>,
    pub(super) created_by: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) tenant_name: String,
    #[serde(default, skip_serializing)]
    pub(super) of: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedBlueprint {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: String,
    pub(super) updated_at: Option<Time>,
    pub(super) main_file_name: Option<String>,
    pub(super) description: Option<String>,
    pub(super) plan: Option<Value>,
    pub(super) state: Option<String>,
    pub(super) error: Option<String>,
    pub(super) error_traceback: Option<String>,
    pub(super) upload_execution_id: Option<Uuid>,
    #[serde(default)]
    pub(super) labels: Vec<ImportedLabel>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedDeployment {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: String,
    pub(super) display_name: Option<String>,
    pub(super) blueprint_id: String,
    pub(super) blueprint_tenant: Option<String>,
    pub(super) site_name: Option<String>,
    pub(super) site_tenant: Option<String>,
    pub(super) updated_at: Option<Time>,
    pub(super) description: Option<String>,
    #[serde(default)]
    pub(super) inputs: Object,
    #[serde(default)]
    pub(super) outputs: Object,
    #[serde(default)]
    pub(super) capabilities: Object,
    #[serde(default, deserialize_with = "workflows_by_name")]
    pub(super) workflows: Object,
    #[serde(default)]
    pub(super) groups: Object,
    #[serde(default)]
    pub(super) scaling_groups: Object,
    #[serde(default)]
    pub(super) policy_types: Object,
    #[serde(default)]
    pub(super) policy_triggers: Object,
    #[serde(default)]
    pub(super) resource_tags: Object,
    #[serde(default)]
    pub(super) runtime_only_evaluation: bool,
    #[serde(default)]
    pub(super) labels: Vec<ImportedLabel>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedNode {
    pub(super) tenant_name: String,
    pub(super) deployment_id: String,
    pub(super) deployment_tenant: Option<String>,
    pub(super) id: String,
    #[serde(default)]
    pub(super) position: i32,
    #[serde(rename = "type")]
    pub(super) type_name: String,
    pub(super) type_hierarchy: Vec<String>,
    pub(super) host_id: Option<String>,
    #[serde(default)]
    pub(super) properties: Object,
    #[serde(default)]
    pub(super) operations: Object,
    #[serde(default)]
    pub(super) relationships: Vec<Object>,
    #[serde(default)]
    pub(super) plugins: Vec<Plugin>,
    #[serde(default)]
    pub(super) plugins_to_install: Vec<Plugin>,
    pub(super) number_of_instances: i32,
    pub(super) planned_number_of_instances: i32,
    pub(super) deploy_number_of_instances: i32,
    pub(super) min_number_of_instances: i32,
    pub(super) max_number_of_instances: i32,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedInstance {
    pub(super) tenant_name: String,
    pub(super) deployment_id: String,
    pub(super) deployment_tenant: Option<String>,
    pub(super) id: String,
    pub(super) node_id: String,
    pub(super) index: Option<i32>,
    pub(super) host_id: Option<String>,
    pub(super) state: Option<String>,
    pub(super) version: Option<i32>,
    #[serde(default)]
    pub(super) runtime_properties: Object,
    #[serde(default)]
    pub(super) system_properties: Object,
    #[serde(default)]
    pub(super) relationships: Vec<Object>,
    #[serde(default)]
    pub(super) scaling_groups: Vec<Object>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedDependency {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: Option<Uuid>,
    pub(super) dependency_creator: String,
    pub(super) source_deployment_id: Option<String>,
    pub(super) source_deployment_tenant: Option<String>,
    pub(super) target_deployment_id: Option<String>,
    pub(super) target_deployment_func: Option<Value>,
    pub(super) external_source: Option<Value>,
    pub(super) external_target: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedDeploymentGroup {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: String,
    pub(super) description: Option<String>,
    pub(super) default_blueprint_id: Option<String>,
    pub(super) default_blueprint_tenant: Option<String>,
    #[serde(default)]
    pub(super) default_inputs: Object,
    #[serde(default)]
    pub(super) creation_counter: i32,
    #[serde(default)]
    pub(super) labels: Vec<ImportedLabel>,
    #[serde(default, skip_serializing)]
    pub(super) deployment_ids: Vec<String>,
}

/// A member of a deployment group. `tenant_name` is the tenant of the group.
#[derive(Serialize, Deserialize)]
pub(super) struct ImportedDeploymentMembership {
    pub(super) tenant_name: String,
    pub(super) group: String,
    pub(super) deployment_id: String,
    pub(super) deployment_tenant: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedSchedule {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: String,
    pub(super) deployment_id: String,
    pub(super) deployment_tenant: Option<String>,
    pub(super) workflow_id: String,
    #[serde(default)]
    pub(super) parameters: Object,
    #[serde(default)]
    pub(super) execution_arguments: Object,
    pub(super) since: Option<Time>,
    pub(super) until: Option<Time>,
    pub(super) rule: Object,
    #[serde(default)]
    pub(super) slip: i32,
    #[serde(default)]
    pub(super) stop_on_fail: bool,
    pub(super) enabled: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedExecutionGroup {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: Uuid,
    pub(super) workflow_id: String,
    pub(super) concurrency: i32,
    pub(super) deployment_group_id: Option<String>,
    pub(super) deployment_group_tenant: Option<String>,
    #[serde(default, skip_serializing)]
    pub(super) execution_ids: Vec<Uuid>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ImportedExecution {
    #[serde(flatten)]
    pub(super) owner: ImportedOwnership,
    pub(super) id: Uuid,
    pub(super) deployment_id: Option<String>,
    pub(super) deployment_tenant: Option<String>,
    pub(super) blueprint_id: Option<String>,
    pub(super) execution_group_id: Option<Uuid>,
    pub(super) workflow_id: String,
    #[serde(default)]
    pub(super) parameters: Object,
    #[serde(default)]
    pub(super) status: String,
    pub(super) error: Option<String>,
    pub(super) started_at: Option<Time>,
    pub(super) ended_at: Option<Time>,
    pub(super) scheduled_for: Option<Time>,
    #[serde(default)]
    pub(super) is_dry_run: bool,
    #[serde(default)]
    pub(super) allow_custom_parameters: bool,
    #[serde(default)]
    pub(super) total_operations: i32,
    #[serde(default)]
    pub(super) finished_operations: i32,
}

/// An event or a log line. Those of execution groups have no execution.
#[derive(Serialize, Deserialize)]
pub(super) struct ImportedEvent {
    pub(super) execution_id: Option<Uuid>,
    #[serde(rename = "type")]
    pub(super) type_name: String,
    pub(super) timestamp: Time,
    pub(super) reported_timestamp: Option<Time>,
    pub(super) event_type: Option<String>,
    pub(super) logger: Option<String>,
    pub(super) level: Option<String>,
    #[serde(default)]
    pub(super) message: String,
    pub(super) message_code: Option<String>,
    pub(super) operation: Option<String>,
    pub(super) node_instance_id: Option<String>,
    pub(super) source_id: Option<String>,
    pub(super) target_id: Option<String>,
    pub(super) error_causes: Option<Value>,
    pub(super) manager_name: Option<String>,
    pub(super) agent_name: Option<String>,
}

/// Reads a deployment's workflows, which are a mapping in a dump and a list in the JSON format.
fn workflows_by_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Object, D::Error> {
    let listed = match Value::deserialize(deserializer)? {
        Value::Object(workflows) => return Ok(workflows),
        other => Vec::<Object>::deserialize(other).map_err(D::Error::custom)?,
    };
    let mut workflows = Object::new();
    for mut workflow in listed {
        let Some(Value::String(name)) = workflow.shift_remove("name") else {
            return Err(D::Error::missing_field("name"));
        };
        workflows.insert(name, workflow.into());
    }
    Ok(workflows)
}
