//! Holds a cluster whose disks have gone back in time, so that only an operator gives up the later writes in its
//! target. The target stays unchanged, because the cluster may also be an old clone of one that still runs.

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::backup::RestoreHold;
use conclave_cluster_state::settings::RESTORE_HOLD;
use conclave_runtime::clock;

use crate::{ArchiveOptions, BackupError};

/// Returns whether an operator has decided that the cluster continues without the writes that only this target has.
pub(crate) fn has_consent(options: &ArchiveOptions, state: &ClusterState) -> bool {
    state.setting_or_default(&options.settings().discard_consent)
}

/// Holds the cluster, and returns the error with which the archiver waits. `state` must be a linearizable read.
pub(crate) async fn hold(options: &ArchiveOptions, state: &ClusterState) -> BackupError {
    // A copy that owns the target is about to follow its claim, which includes the consent.
    if state.is_copy() {
        return BackupError::UnfinishedClaim;
    }
    if !state.is_reverted() {
        tracing::warn!(
            target = options.target.location(),
            "the backup target has newer writes than this cluster; holding the cluster until an operator decides"
        );
        let hold = RestoreHold::after_revert(uuid::Uuid::new_v4(), clock::now());
        let command = RESTORE_HOLD.put_if_unchanged(state, &hold);
        if let Err(error) = options.consensus.propose(command).await {
            return error.into();
        }
    }
    BackupError::Reverted
}

/// Ends the consent of a cluster that has archived to this target, so that it does not cover a later revert.
pub(crate) async fn end_consent(options: &ArchiveOptions) -> Result<(), BackupError> {
    let state = options.consensus.state().borrow().clone();
    if has_consent(options, &state) {
        let command = options.settings().discard_consent.clear();
        options.consensus.propose(command).await?;
    }
    Ok(())
}
