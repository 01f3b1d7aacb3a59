//! The statements with which a node finds the working copies that belong to nothing any more.

use std::collections::HashSet;

use crate::{FileOwner, Store, StoreError};

impl Store {
    /// Returns all blueprints, and those of the deployments with these row IDs that exist.
    pub async fn working_copy_owners(&self, deployments: &[i64]) -> Result<Vec<FileOwner>, StoreError> {
        let sql = "SELECT 'blueprints' AS kind, tenant_name AS tenant, id, row_id FROM blueprints
            UNION ALL SELECT 'deployments', tenant_name, id, row_id FROM deployments WHERE row_id = ANY($1)";
        let rows = self.client().await?.read(sql, &[&deployments]).await?;
        Ok(rows
            .iter()
            .map(|row| from_row! { row => FileOwner, kind, tenant, id, row_id })
            .collect())
    }

    /// Returns the row IDs of the deployments that were deleted during the last few epochs of the garbage collection.
    pub async fn directories_recently_deleted(&self) -> Result<HashSet<i64>, StoreError> {
        let sql = "SELECT deployment FROM directories.deletions
            WHERE epoch = ANY(ARRAY(SELECT generate_series(epoch - 3, epoch) FROM directories.state))";
        let rows = self.client().await?.read(sql, &[]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}
