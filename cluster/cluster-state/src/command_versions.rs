//! The cluster version that each command needs (docs/development/stored-data.md#adding-a-raft-command).
//!
//! A node stops at a log entry that it cannot decode, so a new command must wait until no node can go back. The matches
//! have no wildcard: a new variant does not compile until it has its own arm with its feature.

use conclave_types::Feature;

use crate::consul::{Behavior, CheckKind, CheckSpec, CheckStatus, ConsulCommand, KvOp};
use crate::database::{ChangeKind, DatabaseCommand};
use crate::files::{Entry, Expected, FilesCommand, Layout, Step};
use crate::settings::UPGRADE_HELD;
use crate::{ClusterState, Command, Rejection, UNVERSIONED};

impl ClusterState {
    /// Checks that a command may be proposed. The cluster version never falls, so a stale state can only be too strict.
    ///
    /// # Errors
    /// [`Rejection::NeedsClusterVersion`] until the upgrade that introduced the command is finalized.
    pub fn check_command_version(&self, command: &Command) -> Result<(), Rejection> {
        let needed = command.min_version();
        let current = self.cluster_version();
        if needed > current {
            return Err(Rejection::NeedsClusterVersion { needed, current });
        }
        Ok(())
    }
}

/// A command, or a part of one.
trait MinVersion {
    /// Returns the first cluster version in which every node applies the value correctly.
    fn min_version(&self) -> u32;
}

fn highest<'a, T: MinVersion + 'a>(parts: impl IntoIterator<Item = &'a T>) -> u32 {
    parts.into_iter().map(T::min_version).fold(UNVERSIONED, u32::max)
}

impl MinVersion for Command {
    fn min_version(&self) -> u32 {
        match self {
            Self::Database(command) => command.min_version(),
            Self::Files(command) => command.min_version(),
            Self::Consul(command) => command.min_version(),
            Self::PutSetting { key, value } if key == UPGRADE_HELD.key() && *value == true => {
                Feature::UpgradeHold.since()
            }
            Self::SwapSetting { .. } | Self::RemoveNodeAmong { .. } => Feature::ConditionalCommands.since(),
            Self::Bootstrap { .. }
            | Self::CreateToken(_)
            | Self::RevokeToken(_)
            | Self::RegisterNode { .. }
            | Self::RemoveNode(_)
            | Self::RotateCertificates
            | Self::DeclareNode { .. }
            | Self::PutSetting { .. } => UNVERSIONED,
        }
    }
}

impl MinVersion for DatabaseCommand {
    fn min_version(&self) -> u32 {
        match self {
            Self::Claim { kind, .. } => match kind {
                ChangeKind::Failover | ChangeKind::Switchover(_) | ChangeKind::QuorumMembers(_) => UNVERSIONED,
            },
            Self::SkipTimelines { .. } => Feature::TimelineSkips.since(),
            Self::AddMember { .. } => Feature::DataNodes.since(),
            Self::Bootstrap { .. }
            | Self::Switchover { .. }
            | Self::Upgrade { .. }
            | Self::Identify { .. }
            | Self::Choose { .. }
            | Self::Commit { .. } => UNVERSIONED,
        }
    }
}

impl MinVersion for FilesCommand {
    fn min_version(&self) -> u32 {
        match self {
            Self::Change { unix_ms: Some(_), .. } => Feature::FileChangeTimes.since(),
            Self::Change { steps, .. } | Self::Stage { steps, .. } => highest(steps),
            Self::DateVersions { .. } | Self::ReleaseVersions { .. } => Feature::FileHistoryRelease.since(),
        }
    }
}

impl MinVersion for Step {
    fn min_version(&self) -> u32 {
        match self {
            Self::ReplaceTree { entries, expected, .. } => {
                let of_entries = highest(entries.iter().map(|(_, entry)| entry));
                of_entries.max(expected.min_version())
            }
            Self::ExtendTree { entries, .. } => highest(entries.iter().map(|(_, entry)| entry)),
            Self::Put { entry, expected, .. } => entry.min_version().max(expected.min_version()),
            Self::Remove { expected, .. } | Self::Rename { expected, .. } => expected.min_version(),
        }
    }
}

impl MinVersion for Entry {
    fn min_version(&self) -> u32 {
        match self {
            Self::File(file) => match file.layout {
                Layout::Whole | Layout::Listed => UNVERSIONED,
            },
            Self::Directory { .. } | Self::Symlink { .. } => UNVERSIONED,
        }
    }
}

impl MinVersion for Expected {
    fn min_version(&self) -> u32 {
        match self {
            Self::Anything | Self::Nothing | Self::Version(_) | Self::Childless => UNVERSIONED,
        }
    }
}

impl MinVersion for ConsulCommand {
    fn min_version(&self) -> u32 {
        match self {
            Self::Kv(operation) => operation.min_version(),
            Self::Txn(operations) => highest(operations),
            Self::CreateSession(session) => match session.behavior {
                Behavior::Release | Behavior::Delete => UNVERSIONED,
            },
            Self::Register(registration) => highest(&registration.checks),
            Self::UpdateCheck { status, .. } => status.min_version(),
            Self::BeginRestart { .. } | Self::EndRestart { .. } => Feature::ConsulRestarts.since(),
            Self::EndSessions(_)
            | Self::EndSessionsOfDead { .. }
            | Self::EndLockDelays(_)
            | Self::Deregister { .. }
            | Self::DeregisterCritical { .. }
            | Self::Restore(_) => UNVERSIONED,
        }
    }
}

impl MinVersion for KvOp {
    fn min_version(&self) -> u32 {
        match self {
            Self::Set(_)
            | Self::Cas { .. }
            | Self::Lock { .. }
            | Self::Unlock { .. }
            | Self::Delete { .. }
            | Self::DeleteCas { .. }
            | Self::DeleteTree { .. }
            | Self::Get { .. }
            | Self::GetTree { .. }
            | Self::CheckIndex { .. }
            | Self::CheckSession { .. }
            | Self::CheckNotExists { .. } => UNVERSIONED,
        }
    }
}

impl MinVersion for CheckSpec {
    fn min_version(&self) -> u32 {
        let of_kind = match self.definition.kind {
            CheckKind::Passive | CheckKind::Ttl { .. } | CheckKind::Http { .. } | CheckKind::Tcp { .. } => UNVERSIONED,
        };
        of_kind.max(highest(&self.status))
    }
}

impl MinVersion for CheckStatus {
    fn min_version(&self) -> u32 {
        match self {
            Self::Passing | Self::Warning | Self::Critical => UNVERSIONED,
        }
    }
}
