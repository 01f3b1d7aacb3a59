//! The deployment data that intrinsic functions and operations read. The fixed parts are loaded up front, and instances
//! on demand.

use std::collections::{BTreeSet, HashMap};

use conclave_model::{DeploymentId, TenantName, Username};
use serde_json::Value;
use tokio_postgres::Row;

use crate::users::access::row_visible_condition;
use crate::{Store, StoreError, StoredBlueprint};

/// The user who reads or changes a resource, and the tenant in which the user is working.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantUser {
    pub tenant: TenantName,
    /// User name.
    pub user: Username,
}

/// The parts of a deployment that do not change while an execution runs, excluding its nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct DeploymentInfo {
    /// Internal row ID.
    pub row_id: i64,
    pub tenant: TenantName,
    pub id: DeploymentId,
    pub display_name: String,
    /// The blueprint from which the deployment was created.
    pub blueprint: StoredBlueprint,
    /// Name of the user who created the deployment.
    pub owner: Username,
    /// Whether intrinsic functions are evaluated when they are read, instead of when the deployment is created.
    pub runtime_only_evaluation: bool,
    /// Input values by name.
    pub inputs: Value,
    /// Output declarations by name.
    pub outputs: Value,
    /// Capability declarations by name.
    pub capabilities: Value,
    /// Labels in API format.
    pub labels: Value,
    /// Resource tag declarations by name.
    pub resource_tags: Value,
}

/// A node, without its operations.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeRow {
    /// The node template's name.
    pub id: String,
    pub type_name: String,
    /// The node's type and its ancestors, root first.
    pub type_hierarchy: Value,
    /// Properties, whose values may contain intrinsic functions.
    pub properties: Value,
    /// Relationships in blueprint order.
    pub relationships: Value,
    /// Plugins that the node uses.
    pub plugins: Value,
    pub number_of_instances: i32,
}

/// A node instance.
#[derive(Debug, Clone, PartialEq)]
pub struct InstanceRow {
    pub id: String,
    pub node_id: String,
    pub state: String,
    /// Index among the node's instances, starting at 1.
    pub index: i32,
    /// Version number, which increases with every change.
    pub version: i32,
    /// ID of the instance that hosts this instance.
    pub host_id: Option<String>,
    /// Properties that operations have stored.
    pub runtime_properties: Value,
    /// Properties that the manager has stored.
    pub system_properties: Value,
    /// Relationships to other instances.
    pub relationships: Value,
    /// Scaling groups, innermost first.
    pub scaling_groups: Value,
}

const SELECT_INSTANCES: &str =
    "SELECT i.id, i.node_id, i.index, i.version, i.host_id, i.runtime_properties, i.system_properties,
        i.relationships, i.scaling_groups, i.state FROM node_instances i";

