//! Runs the coordinator on the Raft leader: collects its inputs and performs the actions that it returns.
//!
//! The coordinator keeps one long poll open to each node's driver, which responds when its observation changes. The
//! coordinator therefore learns of changes immediately, and an idle cluster only sends one response per node every
//! [`LONG_POLL_WAIT`]. When a node's process exits, the long poll fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::database::DatabaseState;
use conclave_cluster_state::{ClusterState, Command, NodeId};
use conclave_consensus::{Consensus, ConsensusError, Leadership, avoided_nodes, is_failover_paused};
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_runtime::{FailureTimeout, Tasks, timeout_scale};
use conclave_status::FailoverTrigger;
use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Instrument;

use crate::coordinator::{
    Action, CoordinatorView, DriverCommand, FailoverPolicy, Observation, UNRESPONSIVE_TIMEOUT_MS, decide,
    failover_trigger,
};
use crate::service::DriverClients;
use crate::tracking::{AcceptedCommands, NodeTracker, ObserveError, predecessor_timeout};

/// How long a driver keeps a long poll open if nothing changes.
const LONG_POLL_WAIT: Duration = Duration::from_millis(250);
/// Interval between requests to an unresponsive node, and between decisions while a node is unresponsive.
const DEGRADED_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between decisions while the cluster is idle. A response triggers a decision earlier.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between decisions while a change is in progress.
const CHANGE_INTERVAL: Duration = Duration::from_millis(15);
/// A node that Raft reports as unreachable has failed its probes for at least this long.
const MIN_UNREACHABLE_TIME: FailureTimeout = FailureTimeout::from_millis(1500);
/// Maximum duration of an election. It caps how much of the previous leader's silence counts towards its timeout,
/// because earlier silence is not meaningful.
const MAX_PREDECESSOR_SILENCE: FailureTimeout = FailureTimeout::from_millis(600);
/// A timer that fires later than this shows that this node itself is short of CPU time.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(20);

/// The result of a long poll: the node, the time at which the request was sent, and the response.
type PollResult = (NodeId, Duration, Result<Observation, ObserveError>);
type LongPoll = BoxFuture<'static, PollResult>;

pub(crate) struct CoordinatorTask {
    drivers: DriverClients,
    consensus: Consensus,
    tracker: NodeTracker,
    accepted: AcceptedCommands,
    /// The reference point for the times passed to the tracker.
    started: Instant,
    polls: FuturesUnordered<LongPoll>,
    in_flight: BTreeSet<NodeId>,
    is_leader: bool,
    /// The leader that this node follows.
    followed: Option<NodeId>,
    /// While this node is leader, the previous leader and the time since which it has been silent.
    predecessor: Option<(NodeId, Duration)>,
    /// The shorter timeout for the first request to the previous leader.
    predecessor_timeout: Option<Duration>,
    /// The epoch of the last switchover for which the primary was told to start a new WAL segment.
    prepared_epoch: u64,
    leadership: watch::Receiver<Leadership>,
    state: watch::Receiver<Arc<ClusterState>>,
    local_observation: watch::Receiver<Observation>,
    /// The delay until the next decision if nothing changes.
    delay: Duration,
    tasks: Tasks,
}

impl Work for CoordinatorTask {
    async fn round(&mut self) -> RoundResult {
        // The decision uses all responses that have arrived by now.
        while let Some(Some(response)) = self.polls.next().now_or_never() {
            self.handle_poll_result(response);
        }
        let leadership = self.leadership.borrow_and_update().clone();
        let is_bootstrapped = self.state.borrow_and_update().facts().is_some();
        self.track_leader(leadership.is_leader, leadership.leader);
        if leadership.is_leader && is_bootstrapped {
            self.start_polls();
            return self.decide_and_act().await;
        }
        // Observations from an earlier period as leader are no longer valid.
        self.tracker = NodeTracker::default();
        self.polls.clear();
        self.in_flight.clear();
        self.delay = Duration::MAX;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        tokio::select! {
            () = job::changed(&mut self.leadership) => {}
            () = job::changed(&mut self.state) => {}
            () = job::changed(&mut self.local_observation) => {}
            Some(response) = self.polls.next() => self.handle_poll_result(response),
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }
}

impl CoordinatorTask {
    /// Starts the job. It has no leader condition, because a follower must record which leader it follows.
    pub(crate) fn start(drivers: DriverClients, tasks: &Tasks) {
        let consensus = drivers.consensus.clone();
        let coordinator = Self {
            leadership: consensus.leadership(),
            state: consensus.state(),
            local_observation: drivers.local.observation_changes(),
            delay: IDLE_INTERVAL,
            drivers,
            consensus,
            tracker: NodeTracker::default(),
            accepted: AcceptedCommands::default(),
            started: Instant::now(),
            polls: FuturesUnordered::new(),
            in_flight: BTreeSet::new(),
            is_leader: false,
            followed: None,
            predecessor: None,
            predecessor_timeout: None,
            prepared_epoch: 0,
            tasks: tasks.clone(),
        };
        let job = Job::new("database coordinator")
            .max_age(crate::MAX_TASK_AGE)
            .handles_shutdown();
        tasks.spawn_job(job, coordinator);
    }

