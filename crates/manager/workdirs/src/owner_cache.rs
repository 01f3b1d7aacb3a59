//! Remembers the deployments that this node's working copies belong to, so that a cleanup looks up only what changed.
//!
//! An outdated entry only keeps a directory for longer. A deployment counts as missing only after a new lookup.

use std::collections::HashSet;

use conclave_store::{FileOwner, Store, StoreError};
use uuid::Uuid;

/// Each pass checks this many entries again, in case a deployment has disappeared without a recent deletion record.
const RECHECKS_PER_PASS: usize = 50;

#[derive(Default)]
pub(crate) struct OwnerCache {
    lineage: Uuid,
    /// The deployments in the order of their last lookup.
    deployments: Vec<FileOwner>,
}

impl OwnerCache {
    /// Returns all blueprints, and those of the deployments with these row IDs that exist.
    pub(crate) async fn owners(
        &mut self,
        store: &Store,
        mut numbers: HashSet<i64>,
    ) -> Result<Vec<FileOwner>, StoreError> {
        let lineage = store.lineage();
        if std::mem::replace(&mut self.lineage, lineage) != lineage {
            self.deployments.clear();
        }
        self.deployments.drain(..RECHECKS_PER_PASS.min(self.deployments.len()));
        if !self.deployments.is_empty() {
            let deleted = store.directories_recently_deleted().await?;
            self.deployments
                .retain(|owner| !deleted.contains(&owner.row_id) && numbers.remove(&owner.row_id));
        }
        let found = store.working_copy_owners(&Vec::from_iter(numbers)).await?;
        let (deployments, mut owners): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|owner| owner.kind == "deployments");
        self.deployments.extend(deployments);
        owners.extend_from_slice(&self.deployments);
        Ok(owners)
    }
}
