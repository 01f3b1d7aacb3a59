//! Assembles this node's member of the group: Raft with its storage and network, and the background tasks around it.
//! The network is either gRPC or simulated.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId};
use conclave_runtime::Tasks;
use openraft::network::NetSnapshot;
use openraft::{Config, RaftNetworkFactory};
use tokio::sync::watch;

use crate::compaction::{self, CompactionPolicy};
use crate::group_commit::GroupCommit;
use crate::guard::{Guard, prober, term_skips};
use crate::handle::{Leadership, ReportSource, StampSource};
use crate::leader_contact::LastLeaderContact;
use crate::leader_watch::LeaderWatch;
use crate::log_store::LogStore;
use crate::lost_entries::KeptLogs;
use crate::membership::Reconciler;
use crate::offload::Offload;
use crate::peers::Peers;
use crate::snapshot::{SnapshotFile, SnapshotStore};
use crate::state_machine::{Raft, StateMachine};
use crate::timings::Timings;
use crate::types::{Group, SnapshotMeta};
use crate::{Consensus, ConsensusError, leadership, stalled_leader};

/// The tasks that run several times a second are reported after this time without a round.
pub(crate) const MAX_TASK_AGE: Duration = Duration::from_secs(60);

/// The opened Raft log and snapshot store, and the contents of the current snapshot.
pub(crate) struct Storage {
    pub(crate) log: LogStore,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) current: Option<(SnapshotMeta, ClusterState)>,
}

/// Everything needed to start a member.
pub(crate) struct MemberComponents<N> {
    pub(crate) node_id: u64,
    pub(crate) config: Config,
    pub(crate) network: N,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) storage: Storage,
    /// The guard, which the network layer shares.
    pub(crate) guard: Guard,
    /// The node's data directory. A simulated node has none.
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) kept_logs: KeptLogs,
    pub(crate) offload: Offload,
    pub(crate) policy: CompactionPolicy,
    pub(crate) stamp_source: StampSource,
    pub(crate) report: ReportSource,
    /// Latency statistics, shared with the network layer.
    pub(crate) timings: Timings,
}

/// A running member.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) raft: Raft,
    pub(crate) consensus: Consensus,
    pub(crate) leader_contact: LastLeaderContact,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) watch: LeaderWatch,
}

/// Starts Raft and its background tasks.
///
/// # Errors
/// Fails if Raft does not start.
pub(crate) async fn start<N>(components: MemberComponents<N>, tasks: &Tasks) -> Result<Member, ConsensusError>
where
    N: RaftNetworkFactory<Group>,
    N::Network: NetSnapshot<Group, SnapshotData = SnapshotFile>,
{
    let Storage {
        log,
        snapshots,
        current,
    } = components.storage;
    let timings = components.timings;
    let log = log.write_metrics(components.node_id, timings.dispatch.clone());
    let (machine, subscriptions) =
        StateMachine::new(snapshots.clone(), current, components.offload, timings.apply.clone());
    let raft = Raft::new(
        components.node_id,
        Arc::new(components.config),
        components.network,
        log.clone(),
        machine,
    )
    .await
    .map_err(|error| ConsensusError::Storage {
        what: "start raft",
        kind: None,
        reason: error.to_string(),
    })?;
    let watch = LeaderWatch::new(
        raft.clone(),
        log.clone(),
        Arc::clone(&components.peers),
        components.guard.clone(),
    );
    let leader_contact = LastLeaderContact::default();
    let (publish, leadership) = watch::channel(Leadership::default());
    let consensus = Consensus {
        group_commit: GroupCommit::new(raft.clone(), tasks),
        raft: raft.clone(),
        me: NodeId(components.node_id),
        subscriptions,
        leadership,
        peers: components.peers,
        guard: components.guard,
        kept_logs: components.kept_logs,
        stamp_source: components.stamp_source,
        report: components.report,
        leader_contact: leader_contact.clone(),
        unreachable_leader: watch.unreachable_leader(),
        last_transfer: Arc::default(),
        timings,
    };
    prober::start(consensus.clone(), components.data_dir, tasks).await?;
    term_skips::start(consensus.clone(), tasks);
    leadership::start(raft.clone(), leader_contact.clone(), publish, tasks);
    Reconciler::start(raft.clone(), consensus.clone(), tasks);
    tasks.spawn_event_loop("leader watch", watch.clone().run(tasks.shutdown()));
    stalled_leader::start(consensus.clone(), tasks);
    compaction::start(components.policy, raft.clone(), log, snapshots.clone(), tasks);
    Ok(Member {
        raft,
        consensus,
        leader_contact,
        snapshots,
        watch,
    })
}
