//! Injects one fault, holds its lease, and observes the cluster until it has recovered.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use conclave_cluster_state::NodeRecord;
use conclave_runtime::{FailureTimeout, Retry};
use conclave_status::{ClusterStatus, Severity};
use parking_lot::Mutex;

use crate::fault_progress::{Ending, FaultLimits, FaultProgress, is_replaced, other_failure};
use crate::lease::{LEASE_TTL, Lease, LeaseFile};
use crate::measure::Milestones;
use crate::plan::Fault;
use crate::process_fault::RESPONSE_DELAY;
use crate::protocol::{ChangeStage, FaultRequest};
use crate::run::Run;

/// Time for which writes continue before a fault and after the recovery.
const MARGIN: Duration = Duration::from_millis(500);
const WITNESS_INTERVAL: Duration = Duration::from_millis(20);
const HEALTH_INTERVAL: Duration = Duration::from_millis(200);
/// A single node that does not respond in this time has been stopped.
const SILENCE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(200);
/// How long a drill waits for the cluster to recover, beyond the objective.
const RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// One step's fault.
pub(crate) struct PlannedFault<'a> {
    pub(crate) fault: Fault,
    pub(crate) target: &'a NodeRecord,
    /// The status before the fault.
    pub(crate) before: &'a ClusterStatus,
    /// Whether the fault may end the custom workflows on its node.
    pub(crate) may_end_workflows: bool,
}

/// The course of one fault. Its times are in seconds since the start of the drill.
pub(crate) struct FaultObservation {
    pub(crate) requested_at: f64,
    pub(crate) start: f64,
    pub(crate) end: f64,
    pub(crate) took_effect: Option<bool>,
    pub(crate) was_served: Option<bool>,
    pub(crate) milestones: Milestones,
    pub(crate) healthy_at: f64,
    pub(crate) status_after: Result<ClusterStatus>,
}

/// Returns the name of the primary's node, or of the leader if the database is external.
pub(crate) fn active_node(status: &ClusterStatus) -> Option<&str> {
    let primary = status.primary().map(|node| node.name.as_str());
    primary.or(status.leader.as_ref().map(|leader| leader.name.as_str()))
}

fn postgres_process(status: &ClusterStatus, node: &str) -> Option<i32> {
    status.report(node)?.managed_postgres()?.process
}

