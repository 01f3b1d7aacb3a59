//! Raft log compaction: decides when to write a snapshot and how many entries to retain behind it.
//!
//! The cost of a snapshot is proportional to the size of the state, so a snapshot is due when the Raft log has grown by
//! that size. This bounds the work per entry, the memory usage (the log is cached in memory), the disk usage and the
//! replay time at startup.

use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;

use crate::log_store::{LogSize, LogStore};
use crate::snapshot::SnapshotStore;
use crate::state_machine::Raft;
use crate::types::Group;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A round can wait for a disk that is busy writing a snapshot.
const MAX_COMPACTION_AGE: Duration = Duration::from_secs(600);
/// Number of entries retained behind a snapshot, so that a member that was briefly down can catch up without a
/// snapshot.
pub(crate) const RETAINED_ENTRIES: u64 = 10_000;

/// Thresholds for snapshots and log retention.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompactionPolicy {
    /// Maximum number of entries retained behind a snapshot.
    pub(crate) retained_entries: u64,
    /// Maximum total size of the retained entries.
    pub(crate) retained_bytes: u64,
    /// Minimum log growth between snapshots, even for a small state.
    pub(crate) growth_bytes_min: u64,
    /// Maximum log growth between snapshots, even for a large state.
    pub(crate) growth_bytes_max: u64,
    /// Maximum log growth in entries. Small entries cost more to replay than their size suggests.
    pub(crate) growth_entries: u64,
}

impl Default for CompactionPolicy {
    fn default() -> Self {
        Self {
            retained_entries: RETAINED_ENTRIES,
            retained_bytes: 4 << 20,
            growth_bytes_min: 8 << 20,
            growth_bytes_max: 64 << 20,
            growth_entries: 100_000,
        }
    }
}

impl CompactionPolicy {
    /// Returns whether a snapshot is due.
    fn is_due(&self, log: LogSize, snapshot_bytes: u64) -> bool {
        let growth = snapshot_bytes.clamp(self.growth_bytes_min, self.growth_bytes_max);
        log.bytes > self.retained_bytes + growth || log.entries > self.retained_entries + self.growth_entries
    }
}

/// The reason why a compaction step failed.
#[derive(Debug, thiserror::Error)]
enum CompactionError {
    /// The committed index cannot be written to the Raft log.
    #[error(transparent)]
    Log(#[from] std::io::Error),
    #[error(transparent)]
    RaftStopped(Box<Fatal<Group>>),
}

impl From<Fatal<Group>> for CompactionError {
    fn from(error: Fatal<Group>) -> Self {
        Self::RaftStopped(Box::new(error))
    }
}

/// Starts the job. It only requests snapshots and purges. If one of them fails, Raft stops and the manager restarts.
pub(crate) fn start(policy: CompactionPolicy, raft: Raft, log: LogStore, snapshots: SnapshotStore, tasks: &Tasks) {
    let job = Job::new("raft compaction")
        .first_delay(CHECK_INTERVAL)
        .every(CHECK_INTERVAL)
        .max_age(MAX_COMPACTION_AGE)
        .handles_shutdown();
    let work = job::from_fn((raft, log, snapshots), move |(raft, log, snapshots)| async move {
        step(policy, &raft, &log, &snapshots).await
    });
    tasks.spawn_job(job, work);
}

async fn step(
    policy: CompactionPolicy,
    raft: &Raft,
    log: &LogStore,
    snapshots: &SnapshotStore,
) -> Result<(), CompactionError> {
    log.persist_committed().await?;
    let snapshot_bytes = snapshots.current().map_or(0, |snapshot| snapshot.snapshot.bytes());
    if !policy.is_due(log.size(), snapshot_bytes) {
        return Ok(());
    }
    let (snapshot, applied, purged) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.snapshot, metrics.last_applied, metrics.purged)
    };
    // The log is first purged as far as the existing snapshot allows, which may make a new snapshot unnecessary.
    let point = log
        .purge_point(policy.retained_entries, policy.retained_bytes)
        .min(snapshot.map(|snapshot| snapshot.index));
    if let Some(point) = point
        && purged.is_none_or(|purged| purged.index < point)
    {
        raft.trigger().purge_log(point).await?;
        return Ok(());
    }
    if applied <= snapshot {
        return Ok(());
    }
    raft.trigger().snapshot().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(entries: u64, mib: u64) -> LogSize {
        LogSize {
            entries,
            bytes: mib << 20,
        }
    }

    #[test]
    fn snapshot_threshold_scales_with_state_size() {
        let policy = CompactionPolicy::default();
        assert!(!policy.is_due(log(20_000, 11), 0));
        assert!(policy.is_due(log(20_000, 13), 0));
        assert!(policy.is_due(log(110_001, 1), 0));
        assert!(!policy.is_due(log(20_000, 40), 40 << 20));
        assert!(policy.is_due(log(20_000, 45), 40 << 20));
        assert!(policy.is_due(log(20_000, 69), 4 << 30));
    }
}
