//! Invariants that must hold after every simulation step.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::DatabaseState;

use super::wal::{Record, Wal};

/// The history that the invariants are checked against.
pub(super) struct Checks {
    /// The WAL that must survive. It contains every commit that was acknowledged or shown to a client.
    pub(super) required_wal: Record,
    /// The node that acknowledged commits in each epoch.
    owners: BTreeMap<u64, NodeId>,
    /// The highest committed epoch whose primary has served clients, that primary, and its WAL when it was first seen
    /// serving.
    served: Option<(u64, NodeId, Record)>,
    /// The first record of each timeline.
    timelines: BTreeMap<u32, Record>,
    epochs: BTreeSet<u64>,
    /// The drivers' quorum probe commits, which are never reported to a client.
    probe_commits: BTreeSet<Record>,
    /// Number of acknowledged commits.
    pub(super) acknowledged: u64,
    /// The epoch of a primary that was reverted with its memory. It may show old data, but must acknowledge nothing.
    pub(super) stale_epoch: Option<u64>,
    /// Whether a node may report lost writes. A standby that has missed the growth of the quorum can do so needlessly.
    pub(super) may_report_loss: bool,
    /// The nodes that have ever counted for commits.
    counted: BTreeSet<NodeId>,
    /// The nodes that the operator has removed.
    pub(super) given_up: BTreeSet<NodeId>,
    /// Each node that the operator has joined in the place of another one, with that one.
    pub(super) replaced: BTreeMap<NodeId, NodeId>,
    pub(super) violation: Option<String>,
}

impl Checks {
    pub(super) fn new() -> Self {
        Self {
            required_wal: Wal::ROOT,
            owners: BTreeMap::new(),
            served: None,
            timelines: BTreeMap::new(),
            epochs: BTreeSet::new(),
            probe_commits: BTreeSet::new(),
            acknowledged: 0,
            stale_epoch: None,
            may_report_loss: false,
            counted: BTreeSet::new(),
            given_up: BTreeSet::new(),
            replaced: BTreeMap::new(),
            violation: None,
        }
    }

    pub(super) fn fail(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    pub(super) fn record_probe_commit(&mut self, record: Record) {
        self.probe_commits.insert(record);
    }

    /// Checks a commit that a primary has released, and that may therefore have been acknowledged to a client.
    pub(super) fn on_commit_released(&mut self, wal: &Wal, node: NodeId, epoch: Option<u64>, record: Record) {
        // A client behind a closed gate has been disconnected and receives no acknowledgement.
        let Some(epoch) = epoch.filter(|_| !self.probe_commits.contains(&record)) else {
            return;
        };
        self.acknowledged += 1;
        if wal.contains(self.required_wal, record) {
            // A manager that was paused relays acknowledgements late. This one is still correct, because the commit
            // survived.
            return;
        }
        if !wal.contains(record, self.required_wal) {
            return self.fail(format!(
                "{node} acknowledges {record:?} in epoch {epoch}, and does not hold {:?}, \
                 which was acknowledged before",
                self.required_wal
            ));
        }
        self.required_wal = record;
        let owner = *self.owners.entry(epoch).or_insert(node);
        if owner != node {
            self.fail(format!("both {owner} and {node} acknowledge in epoch {epoch}"));
        }
        // A commit that was in flight when its primary was deposed may also be acknowledged late, provided that the
        // successor started with it.
        if let Some((served, by, wal_end)) = self.served
            && epoch < served
            && by != node
            && !wal.contains(wal_end, record)
        {
            self.fail(format!(
                "{node} acknowledges in epoch {epoch}, and {by} has served in {served}"
            ));
        }
    }

    /// Checks a commit that a primary has acknowledged although no standby has it.
    pub(super) fn on_single_copy(&mut self, node: NodeId, record: Record) {
        let replaced = self.counted.iter().filter_map(|id| self.replaced.get(id));
        let gone: BTreeSet<NodeId> = replaced.chain(&self.given_up).copied().collect();
        let expected = &self.counted - &gone;
        if expected.len() > 1 && !self.probe_commits.contains(&record) {
            self.fail(format!(
                "{node} acknowledges a single copy of {record:?}, but the cluster has {expected:?}"
            ));
        }
    }

    /// Checks a client's read from a primary that accepts clients.
    pub(super) fn on_read(&mut self, wal: &Wal, node: NodeId, visible: Record) {
        if wal.contains(visible, self.required_wal) {
            self.required_wal = visible;
        } else if !wal.contains(self.required_wal, visible) {
            self.fail(format!(
                "{node} shows {visible:?}, which was lost: {:?} is the required WAL",
                self.required_wal
            ));
        }
    }

    /// Checks that the primary of a committed configuration has all required WAL when it serves a client.
    pub(super) fn on_client_served(&mut self, wal: &Wal, node: NodeId, epoch: u64, wal_end: Record) {
        let served = self.served.map_or(0, |(served, ..)| served);
        if epoch < served || self.stale_epoch == Some(epoch) {
            return;
        }
        if epoch > served {
            self.served = Some((epoch, node, wal_end));
        }
        if !wal.contains(wal_end, self.required_wal) {
            self.fail(format!(
                "{node} serves in epoch {epoch} without {:?}, which was acknowledged",
                self.required_wal
            ));
        }
    }

    pub(super) fn on_timeline_started(&mut self, timeline: u32, record: Record) {
        if self.timelines.insert(timeline, record).is_some() {
            self.fail(format!("timeline {timeline} was started twice"));
        }
    }

    pub(super) fn on_raft_commit(&mut self, before: &DatabaseState, after: &DatabaseState) {
        let epoch = |state: &DatabaseState| state.replication_config.as_ref().map_or(0, |config| config.epoch);
        if epoch(after) != epoch(before) && (epoch(after) < epoch(before) || !self.epochs.insert(epoch(after))) {
            self.fail(format!("epoch {} was used twice", epoch(after)));
        }
        let members = after
            .replication_config
            .iter()
            .flat_map(|config| &config.quorum_members);
        self.counted.extend(members);
        if after.last_epoch < before.last_epoch || after.last_timeline < before.last_timeline {
            self.fail("the epoch or timeline counter decreased".into());
        }
    }

    pub(super) fn on_epoch_promised(&mut self, node: NodeId, before: u64, after: u64) {
        if after < before {
            self.fail(format!(
                "the promised epoch of {node} decreased from {before} to {after}"
            ));
        }
    }
}
