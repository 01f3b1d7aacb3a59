//! Combines the nodes' reports into the cluster status.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use conclave_cluster_state::database::ChangeKind;
use conclave_cluster_state::{ClusterState, Hold, NodeRecord};
use conclave_consensus::{Consensus, is_failover_paused};
use conclave_runtime::{FailureTimeout, Tasks, clock};
use conclave_status::clock_skew::skews;
use conclave_status::{
    Assessment, CauseCode, ClusterStatus, DrillLock, Health, LeaderStatus, NodeStatus, Reachability, RunningDrill,
    Severity, UpgradeStatus,
};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared, join_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::drill_results::DrillResultCache;
use crate::history::Head;
use crate::peer_reports::{PeerReports, PeerResponse, ReportError};

/// How long a status waits for a new leader, so that a leadership transfer does not appear as an outage.
const ELECTION_WAIT: FailureTimeout = FailureTimeout::from_millis(300);
/// How long a node stays ready without a leader. Requests wait through an election.
const READY_GRACE_PERIOD: FailureTimeout = FailureTimeout::from_secs(1);

/// A status that several requests share.
pub(crate) struct Collected {
    /// The status that anyone may read.
    pub(crate) status: ClusterStatus,
    /// The status with other systems' error texts.
    pub(crate) detailed: ClusterStatus,
    json: OnceLock<Bytes>,
}

impl Collected {
    pub(crate) fn json(&self) -> Bytes {
        let encode = || serde_json::to_vec(&self.status).expect("a status is plain data").into();
        self.json.get_or_init(encode).clone()
    }
}

type Collection = BoxFuture<'static, Arc<Collected>>;

/// Collects the cluster status as this node sees it. Cheap to clone.
#[derive(Clone)]
pub struct StatusCollector {
    consensus: Consensus,
    peers: Arc<PeerReports>,
    in_progress: Arc<Mutex<Option<WeakShared<Collection>>>>,
    leaderless_since: watch::Receiver<Option<Instant>>,
    own_fault: Arc<Mutex<Weak<RunningDrill>>>,
    drill_results: DrillResultCache,
}

impl StatusCollector {
    pub(crate) fn start(consensus: &Consensus, tasks: &Tasks) -> Self {
        let (publish, leaderless_since) = watch::channel(Some(Instant::now()));
        tasks.spawn_event_loop(
            "quorum watch",
            tasks.until_shutdown(track_leader(consensus.clone(), publish)),
        );
        Self {
            consensus: consensus.clone(),
            peers: PeerReports::new(consensus.clone(), tasks.clone()).into(),
            in_progress: Arc::default(),
            leaderless_since,
            own_fault: Arc::default(),
            drill_results: DrillResultCache::default(),
        }
    }

    /// Returns the current status, which anyone may read. It does not wait for a node that is known not to respond.
    pub async fn status(&self) -> ClusterStatus {
        self.shared().await.status.clone()
    }

    /// Returns the status for an administrator. It includes other systems' error texts.
    pub async fn detailed_status(&self) -> ClusterStatus {
        self.shared().await.detailed.clone()
    }

    /// Shows a drill in the status for as long as `drill` exists. A node that is cut off gets no renewals of the lock.
    pub fn show_own_fault(&self, drill: &Arc<RunningDrill>) {
        *self.own_fault.lock() = Arc::downgrade(drill);
    }

    /// Returns the collection that is in progress, or starts one.
    pub(crate) fn shared(&self) -> Shared<Collection> {
        let mut in_progress = self.in_progress.lock();
        let running = in_progress.as_ref().and_then(WeakShared::upgrade);
        if let Some(running) = running.filter(|running| running.peek().is_none()) {
            return running;
        }
        let collection = self.clone().collect().boxed().shared();
        *in_progress = collection.downgrade();
        collection
    }

    async fn collect(self) -> Arc<Collected> {
        let mut leaderless = self.leaderless_since.clone();
        let since = *leaderless.borrow();
        if let Some(since) = since {
            let elected = async { leaderless.wait_for(Option::is_none).await.is_ok() };
            let _elected_or_timed_out = tokio::time::timeout_at(since + ELECTION_WAIT.get(), elected).await;
        }
        let state = self.consensus.state().borrow().clone();
        let mut status = self.without_nodes(&state);
        let nodes: Vec<&NodeRecord> = state.nodes().values().collect();
        let requests: Vec<_> = nodes.iter().map(|node| self.peers.current(node)).collect();
        let responses = join_all(requests).await;
        status.nodes = self.node_statuses(nodes.into_iter().zip(responses).collect());
        self.assess(&mut status, &state);
        Arc::new(Collected {
            status: status.clone().redacted(),
            detailed: status,
            json: OnceLock::new(),
        })
    }

    /// Returns the status from this node's own report and from what it has recently heard. It never waits for a peer,
    /// and omits those that are alive but have no recent response.
    pub(crate) async fn known_status(&self) -> ClusterStatus {
        let state = self.consensus.state().borrow().clone();
        let nodes: Vec<&NodeRecord> = state.nodes().values().collect();
        let mut responses = Vec::new();
        for node in nodes {
            let recent = self.peers.recent(node.id).await;
            let response = recent.or_else(|| (!node.alive).then(PeerResponse::marked_down));
            responses.extend(response.map(|response| (node, response)));
        }
        let mut status = self.without_nodes(&state);
        status.nodes = self.node_statuses(responses);
        self.assess(&mut status, &state);
        status.redacted()
    }

