//! TTL expiry. The leader proposes the expiry of sessions, checks and lock-delays whose timers have run out.
//!
//! Every node runs this task, but it is idle unless the node is the leader. A renewal reaches the leader as an RPC
//! ([`renew`](self::renew)) and needs no Raft log entry. It is acknowledged only after a majority has confirmed that
//! this node is still the leader. A deposed leader therefore renews nothing, and its successor restarts every timer
//! with the full duration.

mod renew;
mod timers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::consul::{CheckStatus, ConsulCommand, ConsulState};
use conclave_cluster_state::{ClusterState, Command, Interest};
use conclave_consensus::{Consensus, ConsensusError, Leadership};
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use renew::{Renewer, router};
use timers::{MonotonicTime, RETRY_INTERVAL, Timers};
pub(crate) use timers::{Renewal, Timer};

/// Timeout for committing an expiry, after which it is retried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// An expiry is retried within seconds, so one that takes this long is stuck.
const MAX_EXPIRY_AGE: Duration = Duration::from_secs(60);
/// Maximum number of sessions that one Raft log entry invalidates.
const MAX_SESSIONS_PER_ENTRY: usize = 256;

/// Tracks TTLs and proposes their expiry while this node is the leader. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct ExpiryManager {
    consensus: Consensus,
    leader_timers: Arc<Mutex<Option<LeaderTimers>>>,
    start: Instant,
}

/// The timers that a leader keeps during its term.
struct LeaderTimers {
    /// The term in which the timers are valid. In another term, a different leader may have received renewals.
    term: u64,
    /// The state with which the timers were last synchronized.
    synced_state: Arc<ClusterState>,
    timers: Timers,
}

