//! Measures and releases the disk space of the file store. The node's space budget decides when to release it.

mod activity;
mod inventory;
mod report;
mod waiting;

use std::sync::{Arc, Weak};
use std::time::Duration;

use conclave_cluster_state::files::{FilePath, FilesCommand, PreviousVersion, Retention};
use conclave_cluster_state::{ClusterState, Command};
use tokio::time::Instant;

use crate::{FileSync, FileSyncError, PACKS_DIR, run_blocking};
pub(crate) use activity::Activity;
pub use activity::Transfer;
pub use inventory::{FileInventory, RetainedVersion};
pub use report::{DeploymentSpace, KeptData, SpaceAction, SpaceBudget, SpaceReport, TenantSpace};

/// The directory of snapshot archives.
const SNAPSHOTS_DIR: &str = "snapshots";
/// This many paths of the maximum length fit into a Raft entry.
const RELEASES_PER_COMMAND: usize = 200;
/// The age that is assumed for the transfers of a node that does not respond. Such a node keeps its own copy of the
/// chunks in any case.
const UNKNOWN_TRANSFER_AGE: Duration = Duration::from_secs(600);
/// The time that the proposal of a cancelled upload gets to commit, and a waiting commit to retry.
const SETTLE_TIME: Duration = Duration::from_millis(1100);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns whether the store keeps the contents of a previous version.
pub(crate) fn is_retained(path: &FilePath, past: &PreviousVersion) -> bool {
    let area = path.first_component();
    let keeps_history = area != PACKS_DIR.as_bytes() && area != SNAPSHOTS_DIR.as_bytes();
    keeps_history && past.retention != Retention::Released
}

impl FileSync {
    pub(crate) fn activity(&self) -> &Activity {
        self.sources.store.activity()
    }

    /// Makes `conclave files space` use a budget. Only the first call has an effect.
    pub fn serve_space_budget(&self, budget: Weak<dyn SpaceBudget>) {
        self.space_budget.get_or_init(|| budget);
    }

    /// Registers work that reads or writes contents. A release of space on any node waits for it.
    pub fn begin_transfer(&self) -> Transfer {
        self.activity().begin_transfer()
    }

    /// Keeps this node from releasing the files of a state early while the caller has that state, for up to 10 minutes.
    pub fn pin_files(&self, state: &Arc<ClusterState>) {
        self.activity().pin(state);
    }

    /// Tells the space budget about a write that was rejected for lack of space. Other errors are ignored.
    pub fn report_shortage(&self, error: &FileSyncError) {
        self.activity().report_shortage(error);
    }

    /// Returns the most free space that a rejected write has needed since the last call.
    pub fn take_needed_bytes(&self) -> u64 {
        self.activity().take_needed_bytes()
    }

    /// Gives up the contents of previous versions on all nodes.
    ///
    /// # Errors
    /// Fails if the change cannot be committed.
    pub async fn release_versions(&self, versions: &[&RetainedVersion]) -> Result<(), FileSyncError> {
        for batch in versions.chunks(RELEASES_PER_COMMAND) {
            let versions = batch.iter().map(|past| (past.path.clone(), past.until)).collect();
            let command = FilesCommand::ReleaseVersions { versions };
            self.consensus().propose(Command::Files(command)).await?;
        }
        Ok(())
    }

    /// Starts the retention period of the previous versions that have no date yet.
    ///
    /// # Errors
    /// Fails if the change cannot be committed.
    pub async fn date_versions(&self, unix_time: i64) -> Result<(), FileSyncError> {
        let command = FilesCommand::DateVersions { unix_time };
        self.consensus().propose(Command::Files(command)).await?;
        Ok(())
    }

    /// Waits for up to two minutes until the transfers that are now in progress on the responding nodes have ended.
    pub async fn wait_for_transfers(&self) {
        let called = Instant::now();
        while called.elapsed() < TRANSFER_TIMEOUT {
            tokio::time::sleep(SETTLE_TIME).await;
            let waited = called.elapsed();
            if self.sources.oldest_transfer(Duration::ZERO).await < waited {
                return;
            }
        }
    }

    /// Deletes this node's unreferenced chunks without the day of grace. The nodes report their uploads instead.
    ///
    /// # Errors
    /// Fails without a quorum, or if the chunks of a current file are unknown.
    pub async fn release_unused_chunks(&self) -> Result<(), FileSyncError> {
        let asked_at = Instant::now();
        let transfer_age = self.sources.oldest_transfer(UNKNOWN_TRANSFER_AGE).await;
        tokio::time::sleep(SETTLE_TIME).await;
        // An upload that had ended is in this state, and a later one restarts the grace period of its chunks.
        let state = self.consensus().linearizable().await?;
        if self.consensus().keeps_lost_entries() {
            return Ok(());
        }
        let sources = self.sources.clone();
        run_blocking(move || {
            let needed = inventory::needed_chunks(&sources, &state)?;
            let swept = sources.store.sweep(&needed, asked_at.elapsed() + transfer_age);
            swept.error.map_or(Ok(()), Err)
        })
        .await
    }

    /// Attributes this node's chunks to their uses. This function blocks, and needs a Tokio runtime.
    ///
    /// # Errors
    /// Fails if this node is stopping.
    pub fn inventory(&self) -> Result<FileInventory, FileSyncError> {
        let state = self.consensus().state().borrow().clone();
        let mut inventory = inventory::measure(&self.sources, &state)?;
        if self.consensus().keeps_lost_entries() {
            inventory.quarantined_bytes += std::mem::take(&mut inventory.unused_bytes);
        }
        Ok(inventory)
    }
}
