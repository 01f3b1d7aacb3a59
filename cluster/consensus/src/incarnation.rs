//! The cluster's incarnation ID.
//!
//! A cluster restored from a state backup has the same cluster ID as the original, which may still be running, for
//! example during a restore drill. The incarnation ID distinguishes the two where both would write to the same
//! location. The same holds for a recovered cluster and the nodes that it has given up, which may start again.

use conclave_cluster_state::backup::Unclaimed;
use conclave_cluster_state::settings::{CLUSTER_INCARNATION, FORMER_INCARNATIONS, UNCLAIMED};
use conclave_cluster_state::{ClusterState, Command, Proposal, RequestId};
use conclave_runtime::clock;

/// Returns the cluster ID, followed by an ID of the last restore or recovery, if there was one.
pub fn cluster_incarnation(state: &ClusterState) -> String {
    let cluster = state.facts().map(|facts| facts.cluster_id.clone()).unwrap_or_default();
    match state.setting(&CLUSTER_INCARNATION) {
        Ok(Some(incarnation)) => format!("{cluster}/{incarnation}"),
        Ok(None) => cluster,
        // A restored copy must never pass for the original. The status reports the error.
        Err(_) => format!("{cluster}/unknown"),
    }
}

/// Returns whether this cluster had the name `owner` before it gave up nodes, and may take over what it owned then.
pub fn is_former_incarnation(state: &ClusterState, owner: &str) -> bool {
    let former_names = state.setting_or_default(&FORMER_INCARNATIONS);
    former_names.iter().any(|name| name == owner)
}

/// Starts a new incarnation, which is a copy until it is claimed, by applying the changes as Raft log entry `index`.
pub(crate) fn start_copy(state: &mut ClusterState, index: u64) {
    start(
        state,
        index,
        [UNCLAIMED.put(&Unclaimed::Restored), FORMER_INCARNATIONS.clear()],
    );
}

/// Starts a new incarnation that succeeds the current one. Nodes that still have the old name then lose the backups.
pub(crate) fn start_successor(state: &mut ClusterState, index: u64) {
    let mut former_names = state.setting_or_default(&FORMER_INCARNATIONS);
    former_names.push(cluster_incarnation(state));
    start(state, index, [FORMER_INCARNATIONS.put(&former_names)]);
}

fn start(state: &mut ClusterState, index: u64, changes: impl IntoIterator<Item = Command>) {
    let incarnation = CLUSTER_INCARNATION.put(&uuid::Uuid::new_v4().to_string());
    for command in changes.into_iter().chain([incarnation]) {
        let request = RequestId(uuid::Uuid::now_v7());
        let _done = state.apply(index, Proposal::new(request, clock::now(), command));
    }
}
