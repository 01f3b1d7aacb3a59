//! Archives the last writes before the primary's node stops.

use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_status::details::WalArchiveDetails;
use tokio::sync::watch;

use crate::session::{commit_marker, connect, parse_lsn, query, segment_size};
use crate::state::StateStatus;
use crate::{ArchiveOptions, BackupError, CheckedTarget};

/// The maximum delay of a stop, which a slow or unreachable target causes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A handle with which a stopping node completes its archive.
#[derive(Clone)]
pub struct ShutdownFlush(pub(crate) Vec<TargetFlush>);

#[derive(Clone)]
pub(crate) struct TargetFlush {
    pub(crate) options: ArchiveOptions,
    pub(crate) target: CheckedTarget,
    pub(crate) wal: watch::Receiver<WalArchiveDetails>,
    pub(crate) state: watch::Receiver<StateStatus>,
    pub(crate) is_stopping: watch::Sender<bool>,
}

impl ShutdownFlush {
    /// Completes the current WAL segment, and waits until it is archived with the files. This does nothing on a
    /// standby's node, or in a cluster that does not own the target.
    ///
    /// # Errors
    /// Fails if a target is unusable or too slow, or if the server stops being the primary.
    pub async fn run(&self) -> Result<(), BackupError> {
        let results = futures::future::join_all(self.0.iter().map(TargetFlush::run)).await;
        results.into_iter().collect()
    }
}

impl TargetFlush {
    async fn run(&self) -> Result<(), BackupError> {
        let is_reverted = self.options.consensus.state().borrow().is_reverted();
        if self.options.database.serving_epoch().is_none() || is_reverted {
            return Ok(());
        }
        self.is_stopping.send_replace(true);
        match tokio::time::timeout(FLUSH_TIMEOUT, self.flush()).await {
            Ok(Err(error)) if error.awaits_claim() => Ok(()),
            Ok(result) => result,
            Err(_) => Err(BackupError::Timeout("waiting for the backup target")),
        }
    }

    async fn flush(&self) -> Result<(), BackupError> {
        let system_id = self.options.system_id();
        let Some(system_id) = system_id else { return Ok(()) };
        let repository = self.target.repository().await?;
        let is_copy = self.options.consensus.state().borrow().is_copy();
        repository
            .claim_unless_copy(&system_id, &(self.options.owner)(), is_copy)
            .await?;

        let Some(database) = self.options.database.managed() else {
            return self.flush_state().await;
        };
        let client = connect(database.local()).await?;
        // A restore can reach a time only if a commit follows it.
        commit_marker(&client).await?;
        let switching = client.query_one("SELECT pg_switch_wal()::text", &[]);
        let row = query("complete the WAL segment", switching).await?;
        let size = segment_size(&client).await?;
        let end = Lsn(parse_lsn(row.get(0))?.0.next_multiple_of(size.bytes()));
        while !self.is_archived(end) {
            if self.options.database.serving_epoch().is_none() {
                return Err(BackupError::other("this node is no longer the primary"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tracing::info!(until = %end, "archived the last writes before stopping");
        Ok(())
    }

    /// Waits for the next sample of the state, which a stopping leader archives at once.
    async fn flush_state(&self) -> Result<(), BackupError> {
        let now = conclave_runtime::clock::now();
        while self.state.borrow().complete_at < Some(now) {
            if self.options.database.serving_epoch().is_none() {
                return Err(BackupError::other("this node is no longer the leader"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tracing::info!(until = %now, "archived the last writes before stopping");
        Ok(())
    }

    fn is_archived(&self, end: Lsn) -> bool {
        self.wal.borrow().archived_until >= end && self.state.borrow().complete_until >= end
    }
}