    /// Records which leader this node follows. A leader that was replaced because it stopped responding has been
    /// unresponsive since before its successor sent the first request, and that time counts towards its timeout.
    fn track_leader(&mut self, is_leader: bool, leader: Option<NodeId>) {
        if is_leader != self.is_leader {
            self.is_leader = is_leader;
            let silence = self.consensus.since_leader_contact().unwrap_or_default();
            let since = self
                .started
                .elapsed()
                .saturating_sub(silence.min(MAX_PREDECESSOR_SILENCE.get()));
            self.predecessor = self.followed.take().filter(|_| is_leader).map(|id| (id, since));
            self.predecessor_timeout = predecessor_timeout(silence);
        }
        if !is_leader && let Some(leader) = leader.filter(|leader| *leader != self.consensus.me()) {
            self.followed = Some(leader);
        }
    }

    /// Starts a long poll to each node that has none in flight. The local driver is read directly before every
    /// decision.
    fn start_polls(&mut self) {
        let state = Arc::clone(&self.consensus.state().borrow());
        self.tracker.retain(|id| state.nodes().contains_key(&id));
        let me = self.consensus.me();
        for id in state.nodes().keys().filter(|id| **id != me) {
            if self.in_flight.insert(*id) {
                let is_predecessor = self.predecessor.is_some_and(|(predecessor, _)| predecessor == *id);
                let poll = match self.predecessor_timeout.take_if(|_| is_predecessor) {
                    Some(timeout) => self.poll_predecessor(*id, timeout),
                    None => self.long_poll(*id),
                };
                self.polls.push(poll);
            }
        }
        for id in self.consensus.unreachable_peers() {
            if !self.tracker.has_result(id) {
                self.record_unreachable(id);
            }
        }
        let local = self.drivers.local.observation();
        self.record_response(me, self.started.elapsed(), Ok(local));
    }

    /// Records a node that loses full-size packets. It may respond to polls, but it can neither send nor receive WAL.
    fn record_unreachable(&mut self, id: NodeId) {
        let since = self.started.elapsed().saturating_sub(MIN_UNREACHABLE_TIME.get());
        self.record_response(id, since, Err(ObserveError::NoResponse));
    }

    /// Polls the previous leader, and reports it as lost if it does not respond within `timeout`.
    fn poll_predecessor(&self, id: NodeId, timeout: Duration) -> LongPoll {
        let mut poll = self.long_poll(id);
        let started = self.started;
        async move {
            let deadline = Instant::now() + timeout;
            if let Ok(result) = tokio::time::timeout_at(deadline, &mut poll).await {
                return result;
            }
            if deadline.elapsed() > MAX_TIMER_DELAY {
                return poll.await;
            }
            let normal_timeout = FailureTimeout::from_millis(UNRESPONSIVE_TIMEOUT_MS).get();
            let silent_since = started.elapsed().saturating_sub(normal_timeout);
            (id, silent_since, Err(ObserveError::NoResponse))
        }
        .boxed()
    }

    fn long_poll(&self, id: NodeId) -> LongPoll {
        let drivers = self.drivers.clone();
        let known = self.tracker.last_observation(id).cloned();
        // The first failure may only be a closed connection. An immediate retry shows whether it was.
        let pause = (self.tracker.failures(id) > 1).then_some(DEGRADED_INTERVAL);
        let started = self.started;
        let wait = known.as_ref().map_or(Duration::ZERO, |_| LONG_POLL_WAIT);
        async move {
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
            let sent_at = started.elapsed();
            let response = drivers.observe(id, known.as_ref(), wait).await;
            (id, sent_at, response)
        }
        .boxed()
    }

    fn handle_poll_result(&mut self, (id, sent_at, response): PollResult) {
        self.in_flight.remove(&id);
        if response.is_ok() && self.consensus.unreachable_peers().contains(&id) {
            return self.record_unreachable(id);
        }
        let sent_at = match self.predecessor.filter(|(predecessor, _)| *predecessor == id) {
            // After its first response, the previous leader is treated like any other node.
            Some(_) if response.is_ok() => {
                self.predecessor = None;
                sent_at
            }
            Some((_, silent_since)) => sent_at.min(silent_since),
            None => sent_at,
        };
        self.record_response(id, sent_at, response);
    }

    fn record_response(&mut self, id: NodeId, sent_at: Duration, response: Result<Observation, ObserveError>) {
        let state = self.consensus.state();
        let state = state.borrow();
        if state.nodes().contains_key(&id) {
            let primary = state
                .database()
                .replication_config
                .as_ref()
                .map(|config| config.primary);
            self.tracker
                .record(self.started.elapsed(), sent_at, primary, id, response);
        }
    }

