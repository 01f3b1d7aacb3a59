//! The cluster's incarnation ID.
//!
//! A cluster restored from a state backup has the same cluster ID as the original, which may still be running, for
//! example during a restore drill. The incarnation ID distinguishes the two where both would write to the same
//! location.

use conclave_cluster_state::backup::Unclaimed;
use conclave_cluster_state::settings::{CLUSTER_INCARNATION, UNCLAIMED};
use conclave_cluster_state::{ClusterState, Proposal, RequestId};
use conclave_runtime::clock;

/// Returns the cluster ID, followed by an ID of the restore if the cluster was restored from a backup.
pub fn cluster_incarnation(state: &ClusterState) -> String {
    let cluster = state.facts().map(|facts| facts.cluster_id.clone()).unwrap_or_default();
    match state.setting(&CLUSTER_INCARNATION) {
        Ok(Some(incarnation)) => format!("{cluster}/{incarnation}"),
        Ok(None) => cluster,
        // A restored copy must never pass for the original. The status reports the error.
        Err(_) => format!("{cluster}/unknown"),
    }
}

/// Starts a new incarnation, which is a copy until it is claimed, by applying the changes as Raft log entry `index`.
pub(crate) fn start_new(state: &mut ClusterState, index: u64) {
    let incarnation = CLUSTER_INCARNATION.put(&uuid::Uuid::new_v4().to_string());
    for command in [incarnation, UNCLAIMED.put(&Unclaimed::Restored)] {
        let request = RequestId(uuid::Uuid::now_v7());
        let _done = state.apply(index, Proposal::new(request, clock::now(), command));
    }
}
