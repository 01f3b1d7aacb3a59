//! Checks continuously whether this node can replicate files. Raft does not notice if only the file port is blocked.

use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_filesync::FileSync;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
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
    let prober = Prober {
        files,
        consensus,
        publish,
        failures: 0,
    };
    let job = Job::new(TASK).every(PROBE_INTERVAL).retry_after(RETRY_INTERVAL).quiet();
    tasks.spawn_job(job, prober);
    is_blocked
}

struct Prober {
    files: FileSync,
    consensus: Consensus,
    publish: watch::Sender<bool>,
    failures: u32,
}

impl Work for Prober {
    async fn round(&mut self) -> RoundResult {
        let reaches_majority = self.files.reaches_majority().await;
        let has_failed = !reaches_majority && self.consensus.leadership().borrow().has_quorum;
        self.failures = if has_failed { self.failures.saturating_add(1) } else { 0 };
        self.publish.send_replace(self.failures >= MAX_FAILURES);
        if has_failed {
            return Err("failed to reach a majority on the file port".into());
        }
        Ok(Round::Done)
    }
}
