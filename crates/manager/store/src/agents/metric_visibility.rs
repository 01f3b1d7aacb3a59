//! The facts that decide which metrics a user may read.

use crate::users::access::row_visible_condition;
use crate::{Store, StoreError, TenantUser};

/// A deployment that a series may belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeriesOwner {
    pub deployment: String,
    pub nodes: Vec<String>,
    /// Whether the reader can see the deployment.
    pub is_visible: bool,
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
                {} AS is_visible
            FROM deployments d WHERE d.tenant_name = $1 AND d.id = ANY($3)",
            row_visible_condition("d", "$1", "$2")
        );
        let client = self.client().await?;
        let rows = client.read(&sql, &[&reader.tenant, &reader.user, &ids]).await?;
        let owner = |row: &tokio_postgres::Row| from_row! { row => SeriesOwner, deployment, nodes, is_visible };
        Ok(rows.iter().map(owner).collect())
    }
}