impl Run<'_> {
    /// Returns the limits of a fault, unless it is a single event.
    pub(crate) fn limits_of(&self, fault: Fault) -> Option<FaultLimits> {
        let options = self.runner.faults;
        let duration = options.duration_of(fault)?.as_secs_f64();
        let max_pause = (self.nodes.len() > 1).then_some(self.runner.objectives.max_pause_seconds);
        // The operator's duration is exact. The default one may be too short for a failover that the objective allows.
        let extension = max_pause.filter(|_| options.duration.is_none()).unwrap_or_default();
        Some(FaultLimits {
            duration,
            max_duration: duration + extension.min(RECOVERY_GRACE_PERIOD.as_secs_f64()),
            max_pause,
            lease_ttl: LEASE_TTL.get().as_secs_f64(),
        })
    }

    pub(crate) async fn observe_fault(&self, planned: &PlannedFault<'_>) -> Result<FaultObservation> {
        let target = planned.target;
        tokio::time::sleep(MARGIN).await;
        let witness = self.nodes.iter().find(|node| node.id != target.id).unwrap_or(target);
        let timeline = self.runner.client.state(witness).await?.timeline;
        let mut milestones = Milestones::default();
        let mut observation = tokio::select! {
            observation = self.disturb(planned, witness) => observation?,
            never = self.watch_change(witness, timeline, &mut milestones) => match never {},
        };
        observation.milestones = milestones;
        tokio::time::sleep(MARGIN).await;
        let max_pause = Duration::try_from_secs_f64(self.runner.objectives.max_pause_seconds);
        self.probes.wait_for_write(max_pause.unwrap_or(Duration::MAX)).await;
        Ok(observation)
    }

    async fn disturb(&self, planned: &PlannedFault<'_>, witness: &NodeRecord) -> Result<FaultObservation> {
        let requested_at = self.now();
        let mut observation = FaultObservation {
            requested_at,
            start: requested_at,
            end: requested_at,
            took_effect: None,
            was_served: None,
            milestones: Milestones::default(),
            healthy_at: requested_at,
            status_after: Err(anyhow!("the fault has not ended")),
        };
        let ended = match self.limits_of(planned.fault) {
            Some(limits) => self.hold_fault(planned, witness, limits, &mut observation).await?,
            None => self.cause_event(planned, &mut observation).await?,
        };
        observation.end = self.now();
        observation.status_after = match ended {
            Ok(()) => self.wait_for_recovery().await,
            Err(error) => Err(error),
        };
        observation.healthy_at = self.now();
        if let Ok(after) = &observation.status_after {
            let name = planned.target.name.as_str();
            let before = planned.before;
            observation.took_effect = observation.took_effect.or(Some(match planned.fault {
                Fault::Switchover => active_node(before) != Some(name) && active_node(after) == Some(name),
                _ => postgres_process(before, name) != postgres_process(after, name),
            }));
        }
        Ok(observation)
    }

    async fn inject(&self, planned: &PlannedFault<'_>, lease: Option<Lease>) -> Result<()> {
        let request = FaultRequest {
            run: self.recorder.run,
            fault: planned.fault,
            options: self.runner.faults,
            is_dry_run: false,
            lease,
            may_end_workflows: planned.may_end_workflows,
        };
        self.runner.client.inject(planned.target, &request).await
    }

    /// Causes a switchover, or kills the database. The outer error means that nothing was disturbed.
    async fn cause_event(&self, planned: &PlannedFault<'_>, observation: &mut FaultObservation) -> Result<Result<()>> {
        self.inject(planned, None).await?;
        observation.start = self.now();
        if planned.fault == Fault::Switchover {
            let admin = self.runner.admin.on_behalf_of(self.recorder.origin.clone());
            return Ok(admin.make_active(planned.target).await.map_err(Into::into));
        }
        tokio::time::sleep(self.runner.faults.wait_for(planned.fault)).await;
        Ok(Ok(()))
    }

    /// Injects a lasting fault, and returns when it has ended. The outer error means that nothing was disturbed.
    async fn hold_fault(
        &self,
        planned: &PlannedFault<'_>,
        witness: &NodeRecord,
        limits: FaultLimits,
        observation: &mut FaultObservation,
    ) -> Result<Result<()>> {
        let mut file = LeaseFile::create(&self.runner.data_dir)?;
        let own_address = conclave_net::host_port(&self.own.address, self.own.ports.internal);
        let lease = Lease {
            id: file.id(),
            runner: (self.own.id != planned.target.id).then_some(own_address),
            // The runner ends the fault, so that it knows when that happened.
            max_duration: Duration::from_secs_f64(limits.max_duration) + LEASE_TTL.get(),
        };
        self.inject(planned, Some(lease)).await?;
        if matches!(planned.fault, Fault::Kill | Fault::Freeze) {
            tokio::time::sleep(RESPONSE_DELAY).await;
        }
        observation.start = self.now();
        let progress = Mutex::new(FaultProgress::new(limits, observation.start));
        let ending = tokio::select! {
            ending = self.wait_for_ending(&progress) => ending,
            error = self.renew_while_healthy(planned, witness, &mut file, &progress) => return Ok(Err(error)),
        };
        let progress = progress.into_inner();
        let was_served = progress.was_served(self.probes.last_write());
        observation.took_effect = Some(progress.took_effect());
        observation.was_served = was_served.map(|was_served| was_served && ending != Ending::PauseTooLong);
        Ok(match ending {
            Ending::OtherFailure(failure) => Err(anyhow!("the fault was ended because of another failure: {failure}")),
            Ending::Suspended => Err(anyhow!(
                "the drill was suspended, so its lease expired and the fault ended"
            )),
            Ending::Completed | Ending::PauseTooLong => Ok(()),
        })
    }

    async fn wait_for_ending(&self, progress: &Mutex<FaultProgress>) -> Ending {
        loop {
            if let Some(ending) = progress.lock().ending(self.now(), self.probes.last_write()) {
                return ending;
            }
            tokio::time::sleep(WITNESS_INTERVAL).await;
        }
    }

    /// Returns only if the lease cannot be written.
    async fn renew_while_healthy(
        &self,
        planned: &PlannedFault<'_>,
        witness: &NodeRecord,
        file: &mut LeaseFile,
        progress: &Mutex<FaultProgress>,
    ) -> anyhow::Error {
        loop {
            match self.check_effect(planned, witness).await {
                Ok(has_effect) => {
                    if let Err(error) = file.renew() {
                        return error;
                    }
                    progress.lock().observe(self.now(), has_effect);
                }
                Err(failure) => progress.lock().observe_failure(self.now(), failure.to_string()),
            }
            tokio::time::sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Returns whether the fault shows its effect. Fails if another node is not healthy.
    async fn check_effect(&self, planned: &PlannedFault<'_>, witness: &NodeRecord) -> Result<bool> {
        let client = &self.runner.client;
        let target = planned.target;
        if witness.id == target.id {
            let response = tokio::time::timeout(SILENCE_TIMEOUT.get(), client.state(target)).await;
            return Ok(!matches!(response, Ok(Ok(_))));
        }
        let status = client.status(witness).await?;
        if let Some(failure) = other_failure(&status, target.id) {
            bail!(failure);
        }
        match planned.fault {
            Fault::Loss => Ok(client.state(target).await?.dropped_packets > 0),
            _ => Ok(is_replaced(&status, target.id)),
        }
    }

    /// Records when the primary changes from the one on `timeline`. It never returns.
    async fn watch_change(&self, witness: &NodeRecord, timeline: u32, milestones: &mut Milestones) -> Infallible {
        while milestones.promoted.is_none() {
            // A witness that does not respond has nothing to report yet.
            if let Ok(state) = self.runner.client.state(witness).await {
                let now = Some(self.now());
                milestones.promoted = now.filter(|_| state.timeline != timeline);
                milestones.chosen = milestones
                    .chosen
                    .or(milestones.promoted)
                    .or(now.filter(|_| state.change == Some(ChangeStage::Promoting)));
                milestones.detected = milestones
                    .detected
                    .or(milestones.chosen)
                    .or(now.filter(|_| state.change.is_some()));
            }
            tokio::time::sleep(WITNESS_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Waits until no node reports an error, and returns the status.
    async fn wait_for_recovery(&self) -> Result<ClusterStatus> {
        let deadline = self.now() + self.runner.objectives.max_healing_seconds + RECOVERY_GRACE_PERIOD.as_secs_f64();
        let retry = Retry::with_interval(HEALTH_INTERVAL);
        let status = retry.run(|| self.healthy_status(), |_| self.now() < deadline).await;
        status.context("the cluster did not recover")
    }

    async fn healthy_status(&self) -> Result<ClusterStatus> {
        let mut last = None;
        for node in self.nodes {
            let status = self.runner.client.status(node).await?;
            if let Some(cause) = status.causes_from(Severity::Error).next() {
                bail!("{}: {}", cause.what, cause.why);
            }
            last = Some(status);
        }
        last.context("the cluster has no nodes")
    }
}
