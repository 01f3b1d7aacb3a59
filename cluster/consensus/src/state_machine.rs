//! The Raft state machine.
//!
//! The state is kept in memory and is rebuilt from the snapshot on disk and the log entries after it. It consists of
//! persistent maps, so clones are cheap: a snapshot is written from a clone outside the apply path, and readers get
//! their own clone without waiting.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use conclave_cluster_state::{ClusterState, Response};
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use crate::offload::Offload;
use crate::snapshot::{Snapshot, SnapshotFile, SnapshotStore};
use crate::subscriptions::{StatePublisher, Subscriptions};
use crate::timings::DurationStats;
use crate::types::{Group, LogId, SnapshotMeta, StoredMembership};

/// The openraft handle for this state machine.
pub(crate) type Raft = openraft::Raft<Group, StateMachine>;

pub(crate) struct StateMachine {
    state: ClusterState,
    applied: Option<LogId>,
    membership: StoredMembership,
    snapshots: SnapshotStore,
    offload: Offload,
    publisher: StatePublisher,
    /// Time spent applying entries.
    apply_stats: DurationStats,
}

impl StateMachine {
    /// Creates the state machine from the current snapshot, or with an empty state if there is none.
    pub(crate) fn new(
        snapshots: SnapshotStore,
        current: Option<(SnapshotMeta, ClusterState)>,
        offload: Offload,
        apply_stats: DurationStats,
    ) -> (Self, Subscriptions) {
        let publisher = StatePublisher::default();
        let subscriptions = publisher.subscriptions();
        let mut machine = Self {
            state: ClusterState::default(),
            applied: None,
            membership: StoredMembership::default(),
            snapshots,
            offload,
            publisher,
            apply_stats,
        };
        if let Some((meta, state)) = current {
            machine.reset_to_snapshot(&meta, state);
        }
        (machine, subscriptions)
    }

    fn reset_to_snapshot(&mut self, meta: &SnapshotMeta, state: ClusterState) {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.state = state;
        self.publish();
    }

    fn publish(&mut self) {
        self.publisher.publish(Arc::new(self.state.clone()));
    }
}

impl RaftStateMachine<Group> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = StateSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Group>, io::Error>> + Unpin + OptionalSend,
    {
        let mut responses = Vec::new();
        let mut started = None;
        while let Some((entry, responder)) = entries.try_next().await? {
            // The timer starts here because the stream may wait for its first entry.
            started.get_or_insert_with(Instant::now);
            #[cfg(test)]
            crate::simulation::applied(&entry);
            let response = match entry.payload {
                EntryPayload::Blank => Response::Done,
                // A proposal that cannot be decoded stops this node, because skipping it would make the state diverge
                // from the other nodes.
                EntryPayload::Normal(proposal) => {
                    proposal.apply(&mut self.state, entry.log_id.leader_id.term, entry.log_id.index)?
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Response::Done
                }
            };
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responses.push((responder, response));
            }
        }
        // The state is published before the responses are sent, so that a proposer sees its own change.
        self.publish();
        if let Some(started) = started {
            self.apply_stats.add(started.elapsed());
        }
        for (responder, response) in responses {
            responder.send(response);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> StateSnapshotBuilder {
        StateSnapshotBuilder {
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            state: self.state.clone(),
            snapshots: self.snapshots.clone(),
            offload: self.offload,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let snapshots = self.snapshots.clone();
        let snapshot_meta = meta.clone();
        let state = self
            .offload
            .run("raft-install", move || snapshots.install(&snapshot_meta, snapshot))
            .await?;
        self.reset_to_snapshot(meta, state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.current())
    }
}

/// Writes a point-in-time clone of the state as a snapshot, on a dedicated thread.
pub(crate) struct StateSnapshotBuilder {
    meta: SnapshotMeta,
    state: ClusterState,
    snapshots: SnapshotStore,
    offload: Offload,
}

impl RaftSnapshotBuilder<Group> for StateSnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let snapshots = self.snapshots.clone();
        let meta = self.meta.clone();
        // The state is moved out so that its maps are freed as soon as they have been written.
        let state = std::mem::take(&mut self.state);
        self.offload
            .run("raft-snapshot", move || snapshots.build(&meta, &state))
            .await
    }
}
