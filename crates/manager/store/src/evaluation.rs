//! What functions and operations read of a deployment: its fixed parts at once, its instances as they are needed.

use serde_json::Value;
use tokio_postgres::Row;

use crate::access::seen_row;
use crate::{Store, StoreError, StoredBlueprint};

/// Who reads or changes something: the tenant that he works in, and his user name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reader {
    /// The tenant.
    pub tenant: String,
    /// The user.
    pub user: String,
}

/// What does not change of a deployment while an execution runs, without its nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct DeploymentFacts {
    /// Internal.
    pub row_id: i64,
    /// The tenant that it belongs to.
    pub tenant: String,
    /// Its id.
    pub id: String,
    /// Its name for people.
    pub display_name: String,
    /// What it was made of.
    pub blueprint: StoredBlueprint,
    /// Who made it.
    pub owner: String,
    /// Whether functions are evaluated when they are read, and not when the deployment is made.
    pub runtime_only_evaluation: bool,
    /// Values by name.
    pub inputs: Value,
    /// As declared, by name.
    pub outputs: Value,
    /// As declared, by name.
    pub capabilities: Value,
    /// As the API shows them.
    pub labels: Value,
    /// As declared, by name.
    pub resource_tags: Value,
}

/// A node, without its operations.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeRow {
    /// The node template's name.
    pub id: String,
    /// Its type.
    pub type_name: String,
    /// Root first.
    pub type_hierarchy: Value,
    /// Values may hold functions.
    pub properties: Value,
    /// In the order of the text.
    pub relationships: Value,
    /// That it uses.
    pub plugins: Value,
    /// How many instances it has.
    pub number_of_instances: i32,
}

/// A node instance.
#[derive(Debug, Clone, PartialEq)]
pub struct InstanceRow {
    /// Its id.
    pub id: String,
    /// Its node.
    pub node_id: String,
    /// From 1 within its node.
    pub index: i32,
    /// Grows with every change.
    pub version: i32,
    /// The instance that hosts it.
    pub host_id: Option<String>,
    /// What operations have stored.
    pub runtime_properties: Value,
    /// What the manager has stored.
    pub system_properties: Value,
    /// To other instances.
    pub relationships: Value,
    /// From the innermost outwards.
    pub scaling_groups: Value,
}

const INSTANCE: &str =
    "SELECT i.id, i.node_id, i.index, i.version, i.host_id, i.runtime_properties, i.system_properties,
        i.relationships, i.scaling_groups FROM node_instances i";

impl Store {
    /// The fixed parts of a deployment of the tenant, or of a global one.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn deployment_facts_get(&self, tenant: &str, id: &str) -> Result<DeploymentFacts, StoreError> {
        self.facts(tenant, id, None).await
    }

    /// The fixed parts of a deployment that this user may see from his tenant.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], also for what he may not see.
    pub async fn deployment_facts_read(&self, reader: &Reader, id: &str) -> Result<DeploymentFacts, StoreError> {
        self.facts(&reader.tenant, id, Some(&reader.user)).await
    }

    async fn facts(&self, tenant: &str, id: &str, user: Option<&str>) -> Result<DeploymentFacts, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT d.row_id, d.tenant_name, d.id, d.display_name, b.id, u.username, d.inputs, d.outputs, d.capabilities, d.labels,
                b.tenant_name, coalesce(b.main_file_name, ''), d.resource_tags, d.runtime_only_evaluation
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id JOIN users u ON u.id = d.created_by
            WHERE d.id = $2 AND ({} OR $3::text IS NULL AND d.tenant_name = $1) ORDER BY d.tenant_name <> $1 LIMIT 1",
            seen_row("d", "$1", "$3")
        );
        let row = client.query_opt(&sql, &[&tenant, &id, &user]).await;
        let row = row
            .map_err(StoreError::reading)?
            .ok_or_else(|| StoreError::unknown("Deployment", id))?;
        Ok(DeploymentFacts {
            row_id: row.get(0),
            tenant: row.get(1),
            id: row.get(2),
            display_name: row.get(3),
            blueprint: StoredBlueprint {
                tenant: row.get(10),
                id: row.get(4),
                main_file_name: row.get(11),
            },
            runtime_only_evaluation: row.get(13),
            owner: row.get(5),
            inputs: row.get(6),
            outputs: row.get(7),
            capabilities: row.get(8),
            labels: row.get(9),
            resource_tags: row.get(12),
        })
    }

    /// The data types that the blueprint of a deployment defines, by name.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn deployment_data_types(&self, tenant: &str, id: &str) -> Result<Value, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT coalesce(b.plan -> 'data_types', '{}') FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id
            WHERE d.tenant_name = $1 AND d.id = $2";
        let row = client
            .query_opt(sql, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?;
        Ok(row.ok_or_else(|| StoreError::unknown("Deployment", id))?.get(0))
    }

    /// The nodes of a deployment.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn nodes_get(&self, deployment_row: i64) -> Result<Vec<NodeRow>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT id, type, type_hierarchy, properties, relationships, plugins, number_of_instances
            FROM nodes WHERE deployment_row_id = $1 ORDER BY position";
        let rows = client.query(sql, &[&deployment_row]).await;
        let node = |row: Row| NodeRow {
            id: row.get(0),
            type_name: row.get(1),
            type_hierarchy: row.get(2),
            properties: row.get(3),
            relationships: row.get(4),
            plugins: row.get(5),
            number_of_instances: row.get(6),
        };
        Ok(rows.map_err(StoreError::reading)?.into_iter().map(node).collect())
    }

    /// These instances of a deployment, and the instances that host them, in no order.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn instances_with_hosts(
        &self,
        deployment: &DeploymentFacts,
        ids: &[String],
    ) -> Result<Vec<InstanceRow>, StoreError> {
        // By their ids alone: PostgreSQL takes a new deployment for one of a single instance, and would go through all of them.
        // It is not shown how many ids there are, or it would plan anew for every operation.
        let sql = format!(
            "{INSTANCE} WHERE i.deployment_row_id + 0 = $1 AND i.id = ANY((SELECT $2::text[]) || ARRAY(
                SELECT host_id FROM node_instances WHERE deployment_row_id + 0 = $1 AND id = ANY((SELECT $2)::text[])))"
        );
        let client = self.client().await?;
        let rows = client.query(&sql, &[&deployment.row_id, &ids]).await;
        let rows = rows.map_err(StoreError::reading)?;
        Ok(rows.into_iter().map(instance).collect())
    }

    /// All instances of these nodes of a deployment, or of all its nodes, in the order of their indexes.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn instances_of_nodes(
        &self,
        deployment_row: i64,
        nodes: Option<&[String]>,
    ) -> Result<Vec<InstanceRow>, StoreError> {
        let sql = format!(
            "{INSTANCE} WHERE i.deployment_row_id = $1 AND ($2::text[] IS NULL OR i.node_id = ANY($2)) ORDER BY i.node_id, i.index"
        );
        let client = self.client().await?;
        let rows = client.query(&sql, &[&deployment_row, &nodes]).await;
        Ok(rows.map_err(StoreError::reading)?.into_iter().map(instance).collect())
    }
}

fn instance(row: Row) -> InstanceRow {
    InstanceRow {
        id: row.get(0),
        node_id: row.get(1),
        index: row.get(2),
        version: row.get(3),
        host_id: row.get(4),
        runtime_properties: row.get(5),
        system_properties: row.get(6),
        relationships: row.get(7),
        scaling_groups: row.get(8),
    }
}
