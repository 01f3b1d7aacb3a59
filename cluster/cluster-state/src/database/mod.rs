//! The PostgreSQL replication configuration: the primary, its epoch and timeline, and the nodes that acknowledge
//! commits.
//!
//! The configuration changes in steps, each of which is a command. First an epoch is claimed. For a failover, a
//! candidate is then chosen and a timeline is allocated for it. Finally the new configuration is committed. Epochs and
//! timelines only increase and are never reused, and a command that carries an epoch other than the claimed one changes
//! nothing. The coordinator (`cluster/postgres`) does the work between the steps.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{NodeId, Quorum};

/// A byte position in the write-ahead log (WAL). It is displayed in PostgreSQL's format: `16/B374D848`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lsn(pub u64);

/// Error for a string that is not a valid LSN.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid LSN; expected a value such as 16/B374D848")]
pub struct MalformedLsn(pub String);

impl std::fmt::Display for Lsn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

impl std::str::FromStr for Lsn {
    type Err = MalformedLsn;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let malformed = || MalformedLsn(text.to_owned());
        let (high, low) = text.split_once('/').ok_or_else(malformed)?;
        let part = |part: &str| u32::from_str_radix(part, 16).map(u64::from).map_err(|_| malformed());
        Ok(Self(part(high)? << 32 | part(low)?))
    }
}

/// The replication configuration: the primary and the quorum that a commit needs. It takes effect as soon as it is
/// committed in Raft.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationConfig {
    /// Increases with each configuration. Every node rejects a command that carries a lower epoch.
    pub epoch: u64,
    /// The node whose PostgreSQL accepts writes.
    pub primary: NodeId,
    /// The nodes that count toward the commit quorum, including the primary.
    #[serde(rename = "cohort")]
    pub quorum_members: BTreeSet<NodeId>,
    /// The number of standbys that must acknowledge a commit: half the number of quorum members, rounded down.
    pub acks: u32,
    /// The primary's timeline. It is allocated in Raft and never reused.
    pub timeline: u32,
    /// The LSN at which this timeline branched from its parent; zero for the first timeline.
    pub switch_lsn: Lsn,
}

impl ReplicationConfig {
    /// Returns how many standbys must acknowledge a commit so that, with the primary, a majority of `size` quorum
    /// members has it.
    pub fn required_acks(size: usize) -> u32 {
        u32::try_from(Quorum::of(size).majority() - 1).unwrap_or(u32::MAX)
    }

    /// Returns the thresholds of the quorum members.
    pub fn quorum(&self) -> Quorum {
        Quorum::of(self.quorum_members.len())
    }
}

/// The purpose of a replication configuration change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// Replaces the primary and keeps the quorum members.
    Failover,
    /// Makes this node the primary after the current primary has let its clients finish, and keeps the quorum members.
    Switchover(NodeId),
    /// Replaces the quorum members and keeps the primary.
    #[serde(rename = "Cohort")]
    QuorumMembers(BTreeSet<NodeId>),
}

/// The node that was chosen as the next primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    pub node: NodeId,
    /// The timeline that the candidate will start.
    pub timeline: u32,
    /// The timeline that the new one branches from.
    pub parent: u32,
    /// The LSN of the branch point, as known when the candidate was chosen.
    pub switch_lsn: Lsn,
}

/// A replication configuration change whose epoch has been claimed but which is not committed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationChange {
    /// The epoch of the new configuration.
    pub epoch: u64,
    pub kind: ChangeKind,
    /// For a failover: the chosen node, once a majority has promised to reject older epochs.
    pub candidate: Option<Candidate>,
    /// For a switchover: the PostgreSQL major version to which the new primary upgrades the database before it accepts
    /// clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<u32>,
}

/// A switch from one timeline to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineSwitch {
    /// The new timeline.
    pub timeline: u32,
    /// The previous timeline.
    pub parent: u32,
    /// The LSN at which the new timeline branched off.
    pub switch_lsn: Lsn,
    /// The epoch in which the switch happened.
    pub epoch: u64,
    /// The node that started the new timeline.
    pub primary: NodeId,
}

/// The replicated state that describes the database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseState {
    /// PostgreSQL's system identifier. A data directory with a different identifier can never join.
    pub system_id: Option<String>,
    /// The current replication configuration.
    #[serde(rename = "rule")]
    pub replication_config: Option<ReplicationConfig>,
    /// The change in progress, if there is one.
    pub change: Option<ReplicationChange>,
    /// The highest epoch ever claimed.
    pub last_epoch: u64,
    /// The highest timeline ever allocated.
    pub last_timeline: u32,
    /// The most recently chosen candidate. It is cleared when a change is committed or the current primary is allowed
    /// to continue.
    #[serde(default)]
    pub chosen: Option<NodeId>,
    /// The last [`MAX_TIMELINE_HISTORY`] timeline switches that were started, oldest first. Promotions that were never
    /// committed are included, because a later timeline may have branched from theirs.
    pub history: Vec<TimelineSwitch>,
}

