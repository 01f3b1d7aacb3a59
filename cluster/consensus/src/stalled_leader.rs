//! Moves the leadership away from a leader whose disk hangs.
//!
//! Such a leader still sends heartbeats, so no election timer expires. It also still commits for a while, because the
//! followers alone are a majority. That shows that they are faster: the leader gives way once they have held an entry
//! for [`STALL_TIMEOUT`] that it has not written itself. If all disks are slow, commits are slow too, and the timeout
//! grows with them, so that the leadership stays where it is.

use std::time::Duration;

use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks, WaitTimer};

use crate::member::MAX_TASK_AGE;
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

pub(crate) fn start(consensus: Consensus, tasks: &Tasks) {
    // `Consensus::leader_condition` would exclude a leader whose disk hangs before it has applied an entry of its term.
    let observed = consensus.clone();
    let has_leader_role = Condition::poll(CHECK_INTERVAL, move || observed.raft_status().role == Role::Leader);
    let job = Job::new("raft log check")
        .every(CHECK_INTERVAL)
        .max_age(MAX_TASK_AGE)
        .only_while(has_leader_role);
    let check = StallCheck {
        consensus,
        write_lag: Lag::default(),
        commit_lag: Lag::default(),
        last_written: None,
    };
    tasks.spawn_job(job, check);
}

struct StallCheck {
    consensus: Consensus,
    write_lag: Lag,
    commit_lag: Lag,
    /// The last index that this node had written in the previous round.
    last_written: Option<u64>,
}

impl Work for StallCheck {
    async fn round(&mut self) -> RoundResult {
        let status = self.consensus.raft_status();
        let written = status.members.get(&self.consensus.me()).and_then(|own| own.matched);
        let is_stuck = written < status.committed && written == self.last_written;
        self.last_written = written;
        self.write_lag.update(written, status.committed);
        self.commit_lag.update(status.committed, status.last_log_index);
        let timeout = STALL_TIMEOUT
            .get()
            .max(self.commit_lag.timer.slowest() * SLOWNESS_FACTOR);
        if self.write_lag.timer.current() < timeout {
            // A failed transfer counts as a failure until the disk makes progress.
            return Ok(if is_stuck { Round::NotDue } else { Round::Done });
        }
        let Some(successor) = self.consensus.best_successor() else {
            return Err("this node cannot write its Raft log, and no other node can take the leadership".into());
        };
        tracing::warn!(%successor, "this node is transferring the leadership, because it cannot write its Raft log");
        self.write_lag = Lag::default();
        let transferred = self.consensus.transfer_leader(successor).await;
        transferred.map_err(|error| format!("failed to confirm the transfer of the leadership: {error}"))?;
        Ok(Round::Done)
    }

    fn suspend(&mut self) {
        self.write_lag = Lag::default();
        self.commit_lag = Lag::default();
    }
}