impl ExpiryManager {
    pub(crate) fn new(consensus: Consensus) -> Self {
        Self {
            consensus,
            leader_timers: Arc::default(),
            start: Instant::now(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<LeaderTimers>> {
        self.leader_timers.lock()
    }

    fn now(&self) -> MonotonicTime {
        self.start.elapsed()
    }

    /// Returns the number of sessions whose TTL this node tracks, which is zero unless it is the leader.
    pub(crate) fn sessions(&self) -> usize {
        self.lock()
            .as_ref()
            .map_or(0, |leader_timers| leader_timers.timers.sessions())
    }

    /// Restarts a timer on this node. Returns `None` if this node is not the leader.
    pub(crate) async fn renew_as_leader(&self, timer: &Timer) -> Option<Renewal> {
        // A majority must confirm the leadership first. A renewal by a deposed leader would mislead the client.
        let state = self.consensus.linearizable().await.ok()?;
        let now = self.now();
        let renewal = self.with_timers(|_, timers| timers.renew(now, timer))?;
        let has_no_ttl = matches!(timer, Timer::Session(id)
            if state.consul().sessions().get(id).is_some_and(|session| session.ttl.is_none()));
        Some(if has_no_ttl { Renewal::Renewed } else { renewal })
    }

    /// Synchronizes the timers with the current state, then calls `work` with the term and the timers. Returns `None`
    /// if this node is not the leader.
    fn with_timers<T>(&self, work: impl FnOnce(u64, &mut Timers) -> T) -> Option<T> {
        let leadership = self.consensus.leadership().borrow().clone();
        let mut guard = self.lock();
        if !leadership.is_leader {
            *guard = None;
            return None;
        }
        // The state is read under the lock, so that the timers are never synchronized with an older state.
        let state = Arc::clone(&self.consensus.state().borrow());
        let now = self.now();
        if guard
            .as_ref()
            .is_none_or(|leader_timers| leader_timers.term != leadership.term)
        {
            let mut timers = Timers::default();
            timers.restart_all(now, state.consul());
            *guard = Some(LeaderTimers {
                term: leadership.term,
                synced_state: Arc::clone(&state),
                timers,
            });
        }
        let leader_timers = guard.as_mut()?;
        leader_timers
            .timers
            .sync(now, leader_timers.synced_state.consul(), state.consul());
        leader_timers.synced_state = state;
        Some(work(leader_timers.term, &mut leader_timers.timers))
    }

    pub(crate) fn start_job(&self, tasks: &Tasks) {
        let job = Job::new("consul expiry")
            .max_age(MAX_EXPIRY_AGE)
            .only_while(self.consensus.leader_condition())
            .handles_shutdown();
        let work = ExpiryJob {
            manager: self.clone(),
            state: self.consensus.subscribe(Interest::Catalog),
            leadership: self.consensus.leadership(),
            retry_at: None,
        };
        tasks.spawn_job(job, work);
    }

    /// Proposes the commands for expired timers. They are valid only in `term`, because a later leader may have
    /// received renewals since.
    async fn propose_expiry(&self, term: u64, state: &ConsulState, expired: Vec<Timer>) -> Result<(), ConsensusError> {
        let proposals = commands(state, &expired)
            .into_iter()
            .map(|(timers, command)| async move {
                tracing::info!(what = ?timers.first(), count = timers.len(), "TTL expired");
                let outcome = self
                    .consensus
                    .propose_in_term(term, Command::Consul(command), PROPOSE_TIMEOUT)
                    .await;
                (timers, outcome)
            });
        let mut result = Ok(());
        let mut failed = Vec::new();
        for (timers, outcome) in join_all(proposals).await {
            match outcome {
                // A rejection is not retried: the object is already gone, or another leader is responsible for it.
                Ok(_) | Err(ConsensusError::Rejected(_)) => {}
                Err(error) => {
                    failed.extend(timers);
                    result = Err(error);
                }
            }
        }
        let now = self.now();
        self.with_timers(|_, timers| failed.iter().for_each(|timer| timers.retry(now, timer)));
        result
    }
}

struct ExpiryJob {
    manager: ExpiryManager,
    state: watch::Receiver<Arc<ClusterState>>,
    leadership: watch::Receiver<Leadership>,
    /// The time by which the timers of a failed round are due again. An earlier round does not clear the failure.
    retry_at: Option<MonotonicTime>,
}

impl Work for ExpiryJob {
    async fn round(&mut self) -> RoundResult {
        self.state.mark_unchanged();
        self.leadership.mark_unchanged();
        let now = self.manager.now();
        self.retry_at.take_if(|retry_at| *retry_at <= now);
        let due = self.manager.with_timers(|term, timers| (term, timers.expired(now)));
        let (term, expired) = due.unwrap_or_default();
        if !expired.is_empty() {
            let state = Arc::clone(&self.state.borrow());
            if let Err(error) = self.manager.propose_expiry(term, state.consul(), expired).await {
                self.retry_at = Some(self.manager.now() + RETRY_INTERVAL);
                return Err(format!("failed to commit TTL expiry: {error}").into());
            }
        }
        if self.retry_at.is_some() {
            return Ok(Round::NotDue);
        }
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        tokio::select! {
            () = job::changed(&mut self.state) => {}
            () = job::changed(&mut self.leadership) => {}
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        let deadline = self
            .manager
            .lock()
            .as_ref()
            .and_then(|leader| leader.timers.next_deadline());
        let earliest = deadline.into_iter().chain(self.retry_at).min()?;
        Some(earliest.saturating_sub(self.manager.now()))
    }

    fn suspend(&mut self) {
        *self.manager.lock() = None;
        self.retry_at = None;
    }
}

/// Returns the commands for the expired timers, each with the timers that it covers.
fn commands(state: &ConsulState, expired: &[Timer]) -> Vec<(Vec<Timer>, ConsulCommand)> {
    let mut sessions = BTreeMap::new();
    let mut delays = BTreeMap::new();
    let mut commands = Vec::new();
    for timer in expired {
        match timer {
            Timer::Session(id) => {
                sessions.insert(*id, timer.clone());
            }
            Timer::Delay(number) => {
                delays.insert(*number, timer.clone());
            }
            Timer::Check(node, id) => {
                let output = state.services().node(node).and_then(|node| node.checks.get(id));
                let output = output.map(|check| check.output.clone()).unwrap_or_default();
                let command = ConsulCommand::UpdateCheck {
                    node: node.to_string(),
                    check: id.to_string(),
                    status: CheckStatus::Critical,
                    output: format!("TTL expired (last output before timeout follows): {output}"),
                };
                commands.push((vec![timer.clone()], command));
            }
            Timer::DeadMember(node) => {
                let command = ConsulCommand::EndSessionsOfDead { node: node.to_string() };
                commands.push((vec![timer.clone()], command));
            }
            Timer::Restart(node) => {
                let command = ConsulCommand::EndRestart { node: node.to_string() };
                commands.push((vec![timer.clone()], command));
            }
            Timer::Deregister(node, id, since) => {
                let command = ConsulCommand::DeregisterCritical {
                    node: node.to_string(),
                    check: id.to_string(),
                    since: *since,
                };
                commands.push((vec![timer.clone()], command));
            }
        }
    }
    let sessions: Vec<_> = sessions.into_iter().collect();
    for batch in sessions.chunks(MAX_SESSIONS_PER_ENTRY) {
        let (ids, timers): (Vec<_>, Vec<_>) = batch.iter().cloned().unzip();
        commands.push((timers, ConsulCommand::EndSessions(ids)));
    }
    if !delays.is_empty() {
        let (numbers, timers) = delays.into_iter().unzip();
        commands.push((timers, ConsulCommand::EndLockDelays(numbers)));
    }
    commands
}
