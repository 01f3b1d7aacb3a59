//! The cluster's incarnation ID.
//!
//! A cluster restored from a state backup has the same cluster ID as the original, which may still be running, for
//! example during a restore drill. The incarnation ID distinguishes the two where both would write to the same
//! location.

use conclave_cluster_state::{ClusterState, Command, Proposal, RequestId};
use conclave_runtime::clock;

const INCARNATION_SETTING: &str = "cluster.life";

/// Returns the cluster ID, followed by an ID of the restore if the cluster was restored from a backup.
pub fn cluster_incarnation(state: &ClusterState) -> String {
    let cluster = state.facts().map(|facts| facts.cluster_id.clone()).unwrap_or_default();
    match state
        .settings()
        .get(INCARNATION_SETTING)
        .and_then(|value| value.as_str())
    {
        Some(incarnation) => format!("{cluster}/{incarnation}"),
        None => cluster,
    }
}

/// Starts a new incarnation by applying the change as Raft log entry `index`.
pub(crate) fn start_new(state: &mut ClusterState, index: u64) {
    let (request, now) = (RequestId(uuid::Uuid::now_v7()), clock::now());
    let command = Command::PutSetting {
        key: INCARNATION_SETTING.into(),
        value: uuid::Uuid::new_v4().to_string().into(),
    };
    let _done = state.apply(index, Proposal::new(request, now, command));
}
