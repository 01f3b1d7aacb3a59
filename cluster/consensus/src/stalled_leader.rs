//! Moves the leadership away from a leader whose disk hangs.
//!
//! Such a leader still sends heartbeats, so no election timer expires. It also still commits for a while, because the
//! followers alone are a majority. That shows that they are faster: the leader gives way once they have held an entry
//! for [`STALL_TIMEOUT`] that it has not written itself. If all disks are slow, commits are slow too, and the timeout
//! grows with them, so that the leadership stays where it is.

use std::time::Duration;

use conclave_runtime::{FailureTimeout, Shutdown, WaitTimer, progress};

use crate::{Consensus, Role};

const STALL_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// The leader's own write must also have taken this many times longer than the slowest recent commit.
const SLOWNESS_FACTOR: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Measures how long one log index takes to reach another.
#[derive(Debug, Default)]
struct Lag {
    awaited: Option<u64>,
    timer: WaitTimer,
}

impl Lag {
    fn update(&mut self, reached: Option<u64>, target: Option<u64>) {
        if self.awaited.take_if(|index| reached >= Some(*index)).is_some() {
            self.timer.set_waiting(false);
        }
        if self.awaited.is_none() && reached < target {
            self.awaited = target;
            self.timer.set_waiting(true);
        }
    }
}

pub(crate) async fn run(consensus: Consensus, shutdown: Shutdown) {
    let (mut write_lag, mut commit_lag) = <(Lag, Lag)>::default();
    while shutdown.sleep(CHECK_INTERVAL).await {
        progress::record_success();
        let status = consensus.raft_status();
        if status.role != Role::Leader {
            (write_lag, commit_lag) = Default::default();
            continue;
        }
        let written = status.members.get(&consensus.me()).and_then(|own| own.matched);
        write_lag.update(written, status.committed);
        commit_lag.update(status.committed, status.last_log_index);
        let timeout = STALL_TIMEOUT.get().max(commit_lag.timer.slowest() * SLOWNESS_FACTOR);
        if write_lag.timer.current() < timeout {
            continue;
        }
        let Some(successor) = consensus.best_successor() else {
            continue;
        };
        tracing::warn!(%successor, "this node is transferring the leadership, because it cannot write its Raft log");
        if let Some(Err(error)) = shutdown.run_until(consensus.transfer_leader(successor)).await {
            tracing::warn!(%error, "failed to confirm the transfer of the leadership");
        }
        write_lag = Lag::default();
    }
}
