//! Checks continuously whether this node can replicate files. Raft does not notice if only the file port is blocked.

use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_filesync::FileSync;
use conclave_runtime::{Tasks, progress};
use tokio::sync::watch;

/// The name of the periodic task.
pub(crate) const TASK: &str = "file port probe";
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Interval after a failed probe, so that a peer that has just started does not count as blocked for long.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive failed probes after which the port counts as blocked.
const MAX_FAILURES: u32 = 3;

/// Returns a flag that is set while this node has a quorum, but reaches no majority on the file port.
pub(crate) fn watch(files: FileSync, consensus: Consensus, tasks: &Tasks) -> watch::Receiver<bool> {
    let (publish, is_blocked) = watch::channel(false);
    let shutdown = tasks.shutdown();
    tasks.spawn_periodic(TASK, progress::MAX_AGE, async move {
        let mut failures = 0_u32;
        while let Some(reaches_majority) = shutdown.run_until(files.reaches_majority()).await {
            let has_failed = !reaches_majority && consensus.leadership().borrow().has_quorum;
            if !has_failed {
                progress::record_success();
            }
            failures = if has_failed { failures.saturating_add(1) } else { 0 };
            publish.send_replace(failures >= MAX_FAILURES);
            if !shutdown
                .sleep(if has_failed { RETRY_INTERVAL } else { PROBE_INTERVAL })
                .await
            {
                return;
            }
        }
    });
    is_blocked
}
