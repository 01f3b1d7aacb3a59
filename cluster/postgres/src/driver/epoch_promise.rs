//! This node's epoch promise: a durable promise to reject older epochs, as in Paxos. It is written to disk before the
//! driver responds to the coordinator.

use std::collections::BTreeSet;
use std::path::PathBuf;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{ChangeKind, DatabaseState};
use serde::{Deserialize, Serialize};

use crate::DatabaseError;
use crate::coordinator::DriverCommand;

/// The highest epoch that this node has promised, and the latest command in that epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EpochPromise {
    pub(crate) epoch: u64,
    pub(crate) order: Option<DriverCommand>,
}

/// The desired state of this node's server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The desired state is not known yet.
    Wait,
    /// A new database cluster.
    Initialize,
    /// A primary that lets its clients finish and accepts no new ones.
    Drain { epoch: u64 },
    /// A standby that streams from `upstream`, or receives no WAL if that is `None`.
    Standby { epoch: u64, upstream: Option<NodeId> },
    /// A primary on a new timeline.
    Promote {
        epoch: u64,
        timeline: u32,
        quorum_members: BTreeSet<NodeId>,
    },
    /// A primary on its current timeline. While the quorum members change, the old members must also acknowledge
    /// commits.
    Primary {
        epoch: u64,
        quorum_members: BTreeSet<NodeId>,
        old_members: Option<BTreeSet<NodeId>>,
    },
}

impl EpochPromise {
    /// Applies a command. Returns `true` if it changes what this node has to do, and `false` if it is outdated or a
    /// duplicate.
    pub(crate) fn accept(&mut self, command: &DriverCommand) -> bool {
        let epoch = match command {
            // These commands are not epoch promises.
            DriverCommand::Hold { .. } | DriverCommand::SwitchWal { .. } => return false,
            DriverCommand::Initialize => 0,
            DriverCommand::PromiseEpoch { epoch }
            | DriverCommand::Drain { epoch }
            | DriverCommand::Follow { epoch, .. }
            | DriverCommand::Promote { epoch, .. }
            | DriverCommand::ChangeQuorum { epoch, .. } => *epoch,
        };
        // Within an epoch, the sequence of commands is drain, promise, then follow or promote. A delayed earlier
        // command must not undo a later one.
        let stage = |command: &DriverCommand| match command {
            DriverCommand::Drain { .. } => 0,
            DriverCommand::PromiseEpoch { .. } => 1,
            _ => 2,
        };
        let late = epoch == self.epoch && self.order.as_ref().is_some_and(|known| stage(command) < stage(known));
        if epoch < self.epoch || late || self.order.as_ref() == Some(command) {
            return false;
        }
        *self = Self {
            epoch,
            order: Some(command.clone()),
        };
        true
    }

    /// Updates a promise that was read from a disk, which may have gone back in time. `database` includes everything
    /// that Raft committed before this node started. Every epoch is claimed there before a node promises it, so the
    /// node makes the promise that it may have forgotten.
    pub(crate) fn catch_up(&mut self, database: &DatabaseState, me: NodeId) {
        let Some(config) = &database.replication_config else {
            return;
        };
        if self.epoch > database.last_epoch {
            // The promise belongs to Raft entries that the cluster has lost.
            *self = Self::default();
        }
        let Some(change) = &database.change else { return };
        let epoch = change.epoch;
        let command = match &change.kind {
            ChangeKind::Failover | ChangeKind::Switchover(_) => DriverCommand::PromiseEpoch { epoch },
            ChangeKind::QuorumMembers(_) if config.primary != me => return,
            ChangeKind::QuorumMembers(quorum_members) => DriverCommand::ChangeQuorum {
                epoch,
                quorum_members: quorum_members.clone(),
                old_members: config.quorum_members.clone(),
            },
        };
        self.accept(&command);
    }

    /// Derives the goal from the epoch promise or the committed configuration, whichever is newer.
    pub(crate) fn goal(&self, database: &DatabaseState, me: NodeId) -> Goal {
        let config = database.replication_config.as_ref();
        let committed_epoch = config.map_or(0, |config| config.epoch);
        let command = self
            .order
            .as_ref()
            .filter(|_| self.epoch > committed_epoch || config.is_none());
        match (command, config) {
            (Some(DriverCommand::Initialize), _) => Goal::Initialize,
            (Some(DriverCommand::PromiseEpoch { epoch }), _) => Goal::Standby {
                epoch: *epoch,
                upstream: None,
            },
            (Some(DriverCommand::Drain { epoch }), Some(config)) if config.primary == me => {
                Goal::Drain { epoch: *epoch }
            }
            (Some(DriverCommand::Follow { epoch, upstream }), _) => Goal::Standby {
                epoch: *epoch,
                upstream: Some(*upstream),
            },
            (
                Some(DriverCommand::Promote {
                    epoch,
                    timeline,
                    quorum_members,
                }),
                _,
            ) => Goal::Promote {
                epoch: *epoch,
                timeline: *timeline,
                quorum_members: quorum_members.clone(),
            },
            (
                Some(DriverCommand::ChangeQuorum {
                    epoch,
                    quorum_members,
                    old_members,
                }),
                _,
            ) => Goal::Primary {
                epoch: *epoch,
                quorum_members: quorum_members.clone(),
                old_members: Some(old_members.clone()),
            },
            // An election has gone on without this primary. The configuration may by now have a member that was added
            // for the candidate, and that has not promised to reject this epoch.
            (None, Some(config)) if config.primary == me && database.chosen.is_some() => Goal::Standby {
                epoch: config.epoch,
                upstream: None,
            },
            (None, Some(config)) if config.primary == me => Goal::Primary {
                epoch: config.epoch,
                quorum_members: config.quorum_members.clone(),
                old_members: None,
            },
            (
                None | Some(DriverCommand::Drain { .. } | DriverCommand::Hold { .. } | DriverCommand::SwitchWal { .. }),
                Some(config),
            ) => Goal::Standby {
                epoch: config.epoch,
                upstream: Some(config.primary),
            },
            (
                None | Some(DriverCommand::Drain { .. } | DriverCommand::Hold { .. } | DriverCommand::SwitchWal { .. }),
                None,
            ) => Goal::Wait,
        }
    }
}