impl Store {
    /// Returns the fixed parts of a deployment that belongs to the tenant or is global.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist.
    pub async fn deployment_info_get(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<DeploymentInfo, StoreError> {
        self.query_deployment_info(tenant, id, None).await
    }

    /// Returns the fixed parts of a deployment that is visible to the user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist or is not visible.
    pub async fn deployment_info_get_visible(
        &self,
        reader: &TenantUser,
        id: &DeploymentId,
    ) -> Result<DeploymentInfo, StoreError> {
        self.query_deployment_info(&reader.tenant, id, Some(&reader.user)).await
    }

    async fn query_deployment_info(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
        user: Option<&Username>,
    ) -> Result<DeploymentInfo, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT d.row_id, d.tenant_name AS tenant, d.id, d.display_name, u.username AS owner, d.inputs, d.outputs,
                d.capabilities, d.labels, b.id AS blueprint, b.tenant_name AS blueprint_tenant,
                coalesce(b.main_file_name, '') AS main_file_name, d.resource_tags, d.runtime_only_evaluation
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = d.created_by
            WHERE d.id = $2 AND ({} OR $3::text IS NULL AND d.tenant_name = $1) ORDER BY d.tenant_name <> $1 LIMIT 1",
            row_visible_condition("d", "$1", "$3")
        );
        let row = client.read_opt(&sql, &[&tenant, &id, &user]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("Deployment", id))?;
        let blueprint = from_row! { row => StoredBlueprint,
            main_file_name, tenant: row.get("blueprint_tenant"), id: row.get("blueprint")
        };
        Ok(from_row! { row => DeploymentInfo,
            row_id, tenant, id, display_name, runtime_only_evaluation, owner, inputs, outputs, capabilities, labels,
            resource_tags, blueprint: blueprint
        })
    }

    /// Returns the data types that a deployment's blueprint defines, by name.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist.
    pub async fn deployment_data_types(&self, tenant: &TenantName, id: &DeploymentId) -> Result<Value, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT coalesce(b.plan -> 'data_types', '{}')
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id
            WHERE d.tenant_name = $1 AND d.id = $2";
        let row = client.read_opt(sql, &[&tenant, &id]).await?;
        Ok(row.ok_or_else(|| StoreError::not_found("Deployment", id))?.get(0))
    }

    /// Returns the nodes of a deployment.
    pub async fn nodes_get(&self, deployment_row: i64) -> Result<Vec<NodeRow>, StoreError> {
        let client = self.client().await?;
        let sql =
            "SELECT id, type AS type_name, type_hierarchy, properties, relationships, plugins, number_of_instances
            FROM nodes WHERE deployment_row_id = $1 ORDER BY position";
        let rows = client.read(sql, &[&deployment_row]).await?;
        let node = |row: Row| {
            from_row! { row => NodeRow,
                id, type_name, type_hierarchy, properties, relationships, plugins, number_of_instances
            }
        };
        Ok(rows.into_iter().map(node).collect())
    }

    /// Returns the given instances of a deployment and their host instances, in no particular order.
    pub async fn instances_with_hosts(
        &self,
        deployment: &DeploymentInfo,
        ids: &[String],
    ) -> Result<Vec<InstanceRow>, StoreError> {
        let deployment = deployment.row_id;
        let store = self.clone();
        let statement = move |requests| store.clone().read_instances(deployment, requests);
        self.instance_reads.run(deployment, ids.to_vec(), statement).await
    }

    /// Returns the instances and their hosts for each list of IDs.
    async fn read_instances(
        self,
        deployment: i64,
        requests: Vec<Vec<String>>,
    ) -> Result<Vec<Vec<InstanceRow>>, StoreError> {
        // `+ 0` forces a lookup by instance ID. PostgreSQL estimates that a new deployment has one instance, and would
        // otherwise scan all of its instances. The subqueries hide the number of IDs from the planner, which would
        // otherwise re-plan for every operation.
        let sql = format!(
            "{SELECT_INSTANCES} WHERE i.deployment_row_id + 0 = $1 AND i.id = ANY((SELECT $2::text[]) || ARRAY(
                SELECT host_id FROM node_instances WHERE deployment_row_id + 0 = $1 AND id = ANY((SELECT $2)::text[])))"
        );
        let client = self.client().await?;
        let rows = client.read(&sql, &[&deployment, &requests.concat()]).await?;
        let rows_by_id = rows.iter().map(|row| (row.get("id"), row)).collect();
        Ok(requests.iter().map(|ids| select_with_hosts(&rows_by_id, ids)).collect())
    }

    /// Returns all instances of the given nodes, or of all nodes of the deployment, sorted by node and index.
    pub async fn instances_of_nodes(
        &self,
        deployment_row: i64,
        nodes: Option<&[String]>,
    ) -> Result<Vec<InstanceRow>, StoreError> {
        let by_node = nodes.map_or("$2::text[] IS NULL", |_| "i.node_id = ANY($2)");
        let sql =
            format!("{SELECT_INSTANCES} WHERE i.deployment_row_id = $1 AND {by_node} ORDER BY i.node_id, i.index");
        let client = self.client().await?;
        let rows = client.read(&sql, &[&deployment_row, &nodes]).await?;
        Ok(rows.iter().map(instance_from_row).collect())
    }
}

/// Returns the instances that exist among `ids`, and their hosts.
fn select_with_hosts(rows_by_id: &HashMap<&str, &Row>, ids: &[String]) -> Vec<InstanceRow> {
    let find = |id: &str| rows_by_id.get(id).copied();
    let requested = ids.iter().map(String::as_str);
    let hosts = requested
        .clone()
        .filter_map(|id| find(id)?.get::<_, Option<&str>>("host_id"));
    let selected: BTreeSet<&str> = requested.chain(hosts).collect();
    selected.into_iter().filter_map(find).map(instance_from_row).collect()
}

fn instance_from_row(row: &Row) -> InstanceRow {
    from_row! { row => InstanceRow,
        id, node_id, index, version, host_id, runtime_properties, system_properties, relationships, scaling_groups,
        state
    }
}