    /// Returns the command that starts a new WAL segment, if `actions` are the first that pause writes for a
    /// switchover. It only shortens the pause, so it is not repeated after a failure.
    fn switchover_preparation(&mut self, database: &DatabaseState, actions: &[Action]) -> Option<Action> {
        let Action::SendCommand(_, DriverCommand::Hold { epoch }) = *actions.first()? else {
            return None;
        };
        let primary = database.replication_config.as_ref()?.primary;
        let is_first = std::mem::replace(&mut self.prepared_epoch, epoch) != epoch;
        is_first.then_some(Action::SendCommand(primary, DriverCommand::SwitchWal { epoch }))
    }

    /// Performs a slow action. A long poll that was left waiting meanwhile could time out although its node responds.
    async fn run_while_polling(&mut self, action: &Action) -> Result<(), ConsensusError> {
        let drivers = self.drivers.clone();
        let mut performing = std::pin::pin!(perform_action(&drivers, action));
        loop {
            tokio::select! {
                result = &mut performing => return result.map(drop),
                Some(response) = self.polls.next() => self.handle_poll_result(response),
            }
        }
    }

    /// Decides and performs the actions, once every node has responded or failed to respond.
    async fn decide_and_act(&mut self) -> RoundResult {
        let state = Arc::clone(&self.consensus.state().borrow());
        if !state.nodes().keys().all(|id| self.tracker.has_result(*id)) {
            self.delay = LONG_POLL_WAIT;
            return Ok(Round::NotDue);
        }
        let now = self.started.elapsed();
        let database = state.database();
        let change_age_ms = self.tracker.change_age_ms(now, database.change.as_ref());
        let nodes = self.tracker.snapshot(now);
        let members = state.members();
        let view = CoordinatorView {
            me: self.consensus.me(),
            database,
            members: &members,
            nodes: &nodes,
            change_age_ms,
            policy: &FailoverPolicy {
                is_paused: is_failover_paused(&state),
                avoided: avoided_nodes(&state),
                timeout_scale: timeout_scale().into(),
            },
        };
        let mut actions = decide(&view);
        let trigger = failover_trigger(&view, &actions);
        if let Some(preparation) = self.switchover_preparation(database, &actions) {
            self.run_while_polling(&preparation).await?;
            self.tracker.reset_change_age();
            self.delay = Duration::ZERO;
            return Ok(Round::More);
        }
        let drivers = self.drivers.clone();
        let span = database.change.as_ref().map_or_else(
            tracing::Span::none,
            |change| tracing::info_span!("replication_change", epoch = change.epoch, kind = ?change.kind),
        );
        let changing = database.replication_config.is_none() || database.change.is_some() || !actions.is_empty();
        self.accepted.remove_from(now, &mut actions);
        let performing = join_all(actions.iter().map(|action| perform_action(&drivers, action)));
        let results = performing.instrument(span).await;
        self.delay = match (changing, self.tracker.is_healthy()) {
            (true, _) => CHANGE_INTERVAL,
            (false, false) => DEGRADED_INTERVAL,
            (false, true) => IDLE_INTERVAL,
        };
        for (action, result) in actions.into_iter().zip(results) {
            let is_accepted = result.map_err(|error| format!("a replication change step failed: {error}"))?;
            if is_accepted {
                self.accepted.record(now, action);
            }
        }
        if let Some((timeline, trigger)) = trigger {
            let recording = record_trigger(self.consensus.clone(), timeline, trigger);
            self.tasks
                .spawn("failover trigger", self.tasks.until_shutdown(recording));
        }
        Ok(Round::Done)
    }
}

/// Records the trigger during the promotion. The record then does not delay the election, and the history has it when
/// the new primary appears.
async fn record_trigger(consensus: Consensus, timeline: u32, trigger: FailoverTrigger) {
    let mut states = consensus.state();
    let is_decided = |state: &Arc<ClusterState>| {
        let config = state.database().replication_config.as_ref();
        state.database().chosen.is_some() || config.is_some_and(|config| config.timeline != timeline)
    };
    let has_candidate = states.wait_for(is_decided).await.is_ok();
    if has_candidate && let Err(error) = consensus.propose(trigger.store_command(timeline)).await {
        tracing::warn!(%error, ?trigger, "failed to record the trigger of a failover");
    }
}

/// Returns `false` if a node did not accept its command.
async fn perform_action(drivers: &DriverClients, action: &Action) -> Result<bool, ConsensusError> {
    match action {
        Action::Propose(command) => {
            tracing::info!(?command, "replication change step");
            // The step is rejected if another proposer was faster. The next decision then sees the new state.
            drivers.consensus.propose(Command::Database(command.clone())).await?;
        }
        Action::SendCommand(node, order) => {
            // This is a failure of that node, whose database has its own cause in the status.
            if let Err(error) = drivers.command(*node, order).await {
                tracing::debug!(%node, ?order, %error, "a node did not accept a database command; retrying");
                return Ok(false);
            }
        }
    }
    Ok(true)
}
