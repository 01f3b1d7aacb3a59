//! Performs the actions of a rolling restart. [`conclave_status::rolling_restart`] decides them.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::{
    ROLLING_RESTART_CANCELLED, Setting, SettingError, restart_request, rolling_restart,
};
use conclave_consensus::{AdminClient, Consensus, ConsensusError};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, clock};
use conclave_status::ClusterStatus;
use conclave_status::rolling_restart::{Action, RestartOptions, RollingRestart, View};
use tokio::time::Instant;

use crate::StatusCollector;

const STATE: Setting<RollingRestart> = rolling_restart();
/// Interval at which a node checks whether a restart has begun.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the leader's actions.
const ACTION_INTERVAL: Duration = Duration::from_millis(150);
/// Interval at which a node that has not restarted yet is sent its request again.
const REQUEST_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the latest rolling restart in the replicated state.
///
/// # Errors
/// Fails if it cannot be decoded.
pub fn stored_restart(state: &ClusterState) -> Result<Option<RollingRestart>, SettingError> {
    Ok(state.setting(&STATE)?.map(RollingRestart::unless_interrupted))
}

/// Plans a rolling restart, or fails with [`ConsensusError::Setup`] if the cluster cannot be restarted now.
pub fn plan_restart(options: RestartOptions, status: &ClusterStatus) -> Result<RollingRestart, ConsensusError> {
    let id = format!("{:016x}", rand::random::<u64>());
    RollingRestart::plan(id, options, status, clock::now()).map_err(ConsensusError::Setup)
}

/// Stores a planned restart, which the leader then carries out.
pub async fn start_restart(admin: &AdminClient, mut planned: RollingRestart) -> Result<RollingRestart, ConsensusError> {
    planned.requested_by = admin.origin().cloned();
    admin.propose(STATE.put(&planned)).await?;
    Ok(planned)
}

/// The timers of the leader that drives a restart.
#[derive(Default)]
struct RestartDriver {
    /// The restart's ID and number of remaining steps, and the time at which these were first seen.
    step: Option<((Option<String>, usize), Instant)>,
    unhealthy_since: Option<Instant>,
    /// The ID of the last restart request, and the time at which it was sent.
    request: Option<(String, Instant)>,
}

impl RestartDriver {
    /// Takes the next action. Returns the new state if that was stored. After an error, the next call decides again.
    async fn advance(
        &mut self,
        admin: &AdminClient,
        restart: &RollingRestart,
        status: &ClusterStatus,
        is_cancelled: bool,
    ) -> Result<Option<RollingRestart>, ConsensusError> {
        let inspection = admin.inspect().await?;
        let action = restart.decide(&View {
            status,
            drained: &inspection.drained,
            successor: &|node| inspection.successor(node).map(|successor| successor.id),
            step_age: self.step_age(restart),
            unhealthy_for: self.unhealthy_for(restart, status),
            is_cancelled,
        });
        match action {
            Action::Wait => {}
            Action::Store(next) => return store(admin, status, *next).await.map(Some),
            Action::SetDrained(node, is_drained) => admin.set_drained(node, is_drained).await?,
            Action::MakeActive(node) => {
                if let Some(successor) = inspection.nodes.iter().find(|record| record.id == node) {
                    match admin.make_active(successor).await {
                        // Each attempt pauses writes, and `make_active` has already retried as far as that is useful.
                        Err(ConsensusError::NotMoved(reason)) => {
                            return store(admin, status, restart.failed(reason)).await.map(Some);
                        }
                        moved => moved?,
                    }
                }
            }
            Action::RequestRestart(node, request) => {
                let is_sent = |(id, at): &(String, Instant)| *id == request.id && at.elapsed() < REQUEST_INTERVAL;
                if !self.request.as_ref().is_some_and(is_sent) {
                    admin
                        .propose_in_term(status.term, restart_request().of(node).put(&request))
                        .await?;
                    self.request = Some((request.id, Instant::now()));
                }
            }
        }
        Ok(None)
    }

    fn step_age(&mut self, restart: &RollingRestart) -> Duration {
        let current = (restart.id.clone(), restart.steps.len());
        self.step.take_if(|(known, _)| *known != current);
        self.step.get_or_insert((current, Instant::now())).1.elapsed()
    }

    fn unhealthy_for(&mut self, restart: &RollingRestart, status: &ClusterStatus) -> Duration {
        if restart.new_problems(status).is_empty() {
            self.unhealthy_since = None;
            return Duration::ZERO;
        }
        self.unhealthy_since.get_or_insert_with(Instant::now).elapsed()
    }
}

async fn store(
    admin: &AdminClient,
    status: &ClusterStatus,
    mut next: RollingRestart,
) -> Result<RollingRestart, ConsensusError> {
    next.updated_at = clock::now();
    // A new leader may be the new driver, whose progress must not be overwritten.
    admin.propose_in_term(status.term, STATE.put(&next)).await?;
    Ok(next)
}

/// Starts the job that drives each rolling restart while this node is the leader.
pub fn start_restart_driver(
    name: &'static str,
    consensus: Consensus,
    collector: StatusCollector,
    admin: Arc<AdminClient>,
    tasks: &Tasks,
) {
    let work = RestartJob {
        consensus,
        collector,
        admin,
        timers: RestartDriver::default(),
        delay: IDLE_INTERVAL,
    };
    tasks.spawn_job(Job::new(name), work);
}

struct RestartJob {
    consensus: Consensus,
    collector: StatusCollector,
    admin: Arc<AdminClient>,
    timers: RestartDriver,
    delay: Duration,
}

impl Work for RestartJob {
    async fn round(&mut self) -> RoundResult {
        self.delay = IDLE_INTERVAL;
        let stored = stored_restart(&self.consensus.state().borrow())?;
        if !stored.is_some_and(|restart| restart.is_running()) {
            return Ok(Round::Done);
        }
        let status = self.collector.status().await;
        if status.leader.as_ref().map(|leader| leader.id) == Some(self.consensus.me()) {
            self.delay = ACTION_INTERVAL;
            self.advance(&status).await?;
        } else {
            self.delay = ACTION_INTERVAL * 2;
            self.timers = RestartDriver::default();
        }
        Ok(Round::Done)
    }

    fn next_delay(&self) -> Option<Duration> {
        Some(self.delay)
    }
}

impl RestartJob {
    async fn advance(&mut self, status: &ClusterStatus) -> Result<(), ConsensusError> {
        // A manager that has just started replays old states of the restart.
        let state = self.consensus.linearizable().await?;
        let Some(restart) = stored_restart(&state)?.filter(RollingRestart::is_running) else {
            return Ok(());
        };
        let is_cancelled = Some(state.setting_or_default(&ROLLING_RESTART_CANCELLED)) == restart.id;
        let admin = self.admin.on_behalf_of(restart.step_origin());
        if let Some(next) = self.timers.advance(&admin, &restart, status, is_cancelled).await?
            && next.message != restart.message
        {
            tracing::info!(step = next.message, "rolling restart");
        }
        Ok(())
    }
}
