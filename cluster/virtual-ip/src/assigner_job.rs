//! The leader's job, which collects the nodes' eligibility and probes, and commits the decisions of the [`Assigner`].

use std::time::{Duration, Instant};

use conclave_cluster_state::{ClusterState, NodeId, NodeRecord};
use conclave_runtime::job::{Job, Round, RoundError, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks, clock};
use conclave_status::details::Eligibility;
use conclave_status::{DrillLock, NodeReport, Outage, OutageCause, Reachability};
use futures::future::join_all;
use jiff::Timestamp;

use crate::decide::{ASSIGNMENT, Assigner, Ports, Probes, ReachabilityTracker, Responses};
use crate::handle::{Placement, VirtualIp};

const INTERVAL: Duration = Duration::from_millis(250);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const REPORT_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(700);
/// The shortest wait for the holder, after an election that a silent leader has caused.
const MIN_REPORT_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(100);
const PROPOSAL_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);

pub(crate) struct AssignerJob {
    handle: VirtualIp,
    assigner: Assigner,
    tracker: ReachabilityTracker,
    ports: Ports,
    started: Instant,
    placement: Placement,
    /// Whether this node has not finished a round since it became the leader.
    is_new_leader: bool,
}

impl Work for AssignerJob {
    async fn round(&mut self) -> RoundResult {
        let consensus = self.handle.consensus.clone();
        let leadership = consensus.leadership().borrow().clone();
        let state = consensus.state().borrow().clone();
        self.placement = Placement::of(&state)?;
        if self.placement.address.is_none() {
            return Ok(Round::Done);
        }
        let local = self.handle.local.borrow().clone();
        if !leadership.is_leader || local.address.is_none() {
            // This node has not examined a new address yet, and would pass itself over.
            return Ok(Round::NotDue);
        }
        let known = Reachability::read(&state);
        let reachability = self.update_reachability(&state, &known);
        let own = self.handle.eligibility(&local);
        let responses = self.collect_responses(&state, own, &reachability).await;
        self.is_new_leader = false;
        let current = self.placement.assignment;
        if let Some(next) = self
            .assigner
            .decide(self.started.elapsed(), current, &responses, &reachability)
        {
            tracing::info!(?next, ?responses, "changing the assignment of the virtual IP");
            let command = ASSIGNMENT.put_if_unchanged(&state, &next);
            consensus
                .propose_in_term(leadership.term, command, PROPOSAL_TIMEOUT.get())
                .await?;
        }
        if reachability != known {
            self.store_reachability(&state, leadership.term, &known, &reachability)
                .await?;
        }
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        self.placement.changed(&self.handle.consensus).await;
    }

    fn next_delay(&self) -> Option<Duration> {
        self.placement.address.map(|_| INTERVAL)
    }

    fn suspend(&mut self) {
        self.is_new_leader = true;
        self.assigner = Assigner::new(self.handle.consensus.me());
        self.tracker = ReachabilityTracker::default();
    }
}

impl AssignerJob {
    pub(crate) fn start(handle: VirtualIp, ports: Ports, tasks: &Tasks) {
        let job = Job::new("virtual IP assignment")
            .every(IDLE_INTERVAL)
            .only_while(handle.consensus.leader_condition())
            .interruptible()
            .quiet();
        let work = Self {
            assigner: Assigner::new(handle.consensus.me()),
            tracker: ReachabilityTracker::default(),
            ports,
            handle,
            started: Instant::now(),
            placement: Placement::default(),
            is_new_leader: true,
        };
        tasks.spawn_job(job, work);
    }

    fn update_reachability(&mut self, state: &ClusterState, known: &Reachability) -> Reachability {
        if state.nodes().len() == 1 {
            // No other node is left that could see the end of a failure.
            return Reachability {
                address: known.address,
                ..Reachability::default()
            };
        }
        let probes = Probes {
            now: self.started.elapsed(),
            clock: clock::now(),
            ports: &self.ports,
            assignment: self.placement.assignment,
            reports: &self.placement.probe_reports(state),
        };
        self.tracker.update(known, &probes)
    }

    /// Stores a new result. The outage that it ends is recorded first, so that a new leader cannot miss it.
    async fn store_reachability(
        &self,
        state: &ClusterState,
        term: u64,
        known: &Reachability,
        next: &Reachability,
    ) -> Result<(), RoundError> {
        tracing::info!(?next, "the reachability of the virtual IP has changed");
        let consensus = &self.handle.consensus;
        let mut commands = Vec::new();
        if let Some(failure) = known
            .failure
            .as_ref()
            .filter(|_| known.is_outage() && !next.is_outage())
        {
            commands = outage_since(failure.since, state, consensus.me()).record_commands(state)?;
        }
        commands.push(Reachability::SETTING.put_if_unchanged(state, next));
        for command in commands {
            consensus.propose_in_term(term, command, PROPOSAL_TIMEOUT.get()).await?;
        }
        Ok(())
    }

    async fn collect_responses(
        &self,
        state: &ClusterState,
        own: Eligibility,
        reachability: &Reachability,
    ) -> Responses {
        let me = self.handle.consensus.me();
        let mut requests = Vec::new();
        for node in state.nodes().values() {
            if node.id != me
                && self
                    .assigner
                    .needs_response(node.id, own, self.placement.assignment, reachability)
            {
                requests.push(self.request_eligibility(node));
            }
        }
        let responses = join_all(requests).await;
        responses.into_iter().flatten().chain([(me, own)]).collect()
    }

    /// The holder is usually the previous leader, so its silence before the election counts towards the first timeout.
    fn report_timeout(&self) -> Duration {
        let silence = self.handle.consensus.since_leader_contact();
        let counted = silence.filter(|_| self.is_new_leader).unwrap_or_default();
        REPORT_TIMEOUT
            .get()
            .saturating_sub(counted)
            .max(MIN_REPORT_TIMEOUT.get())
    }

    /// Returns `None` if the node does not respond in time.
    async fn request_eligibility(&self, node: &NodeRecord) -> Option<(NodeId, Eligibility)> {
        if !node.alive {
            return Some((node.id, Eligibility::Unable));
        }
        let request = self.handle.consensus.report_of(node.id);
        let response = tokio::time::timeout(self.report_timeout(), request).await.ok()?;
        // A manager that has exited refuses the connection, and one that is starting has no report.
        let report: Option<NodeReport> = response.ok().and_then(|json| serde_json::from_value(json).ok());
        let details = report.as_ref().and_then(NodeReport::virtual_ip);
        Some((
            node.id,
            details.map_or(Eligibility::Unable, |details| details.eligibility),
        ))
    }
}

fn outage_since(start: Timestamp, state: &ClusterState, leader: NodeId) -> Outage {
    let end = clock::now();
    let config = state.database().replication_config.as_ref();
    let primary = state.nodes().get(&config.map_or(leader, |config| config.primary));
    let primary = primary.map(|node| node.name.clone()).unwrap_or_default();
    let fault = DrillLock::read(state).and_then(|lock| lock.fault);
    let is_drill = fault.is_some_and(|fault| (fault.from..=fault.until).contains(&start));
    Outage {
        start,
        end,
        seconds: end.duration_since(start).as_secs_f64(),
        count: 1,
        cause: OutageCause::VirtualIp,
        planned: is_drill,
        drill: is_drill,
        primary_before: primary.clone(),
        primary_after: primary,
    }
}