/// Maximum number of timeline switches to keep. A node that missed more is re-cloned.
pub const MAX_TIMELINE_HISTORY: usize = 1000;

/// One step of a replication configuration change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatabaseCommand {
    /// Creates the first configuration, with the primary as the only quorum member.
    Bootstrap {
        /// The first primary.
        primary: NodeId,
        /// The system identifier of its database.
        system_id: String,
    },
    /// Claims the next epoch for a change, which replaces any change in progress. Only a failover can replace a change
    /// that has a candidate, because the candidate may already be primary.
    Claim {
        /// Must be the highest claimed epoch plus one.
        epoch: u64,
        kind: ChangeKind,
    },
    /// Claims the next epoch, whatever its number, for a planned switchover that an operator requested.
    Switchover {
        /// The new primary.
        to: NodeId,
    },
    /// Like `Switchover`, but the new primary also upgrades the database to a newer PostgreSQL version. It is proposed
    /// only when every node reports that version. Nodes that cannot decode this command or `Identify` do not report it.
    Upgrade {
        /// The new primary.
        to: NodeId,
        /// The target major version.
        version: u32,
    },
    /// Records the system identifier that the upgrade gave the candidate's database, once a quorum has that database.
    Identify {
        /// The claimed epoch.
        epoch: u64,
        /// The new system identifier.
        system_id: String,
    },
    /// Chooses the node to promote and allocates its timeline.
    Choose {
        /// The claimed epoch.
        epoch: u64,
        /// The most advanced of the nodes that promised to reject older epochs.
        node: NodeId,
        /// The node's current timeline.
        parent: u32,
        /// The node's WAL position.
        at: Lsn,
    },
    /// Commits the change, so that the new configuration takes effect.
    Commit {
        /// The claimed epoch.
        epoch: u64,
        /// For a failover: the LSN at which the new timeline actually branched from its parent.
        switch_lsn: Option<Lsn>,
    },
    /// Makes later elections allocate timelines above `last`, which another cluster has used in the backup target.
    SkipTimelines { last: u32 },
    /// Adds a node to an even number of quorum members at once. This needs no probe commit, because every majority of
    /// the old members is also one of the new members. A chosen candidate continues in its epoch. Otherwise the primary
    /// continues in a new one, which ends a change of the quorum members.
    AddMember {
        /// The highest claimed epoch.
        epoch: u64,
        node: NodeId,
    },
}

/// The reason why a replication configuration change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DatabaseRejection {
    #[error("the database has been bootstrapped already")]
    AlreadyBootstrapped,
    #[error("the database has not been bootstrapped yet")]
    NotBootstrapped,
    /// Another epoch was claimed in the meantime.
    #[error("epoch {given} is not valid: the highest reserved epoch is {known}")]
    Superseded {
        /// The epoch in the command.
        given: u64,
        /// The highest claimed epoch.
        known: u64,
    },
    /// A planned change must wait until the change in progress has finished.
    #[error("a replication change is in progress in epoch {0}: wait until it finishes, then try again")]
    ChangeUnderWay(u64),
    /// Only a standby that acknowledges commits can be made primary.
    #[error("node {0} is not a standby in the synchronous quorum: see `conclave cluster status`")]
    NoStandby(NodeId),
    /// The step is not valid for this kind of change, or it arrived too early.
    #[error("step {step} does not match the replication change in progress in epoch {epoch}")]
    OutOfOrder {
        /// The name of the step.
        step: String,
        /// The claimed epoch.
        epoch: u64,
    },
}

impl DatabaseState {
    /// Returns the node whose WAL alone contains every acknowledged commit. This is the current primary, which is the
    /// only node that clients are routed to, or the candidate that has since been chosen from a majority to replace it.
    pub fn most_advanced_node(&self) -> Option<NodeId> {
        self.chosen
            .or(self.replication_config.as_ref().map(|config| config.primary))
    }

    /// Returns the epoch since which `node` has been primary without interruption. If it is not primary, returns the
    /// earliest possible epoch of the next configuration. A client that an older configuration routed to the node
    /// expects an earlier period of it as primary, and may treat a response from another primary as the latest.
    pub fn primary_since(&self, node: NodeId) -> u64 {
        match &self.replication_config {
            Some(config) if config.primary != node => config.epoch + 1,
            Some(config) => self.switch_to(config.timeline).map_or(1, |switch| switch.epoch),
            None => 1,
        }
    }

