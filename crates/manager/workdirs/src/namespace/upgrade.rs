//! Refuses snapshots during an upgrade from version 0.3 or earlier.

use conclave_store::StoreError;
use conclave_types::Feature;

use super::ResourceTree;

impl ResourceTree {
    /// Checks that no node of an earlier release can take a snapshot's job, or change directories outside the database.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] until the last such node is upgraded or removed.
    pub async fn require_upgraded_nodes(&self) -> Result<(), StoreError> {
        let cluster = self.storage.files.consensus().state();
        if cluster.borrow().supports(Feature::DirectoryTrees) {
            return Ok(());
        }
        // This node may be the last one, and may not have recorded its own upgrade yet.
        let announced = self.storage.run(|storage| storage.announce()).await;
        announced.map_err(|error| StoreError::Unavailable(error.to_string()))?;
        if self.storage.store.directories_are_mirrored().await? {
            return Err(StoreError::Conflict(
                "snapshots cannot be created or restored while some nodes run version 0.3 or earlier: upgrade or \
                 remove those nodes first"
                    .into(),
            ));
        }
        Ok(())
    }
}