    /// Returns whether clients should be sent to this node. That depends on no peer's report.
    pub(crate) fn is_ready(&self, status: &ClusterStatus) -> bool {
        let can_serve = self.has_recent_leader() && status.own_report().is_some_and(|report| report.ready);
        let hold = self.consensus.state().borrow().hold();
        can_serve && !hold.is_some_and(Hold::is_claimed_elsewhere)
    }

    /// Returns whether this node has a leader, or has lost it so recently that requests still wait for the next one.
    pub fn has_recent_leader(&self) -> bool {
        let leaderless_since = *self.leaderless_since.borrow();
        leaderless_since.is_none_or(|since| since.elapsed() < READY_GRACE_PERIOD.get())
    }

    fn running_drill(&self, state: &ClusterState) -> Option<RunningDrill> {
        let own_fault = self.own_fault.lock().upgrade();
        let own_fault = own_fault.map(Arc::unwrap_or_clone);
        own_fault.or_else(|| RunningDrill::of(&DrillLock::read(state)?, clock::now()))
    }

    fn without_nodes(&self, state: &ClusterState) -> ClusterStatus {
        let leadership = self.consensus.leadership().borrow().clone();
        let me = self.consensus.me();
        let name_of = |id| state.nodes().get(&id).map(|node| node.name.clone());
        let leader = leadership.leader.filter(|_| leadership.has_quorum);
        ClusterStatus {
            cluster_id: state.facts().map(|facts| facts.cluster_id.clone()).unwrap_or_default(),
            status: Health::Healthy,
            answered_by: name_of(me).unwrap_or_else(|| format!("node {me}")),
            minority: !leadership.has_quorum,
            failure_tolerance: 0,
            failover_paused: is_failover_paused(state),
            held: state.is_held(),
            unclaimed: state.is_copy(),
            recovery_point: state.recovery_point(),
            upgrade: Some(UpgradeStatus::of(state)),
            leader: leader.and_then(|id| name_of(id).map(|name| LeaderStatus { id, name })),
            term: leadership.term,
            database: state.database().replication_config.clone(),
            virtual_ip: None,
            drill: self.running_drill(state),
            last_drills: self.drill_results.get(state),
            stopped_nodes: state.stopped_nodes(clock::now()),
            files_version: state.files().version(),
            causes: Vec::new(),
            nodes: Vec::new(),
        }
    }

    fn node_statuses(&self, responses: Vec<(&NodeRecord, PeerResponse)>) -> Vec<NodeStatus> {
        let readings: Vec<_> = responses.iter().map(|(_, response)| response.clock).collect();
        let me = self.consensus.me();
        let with_skews = responses.into_iter().zip(skews(&readings));
        with_skews
            .map(|((node, response), skew)| {
                let is_starting = matches!(response.report, Err(ReportError::Starting));
                let report = response.report.map_err(|error| error.to_string());
                let status = NodeStatus::from_report(node, report, skew, node.id == me);
                NodeStatus { is_starting, ..status }
            })
            .collect()
    }

    fn assess(&self, status: &mut ClusterStatus, state: &ClusterState) {
        let assessment = Assessment {
            data_nodes: state.data_nodes(),
            voters: self.consensus.voters(),
            // A switchover may have begun or ended while the reports were being collected.
            is_switching_over: is_switching_over(state) || is_switching_over(&self.consensus.state().borrow()),
            reachability: Reachability::read(state),
            hold: state.hold(),
        };
        if status.nodes.len() < state.nodes().len() {
            assessment.apply_to_partial(status);
        } else {
            assessment.apply_to(status);
        }
        self.set_start_times(status, state);
    }

    /// Gives each cause that has no start time of its own the time from the history, which is the same on all nodes.
    /// The history cannot record anything while Raft cannot commit.
    fn set_start_times(&self, status: &mut ClusterStatus, state: &ClusterState) {
        if status.causes.is_empty() {
            return;
        }
        let now = clock::now();
        let leaderless_since = self.leaderless_since.borrow().map(|since| now - since.elapsed());
        // The status must work without the history. The recorder reports a head that cannot be decoded.
        let recorded = Head::read(state).unwrap_or_default().recorded;
        let commits_failing_since = status.commits_failing_since();
        let node_causes = status.nodes.iter_mut().flat_map(|node| &mut node.causes);
        for cause in status.causes.iter_mut().chain(node_causes) {
            let is_leaderless = matches!(cause.code, CauseCode::NoQuorum | CauseCode::NoLeader);
            let known = cause.since.or(leaderless_since.filter(|_| is_leaderless));
            let measured = commits_failing_since.filter(|_| cause.severity == Severity::Critical);
            cause.since = known.or_else(|| recorded.start_of(cause)).or(measured).or(Some(now));
        }
    }
}

fn is_switching_over(state: &ClusterState) -> bool {
    let change = state.database().change.as_ref();
    // An upgrade of PostgreSQL pauses writes for longer than clients wait.
    change.is_some_and(|change| matches!(change.kind, ChangeKind::Switchover(_)) && change.upgrade.is_none())
}

async fn track_leader(consensus: Consensus, leaderless_since: watch::Sender<Option<Instant>>) {
    let mut changes = consensus.leadership();
    loop {
        let leadership = changes.borrow_and_update().clone();
        let has_leader = leadership.leader.is_some() && leadership.has_quorum;
        leaderless_since.send_modify(|since| *since = since.or(Some(Instant::now())).filter(|_| !has_leader));
        if changes.changed().await.is_err() {
            return;
        }
    }
}
