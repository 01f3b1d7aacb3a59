//! The facts that decide which metrics a user may read.

use crate::connection::Transaction;
use crate::users::access::row_visible_condition;
use crate::{Store, StoreError, TenantUser};

/// A deployment that a series may belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeriesOwner {
    pub deployment: String,
    pub nodes: Vec<String>,
    /// Whether the reader can see the deployment.
    pub is_visible: bool,
    /// The current instances, if a private deployment has had this ID. The series of any other may be that one's.
    pub only_instances: Option<Vec<String>>,
}

/// Remembers the ID of a deployment that is about to be deleted, if it is private.
pub(crate) async fn keep_series_private(transaction: &Transaction<'_>, deployment_row: i64) -> Result<(), StoreError> {
    let sql = "INSERT INTO deleted_private_deployments
        SELECT tenant_name, id FROM deployments WHERE row_id = $1 AND visibility = 'private' ON CONFLICT DO NOTHING";
    transaction.write(sql, &[&deployment_row]).await.map(drop)
}

impl Store {
    /// Returns whether a user can see every private resource of a tenant.
    pub async fn sees_private_resources(&self, reader: &TenantUser) -> Result<bool, StoreError> {
        let sql = "SELECT $1::text = ANY(tenants_managed_by($2))";
        let client = self.client().await?;
        Ok(client.read_one(sql, &[&reader.tenant, &reader.user]).await?.get(0))
    }

    /// Returns the deployments of the reader's tenant that have one of these IDs, including the hidden ones.
    pub async fn series_owners(&self, reader: &TenantUser, ids: &[String]) -> Result<Vec<SeriesOwner>, StoreError> {
        let sql = format!(
            "SELECT d.id AS deployment, ARRAY(SELECT n.id FROM nodes n WHERE n.deployment_row_id = d.row_id) AS nodes,
                {} AS is_visible,
                (SELECT ARRAY(SELECT i.id FROM node_instances i WHERE i.deployment_row_id = d.row_id)
                    FROM deleted_private_deployments p WHERE p.tenant_name = $1 AND p.id = d.id) AS only_instances
            FROM deployments d WHERE d.tenant_name = $1 AND d.id = ANY($3)",
            row_visible_condition("d", "$1", "$2")
        );
        let client = self.client().await?;
        let rows = client.read(&sql, &[&reader.tenant, &reader.user, &ids]).await?;
        let owner = |row: &tokio_postgres::Row| {
            from_row! { row => SeriesOwner, deployment, nodes, is_visible, only_instances }
        };
        Ok(rows.iter().map(owner).collect())
    }
}
