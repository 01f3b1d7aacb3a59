//! Waits for changes of this node's vote, role, leader and members.
//!
//! openraft's server metrics also have the time of the last heartbeat. A task that waited on them directly would start
//! its work again with every heartbeat, and none of its timeouts would ever expire.

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;

use crate::state_machine::Raft;
use crate::types::{Group, ServerMetrics};

#[derive(Debug)]
pub(crate) struct RaftStopped;

pub(crate) struct RoleChanges {
    metrics: ServerMetrics,
    seen: RaftServerMetrics<Group>,
}

fn read_without_heartbeat(metrics: &mut ServerMetrics) -> RaftServerMetrics<Group> {
    let mut current = metrics.borrow_and_update().clone();
    current.last_leader_contact = None;
    current
}

impl RoleChanges {
    pub(crate) fn new(raft: &Raft) -> Self {
        let mut metrics = raft.server_metrics();
        let seen = read_without_heartbeat(&mut metrics);
        Self { metrics, seen }
    }

    /// Returns the metrics as of the last change.
    pub(crate) fn current(&self) -> &RaftServerMetrics<Group> {
        &self.seen
    }

    /// Waits until the metrics differ from [`Self::current`]. A cancelled call loses no change.
    pub(crate) async fn changed(&mut self) -> Result<(), RaftStopped> {
        loop {
            self.metrics.changed().await.map_err(|_closed| RaftStopped)?;
            let current = read_without_heartbeat(&mut self.metrics);
            if current != self.seen {
                self.seen = current;
                return Ok(());
            }
        }
    }
}
