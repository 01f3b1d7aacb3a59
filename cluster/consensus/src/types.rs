//! The openraft type configuration and aliases for its types.

use conclave_cluster_state::Response;
use openraft::impls::leader_id_std;

#[cfg(not(test))]
type Runtime = openraft::TokioRuntime;
/// Tests use a deterministic runtime with seeded random numbers.
#[cfg(test)]
type Runtime = crate::simulation::SimRuntime;

openraft::declare_raft_types!(
    /// The openraft type configuration. It uses standard Raft with one leader per term, so a term identifies a leader.
    pub(crate) Group:
        D = crate::encoding::EncodedProposal,
        R = Response,
        LeaderId = leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = Runtime,
);

pub(crate) type LeaderId = openraft::type_config::alias::LeaderIdOf<Group>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Group>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Group>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<Group>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Group>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Group>;
/// Watch channel of the metrics that change with a node's role or leader, and on a follower with each heartbeat.
pub(crate) type ServerMetrics =
    openraft::type_config::alias::WatchReceiverOf<Group, openraft::metrics::RaftServerMetrics<Group>>;
