//! The commands that wait for the finalization of an upgrade (docs/development/stored-data.md#adding-a-raft-command).
//!
//! A node stops at a log entry that it cannot decode, so a new command must wait until no node can go back.

use conclave_types::{CLUSTER_VERSION, Feature};

use crate::{ClusterState, Command, Rejection};

impl ClusterState {
    /// Checks that a command may be proposed. The cluster version never falls, so a stale state can only be too strict.
    ///
    /// # Errors
    /// [`Rejection::NeedsClusterVersion`] until the upgrade that introduced the command is finalized.
    pub fn check_command_version(&self, command: &Command) -> Result<(), Rejection> {
        if needed_feature(command).is_none_or(|feature| self.supports(feature)) {
            return Ok(());
        }
        Err(Rejection::NeedsClusterVersion {
            needed: CLUSTER_VERSION,
            current: self.cluster_version(),
        })
    }
}

/// The match has no wildcard, so a new command does not compile until it has an arm. The test `serialized_forms` finds
/// the new variants of nested commands.
fn needed_feature(command: &Command) -> Option<Feature> {
    match command {
        Command::Bootstrap { .. }
        | Command::CreateToken(_)
        | Command::RevokeToken(_)
        | Command::RegisterNode { .. }
        | Command::RemoveNode(_)
        | Command::RemoveNodeAmong { .. }
        | Command::RotateCertificates
        | Command::DeclareNode { .. }
        | Command::Database(_)
        | Command::Files(_)
        | Command::Consul(_)
        | Command::PutSetting { .. }
        | Command::SwapSetting { .. } => None,
    }
}