    /// Returns the PostgreSQL major version to upgrade to in `epoch`, if that epoch was claimed for an upgrade.
    pub fn upgrade_version(&self, epoch: u64) -> Option<u32> {
        self.change.as_ref().filter(|change| change.epoch == epoch)?.upgrade
    }

    fn switch_to(&self, timeline: u32) -> Option<&TimelineSwitch> {
        self.history.iter().rev().find(|switch| switch.timeline == timeline)
    }

    fn record_switch(&mut self, epoch: u64, candidate: &Candidate, switch_lsn: Lsn) {
        self.history.push(TimelineSwitch {
            timeline: candidate.timeline,
            parent: candidate.parent,
            switch_lsn,
            epoch,
            primary: candidate.node,
        });
        let excess = self.history.len().saturating_sub(MAX_TIMELINE_HISTORY);
        self.history.drain(..excess);
    }

    /// Makes `me` the only quorum member after the others were permanently lost, so it has the only remaining copy of
    /// the acknowledged commits. If it is not the primary, the next failover promotes it without needing another node.
    pub(crate) fn force_single_node(&mut self, me: NodeId) {
        let Some(config) = &mut self.replication_config else {
            return;
        };
        self.last_epoch += 1;
        config.epoch = self.last_epoch;
        config.quorum_members = BTreeSet::from([me]);
        config.acks = 0;
        self.change = None;
        self.chosen = (config.primary != me).then_some(me);
    }

    /// Resets the state after a backup was restored on `me`, which has the only copy of the database. The previous
    /// configuration, pending change and history are discarded. `timeline` is higher than every timeline used before.
    pub(crate) fn reset_after_restore(&mut self, me: NodeId, system_id: String, timeline: u32) {
        self.last_epoch += 1;
        let config = ReplicationConfig {
            epoch: self.last_epoch,
            primary: me,
            quorum_members: BTreeSet::from([me]),
            acks: 0,
            timeline,
            switch_lsn: Lsn(0),
        };
        *self = Self {
            system_id: Some(system_id),
            replication_config: Some(config),
            last_epoch: self.last_epoch,
            last_timeline: timeline.max(self.last_timeline),
            ..Self::default()
        };
    }

    /// Applies one step of a change.
    ///
    /// # Errors
    /// [`DatabaseRejection`] if the step is not valid in the current state. The state is then unchanged.
    pub fn apply(&mut self, command: DatabaseCommand) -> Result<(), DatabaseRejection> {
        match command {
            DatabaseCommand::Bootstrap { primary, system_id } => self.bootstrap(primary, system_id),
            DatabaseCommand::Claim { epoch, kind } => self.claim(epoch, kind),
            DatabaseCommand::Switchover { to } => self.claim(self.last_epoch + 1, ChangeKind::Switchover(to)),
            DatabaseCommand::Upgrade { to, version } => {
                self.claim(self.last_epoch + 1, ChangeKind::Switchover(to))?;
                self.claimed_change(self.last_epoch)?.upgrade = Some(version);
                Ok(())
            }
            DatabaseCommand::Identify { epoch, system_id } => {
                self.claimed_change(epoch)?;
                self.system_id = Some(system_id);
                Ok(())
            }
            DatabaseCommand::Choose {
                epoch,
                node,
                parent,
                at,
            } => self.choose(epoch, node, parent, at),
            DatabaseCommand::Commit { epoch, switch_lsn } => self.commit(epoch, switch_lsn),
            DatabaseCommand::SkipTimelines { last } => {
                self.last_timeline = self.last_timeline.max(last);
                Ok(())
            }
            DatabaseCommand::AddMember { epoch, node } => self.add_member(epoch, node),
        }
    }

    fn add_member(&mut self, epoch: u64, node: NodeId) -> Result<(), DatabaseRejection> {
        let known = self.last_epoch;
        if epoch != known {
            return Err(DatabaseRejection::Superseded { given: epoch, known });
        }
        let config = self.replication_config.as_mut();
        let config = config.ok_or(DatabaseRejection::NotBootstrapped)?;
        let change = self.change.as_ref();
        let has_candidate = change.is_some_and(|change| change.candidate.is_some());
        let keeps_primary = change.is_none_or(|change| matches!(change.kind, ChangeKind::QuorumMembers(_)));
        // An election may already have counted enough promises of the old members, which are too few for the new ones.
        let is_electing = !has_candidate && !keeps_primary;
        if is_electing || !config.quorum().has_free_seat() || config.quorum_members.contains(&node) {
            let step = "add member".into();
            return Err(DatabaseRejection::OutOfOrder { step, epoch });
        }
        config.quorum_members.insert(node);
        if keeps_primary {
            self.last_epoch += 1;
            config.epoch = self.last_epoch;
            self.change = None;
        }
        Ok(())
    }