/// The file that stores the epoch promise.
#[derive(Debug, Clone)]
pub(crate) struct EpochPromiseFile(pub(crate) PathBuf);

impl EpochPromiseFile {
    pub(crate) fn read(&self) -> Result<EpochPromise, DatabaseError> {
        match std::fs::read(&self.0) {
            Ok(text) => serde_json::from_slice(&text)
                .map_err(|error| DatabaseError::file("read", &self.0)(std::io::Error::other(error))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(EpochPromise::default()),
            Err(error) => Err(DatabaseError::file("read", &self.0)(error)),
        }
    }

    /// Writes the promise and returns once it would survive a power failure.
    pub(crate) fn write(&self, promise: &EpochPromise) -> Result<(), DatabaseError> {
        let write = || conclave_runtime::durable::write(&self.0, &serde_json::to_vec(promise)?, 0o644);
        write().map_err(DatabaseError::file("write", &self.0))
    }
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::database::{DatabaseCommand, Lsn, ReplicationConfig};

    use super::*;

    fn database(epoch: u64, primary: u64) -> DatabaseState {
        let quorum_members = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)]);
        let config = ReplicationConfig {
            epoch,
            primary: NodeId(primary),
            quorum_members,
            acks: 1,
            timeline: 1,
            switch_lsn: Lsn(0),
        };
        DatabaseState {
            replication_config: Some(config),
            last_epoch: epoch,
            ..DatabaseState::default()
        }
    }

    #[test]
    fn outdated_command_is_ignored() {
        let mut promise = EpochPromise::default();
        assert!(promise.accept(&DriverCommand::PromiseEpoch { epoch: 5 }));
        assert!(!promise.accept(&DriverCommand::PromiseEpoch { epoch: 5 }));
        assert!(!promise.accept(&DriverCommand::Follow {
            epoch: 4,
            upstream: NodeId(2)
        }));
        assert!(promise.accept(&DriverCommand::Follow {
            epoch: 5,
            upstream: NodeId(2)
        }));
        assert!(
            !promise.accept(&DriverCommand::PromiseEpoch { epoch: 5 }),
            "a delayed duplicate must not undo a later command"
        );
        assert_eq!(promise.epoch, 5);
        assert!(promise.accept(&DriverCommand::Drain { epoch: 6 }));
        assert!(promise.accept(&DriverCommand::PromiseEpoch { epoch: 6 }));
        assert!(!promise.accept(&DriverCommand::Drain { epoch: 6 }));
    }

    #[test]
    fn goal_follows_newer_of_promise_and_config() {
        let mut promise = EpochPromise::default();
        let me = NodeId(1);
        assert_eq!(promise.goal(&DatabaseState::default(), me), Goal::Wait);
        assert!(matches!(
            promise.goal(&database(1, 1), me),
            Goal::Primary { epoch: 1, .. }
        ));
        promise.accept(&DriverCommand::PromiseEpoch { epoch: 2 });
        assert_eq!(
            promise.goal(&database(1, 1), me),
            Goal::Standby {
                epoch: 2,
                upstream: None
            }
        );
        assert_eq!(
            promise.goal(&database(2, 3), me),
            Goal::Standby {
                epoch: 2,
                upstream: Some(NodeId(3))
            }
        );
    }

    #[test]
    fn a_primary_without_a_promise_steps_down_once_its_successor_is_chosen() {
        let mut database = database(1, 1);
        database.chosen = Some(NodeId(2));
        let goal = EpochPromise::default().goal(&database, NodeId(1));
        assert!(matches!(goal, Goal::Standby { upstream: None, .. }), "{goal:?}");
    }

    #[test]
    fn promise_catches_up_with_the_epoch_in_raft() {
        let mut database = database(4, 1);
        let kind = ChangeKind::Failover;
        database.apply(DatabaseCommand::Claim { epoch: 5, kind }).unwrap();
        for (epoch, expected_upstream) in [(3, None), (5, Some(NodeId(3))), (9, None)] {
            let mut promise = EpochPromise::default();
            promise.accept(&DriverCommand::Follow {
                epoch,
                upstream: NodeId(3),
            });
            promise.catch_up(&database, NodeId(2));
            let expected = Goal::Standby {
                epoch: 5,
                upstream: expected_upstream,
            };
            assert_eq!(promise.goal(&database, NodeId(2)), expected);
        }
    }

    #[test]
    fn promise_round_trips_through_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = EpochPromiseFile(dir.path().join("pledge.json"));
        assert_eq!(file.read().unwrap(), EpochPromise::default());
        let mut promise = EpochPromise::default();
        promise.accept(&DriverCommand::Follow {
            epoch: 9,
            upstream: NodeId(2),
        });
        file.write(&promise).unwrap();
        assert_eq!(file.read().unwrap(), promise);
    }
}
