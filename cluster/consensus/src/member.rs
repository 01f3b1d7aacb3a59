//! Assembles this node's member of the group: Raft with its storage and network, and the background tasks around it.
//! The network is either gRPC or simulated.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId};
use conclave_runtime::{FailureTimeout, Shutdown, Tasks};
use openraft::async_runtime::WatchReceiver;
use openraft::network::NetSnapshot;
use openraft::{Config, Instant as _, RaftNetworkFactory, ServerState};
use tokio::sync::watch;

use crate::compaction::{self, CompactionPolicy};
use crate::group_commit::GroupCommit;
use crate::handle::{Leadership, ReportSource, StampSource};
use crate::leader_watch::LeaderWatch;
use crate::log_store::LogStore;
use crate::membership::Reconciler;
use crate::offload::Offload;
use crate::peers::Peers;
use crate::snapshot::{SnapshotFile, SnapshotStore};
use crate::state_machine::{Raft, StateMachine};
use crate::tick_scheduler::{self, LastLeaderContact, TickSchedule};
use crate::timings::Timings;
use crate::types::{Group, SnapshotMeta};
use crate::{Consensus, ConsensusError};

/// A node that has had no contact with its leader (or, as the leader, with a majority) for this long reports that it
/// has no quorum.
const QUORUM_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1000);
/// Interval between checks while there is no quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The tasks that run several times a second are reported after this time without a round.
const MAX_TASK_AGE: Duration = Duration::from_secs(60);
/// A round of compaction includes writing a snapshot.
const MAX_COMPACTION_AGE: Duration = Duration::from_secs(600);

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
    pub(crate) heartbeat_interval: Duration,
    pub(crate) network: N,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) storage: Storage,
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
    let tick_schedule = TickSchedule::new(&components.config, components.heartbeat_interval);
    let timings = components.timings;
    let log = log.write_metrics(components.node_id, timings.dispatch.clone());
    let (machine, state) = StateMachine::new(snapshots.clone(), current, components.offload, timings.apply.clone());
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
        reason: error.to_string(),
    })?;
    let watch = LeaderWatch::new(raft.clone(), log.clone(), Arc::clone(&components.peers));
    let leader_contact = LastLeaderContact::default();
    let (publish, leadership) = watch::channel(Leadership::default());
    let consensus = Consensus {
        group_commit: GroupCommit::new(raft.clone(), tasks),
        raft: raft.clone(),
        me: NodeId(components.node_id),
        state,
        leadership,
        peers: components.peers,
        stamp_source: components.stamp_source,
        report: components.report,
        leader_contact: leader_contact.clone(),
        unreachable_leader: watch.unreachable_leader(),
        last_transfer: Arc::default(),
        timings,
    };
    let shutdown = tasks.shutdown();
    tasks.spawn_periodic(
        "leadership",
        MAX_TASK_AGE,
        watch_leadership(raft.clone(), leader_contact.clone(), publish, shutdown.clone()),
    );
    tasks.spawn_periodic(
        "membership",
        MAX_TASK_AGE,
        Reconciler::new(raft.clone(), consensus.clone()).run(shutdown.clone()),
    );
    tasks.spawn_event_loop("leader watch", watch.clone().run(shutdown.clone()));
    tasks.spawn_periodic(
        "raft timers",
        MAX_TASK_AGE,
        tick_scheduler::run(tick_schedule, raft.clone(), leader_contact.clone(), shutdown.clone()),
    );
    let stall_check = crate::stalled_leader::run(consensus.clone(), shutdown.clone());
    tasks.spawn_periodic("raft log check", MAX_TASK_AGE, stall_check);
    tasks.spawn_periodic(
        "raft compaction",
        MAX_COMPACTION_AGE,
        compaction::run(components.policy, raft.clone(), log, snapshots.clone(), shutdown),
    );
    Ok(Member {
        raft,
        consensus,
        leader_contact,
        snapshots,
        watch,
    })
}

/// Derives [`Leadership`] from openraft's metrics and publishes it to the rest of the process.
async fn watch_leadership(
    raft: Raft,
    leader_contact: LastLeaderContact,
    publish: watch::Sender<Leadership>,
    shutdown: Shutdown,
) {
    let mut server_metrics = raft.server_metrics();
    let mut metrics = raft.metrics();
    loop {
        if metrics.borrow_watched().running_state.is_err() {
            break;
        }
        let (view, is_stable, pause) = current_leadership(&raft, &leader_contact);
        if view.has_quorum {
            conclave_runtime::progress::record_success();
        }
        publish.send_if_modified(|old| {
            let changed = *old != view;
            *old = view.clone();
            changed
        });
        // The full metrics change with every entry, but the server metrics do not. Only an unstable view, such as
        // that of a leader that is not ready yet, needs the full metrics.
        let progress = async {
            if is_stable {
                std::future::pending::<()>().await;
            }
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = shutdown.requested() => return,
            changed = server_metrics.changed() => if changed.is_err() { break },
            () = progress => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
    // Raft has stopped, for example after a failed write, so this node must not appear to lead.
    publish.send_modify(|view| {
        *view = Leadership {
            term: view.term,
            ..Leadership::default()
        }
    });
}

/// Returns the current leadership view, whether that view is stable until the role changes or the quorum is lost, and
/// the delay until the quorum could be lost at the earliest.
fn current_leadership(raft: &Raft, leader_contact: &LastLeaderContact) -> (Leadership, bool, Duration) {
    let role = raft.server_metrics().borrow_watched().clone();
    let metrics = raft.metrics();
    let now = metrics.borrow_watched();
    // Raft publishes its full metrics after the server metrics that wake the caller, so they may still be stale.
    let is_current = (now.vote, now.state, now.current_leader) == (role.vote, role.state, role.current_leader);
    let leader = now.current_leader.map(NodeId);
    let has_leader_role = now.state == ServerState::Leader;
    let caught_up = now
        .last_applied
        .is_some_and(|applied| applied.leader_id.term == now.current_term);
    let is_only_voter = now.membership_config.voter_ids().count() == 1;
    let since_contact = if !has_leader_role {
        leader_contact.elapsed().filter(|_| leader.is_some())
    } else if is_only_voter {
        Some(Duration::ZERO)
    } else {
        now.last_quorum_acked.map(|acked| acked.elapsed())
    };
    let remaining = since_contact.and_then(|since_contact| QUORUM_TIMEOUT.get().checked_sub(since_contact));
    let has_quorum = remaining.is_some_and(|remaining| !remaining.is_zero());
    let view = Leadership {
        term: now.current_term,
        leader,
        is_leader: has_leader_role && caught_up && has_quorum,
        has_quorum,
    };
    let is_stable = is_current && (view.is_leader || !has_leader_role);
    let pause = remaining.map_or(QUORUM_CHECK_INTERVAL, |remaining| remaining.max(QUORUM_CHECK_INTERVAL));
    (view, is_stable, pause)
}