    fn bootstrap(&mut self, primary: NodeId, system_id: String) -> Result<(), DatabaseRejection> {
        if self.replication_config.is_some() {
            return Err(DatabaseRejection::AlreadyBootstrapped);
        }
        let quorum_members = BTreeSet::from([primary]);
        self.replication_config = Some(ReplicationConfig {
            epoch: 1,
            primary,
            quorum_members,
            acks: 0,
            timeline: 1,
            switch_lsn: Lsn(0),
        });
        self.system_id = Some(system_id);
        self.last_epoch = 1;
        self.last_timeline = 1;
        Ok(())
    }

    fn claim(&mut self, epoch: u64, kind: ChangeKind) -> Result<(), DatabaseRejection> {
        if self.replication_config.is_none() {
            return Err(DatabaseRejection::NotBootstrapped);
        }
        if epoch != self.last_epoch + 1 {
            return Err(DatabaseRejection::Superseded {
                given: epoch,
                known: self.last_epoch,
            });
        }
        // Choosing a candidate does not change the epoch, so a claim that was decided before the choice can be applied
        // after it.
        let chosen = self.change.as_ref().filter(|change| change.candidate.is_some());
        if let (ChangeKind::QuorumMembers(_), Some(change)) = (&kind, chosen) {
            return Err(DatabaseRejection::OutOfOrder {
                step: "claim".into(),
                epoch: change.epoch,
            });
        }
        if let (ChangeKind::Switchover(node), Some(config)) = (&kind, &self.replication_config) {
            if self.change.is_some() {
                return Err(DatabaseRejection::ChangeUnderWay(epoch - 1));
            }
            if config.primary == *node || !config.quorum_members.contains(node) {
                return Err(DatabaseRejection::NoStandby(*node));
            }
        }
        self.last_epoch = epoch;
        if matches!(kind, ChangeKind::QuorumMembers(_)) {
            // The primary continues and accepts new commits, so no other node is known to have all of them.
            self.chosen = None;
        }
        let change = ReplicationChange {
            epoch,
            kind,
            candidate: None,
            upgrade: None,
        };
        let previous = self.change.replace(change);
        if let Some((epoch, candidate)) = previous.and_then(|previous| Some((previous.epoch, previous.candidate?))) {
            self.record_switch(epoch, &candidate, candidate.switch_lsn);
        }
        Ok(())
    }

    fn claimed_change(&mut self, epoch: u64) -> Result<&mut ReplicationChange, DatabaseRejection> {
        let highest_epoch = self.last_epoch;
        let superseded = DatabaseRejection::Superseded {
            given: epoch,
            known: highest_epoch,
        };
        self.change
            .as_mut()
            .filter(|change| change.epoch == epoch)
            .ok_or(superseded)
    }

    fn choose(&mut self, epoch: u64, node: NodeId, parent: u32, at: Lsn) -> Result<(), DatabaseRejection> {
        let timeline = self.last_timeline + 1;
        let change = self.claimed_change(epoch)?;
        if matches!(change.kind, ChangeKind::QuorumMembers(_)) || change.candidate.is_some() {
            return Err(DatabaseRejection::OutOfOrder {
                step: "choose".into(),
                epoch,
            });
        }
        change.candidate = Some(Candidate {
            node,
            timeline,
            parent,
            switch_lsn: at,
        });
        self.last_timeline = timeline;
        self.chosen = Some(node);
        Ok(())
    }

    fn commit(&mut self, epoch: u64, switch_lsn: Option<Lsn>) -> Result<(), DatabaseRejection> {
        let change = self.claimed_change(epoch)?.clone();
        let out_of_order = || DatabaseRejection::OutOfOrder {
            step: "commit".into(),
            epoch,
        };
        let config = self
            .replication_config
            .as_mut()
            .ok_or(DatabaseRejection::NotBootstrapped)?;
        let promotion = match change.kind {
            ChangeKind::QuorumMembers(quorum_members) => {
                config.acks = ReplicationConfig::required_acks(quorum_members.len());
                config.quorum_members = quorum_members;
                None
            }
            ChangeKind::Failover | ChangeKind::Switchover(_) => {
                let candidate = change.candidate.ok_or_else(out_of_order)?;
                config.primary = candidate.node;
                config.timeline = candidate.timeline;
                config.switch_lsn = switch_lsn.unwrap_or(candidate.switch_lsn);
                Some((candidate, config.switch_lsn))
            }
        };
        config.epoch = epoch;
        if let Some((candidate, switch_lsn)) = promotion {
            self.record_switch(epoch, &candidate, switch_lsn);
        }
        self.chosen = None;
        self.change = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
