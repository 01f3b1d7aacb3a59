//! A drill in progress: it injects each fault while clients write, and keeps the stored report current.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::NodeRecord;
use conclave_runtime::{Retry, ShutdownTrigger};
use conclave_status::{ClusterStatus, DrillOutcome, DrillReport, Severity, StepReport};

use crate::measure::{self, Milestones, Write};
use crate::plan::{Fault, Step};
use crate::probes::Probes;
use crate::process_fault::RESPONSE_DELAY;
use crate::protocol::{ChangeStage, FaultRequest};
use crate::recorder::Recorder;
use crate::restore::restore_latest;
use crate::runner::{Progress, Runner};
use crate::workflows::Workload;

/// Time for which writes continue before a fault and after the recovery.
const MARGIN: Duration = Duration::from_millis(500);
/// Time for a fault that was just requested to begin, before the drill tries to cancel it.
const CANCEL_DELAY: Duration = Duration::from_secs(1);
const WITNESS_INTERVAL: Duration = Duration::from_millis(20);
const HEALTH_INTERVAL: Duration = Duration::from_millis(200);
/// How long a drill waits for the cluster to recover, beyond the objective.
const RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(120);

pub(crate) struct Run<'a> {
    pub(crate) runner: &'a Runner,
    pub(crate) recorder: &'a Recorder<'a>,
    pub(crate) progress: Progress<'a>,
    pub(crate) own: &'a NodeRecord,
    pub(crate) nodes: &'a [NodeRecord],
    pub(crate) started: Instant,
    pub(crate) probes: Probes<'a>,
    pub(crate) workload: Option<Workload>,
    /// The writes from which the pauses were measured.
    pub(crate) writes: Vec<Write>,
    /// Whether the restore has failed, once it has ended.
    pub(crate) has_restore_failed: Option<bool>,
    pub(crate) report: DrillReport,
}

/// The course of one fault. Its times are in seconds since the start of the drill.
struct FaultObservation {
    start: f64,
    end: f64,
    milestones: Milestones,
    healthy_at: f64,
    status_after: Result<ClusterStatus>,
}

fn primary_name(status: &ClusterStatus) -> Option<String> {
    status.primary().map(|node| node.name.clone())
}

impl Run<'_> {
    fn now(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// Runs the plan, removes what the drill has created, and returns the final report.
    pub(crate) async fn execute(mut self, plan: &[Step]) -> DrillReport {
        let result = Box::pin(self.run_plan(plan)).await;
        self.update_report();
        let mut errors = Vec::new();
        if let Err(error) = result {
            errors.push(format!("{error:#}"));
            self.conclude(&errors);
            // The cleanup can take long, and the operator may kill it. The caller reports a failure to store.
            if let Err(error) = self.recorder.store(&self.report).await {
                tracing::debug!("failed to store the drill's report; retrying after the cleanup: {error:#}");
            }
        }
        if let Some(workload) = &self.workload
            && let Err(error) = workload.remove().await
        {
            errors.push(format!("{error:#}"));
        }
        if let Err(error) = self.probes.remove(&self.recorder.preferred_nodes()).await {
            errors.push(format!("{error:#}"));
        }
        self.conclude(&errors);
        self.report
    }

    fn conclude(&mut self, errors: &[String]) {
        let report = &mut self.report;
        report.error = (!errors.is_empty()).then(|| errors.join("; "));
        report.passed = errors.is_empty() && report.objectives.iter().all(|objective| objective.passed);
        report.outcome = match report.passed {
            true => DrillOutcome::Passed,
            false if self.runner.interrupt.is_requested() => DrillOutcome::Interrupted,
            false => DrillOutcome::Failed,
        };
    }

    fn update_report(&mut self) {
        let now = self.now();
        let report = &mut self.report;
        report.duration_seconds = measure::round(now);
        report.latency = measure::latency(&self.writes, now);
        report.objectives = self.runner.judge(&report.steps);
        if self.runner.restore_with.is_some() {
            let failures = self.has_restore_failed.map(f64::from);
            report
                .objectives
                .push(measure::objective("failed_restores", 0.0, &[failures], f64::max));
        }
    }

    async fn store_report(&mut self) -> Result<()> {
        self.update_report();
        self.recorder
            .store(&self.report)
            .await
            .context("failed to store the report")
    }

    async fn run_plan(&mut self, plan: &[Step]) -> Result<()> {
        let runner = self.runner;
        self.store_report().await?;
        runner.check_cluster(plan).await?;
        self.prepare().await?;
        for (number, step) in (1..).zip(plan) {
            let has_passed = Box::pin(self.run_step(step)).await.with_context(|| step.to_string())?;
            let is_last = number == plan.len() && runner.restore_with.is_none();
            ensure!(
                has_passed || is_last || !runner.stops_on_failure,
                "{step} missed an objective"
            );
            self.store_report().await?;
        }
        match &runner.restore_with {
            Some(config_file) => self.restore(config_file).await,
            None => Ok(()),
        }
    }

    /// Creates the clients and the workload. This is never interrupted, because a request in flight could outlast the
    /// cleanup.
    async fn prepare(&mut self) -> Result<()> {
        let runner = self.runner;
        if runner.outdated_node(self.nodes).await?.is_none() {
            if let Err(error) = self.probes.use_rest(self.own).await {
                (self.progress)(&format!("{error:#}; measuring at the internal port instead"));
            }
            let needs_address = self.probes.uses_rest || runner.via.is_some();
            if needs_address && let Some(address) = runner.user_address().await? {
                self.probes.use_address(address).await?;
            }
        }
        self.report.via = self.probes.user_address.as_ref().map(|address| address.url.clone());
        self.report.uses_rest = self.probes.uses_rest || self.report.via.is_some();
        if runner.runs_workflows {
            let workload = Workload::connect(&runner.client, self.own, self.nodes).await?;
            let created = self.workload.insert(workload).create().await;
            created.context("failed to prepare the workflows")?;
        }
        Ok(())
    }

    async fn restore(&mut self, config_file: &Path) -> Result<()> {
        (self.progress)("restoring the latest backup");
        let recovery_point = self.runner.client.status(self.own).await?.recovery_point;
        let restoring = restore_latest(config_file, recovery_point);
        let result = self.runner.unless_interrupted(restoring).await?;
        self.has_restore_failed = Some(result.is_err());
        match result {
            Ok(restore) => self.report.restore = Some(restore),
            Err(error) => {
                // The report is public, and the error can name secrets, files and the backup target.
                (self.progress)(&format!("{error:#}"));
                bail!("failed to restore the latest backup; `conclave backup verify` shows the reason");
            }
        }
        Ok(())
    }

    /// Runs one step, and returns whether it met the objectives. The stored report names the fault before it begins.
    async fn run_step(&mut self, step: &Step) -> Result<bool> {
        let runner = self.runner;
        let (target, before) = runner.unless_interrupted(runner.resolve(step)).await??;
        (self.progress)(&format!("{step} ({})", target.name));
        if let Some(workload) = &mut self.workload {
            runner.unless_interrupted(workload.occupy(&target.name)).await??;
        }
        let mut report = StepReport {
            step: step.to_string(),
            node: target.name.clone(),
            description: runner.faults.describe(step.fault, &target.name),
            fault_seconds: runner.faults.duration_of(step.fault).map(|time| time.as_secs_f64()),
            start_seconds: measure::round(self.now()),
            primary_before: primary_name(&before).unwrap_or_default(),
            ..StepReport::default()
        };
        let index = self.report.steps.len();
        self.report.steps.push(report.clone());
        self.store_report().await?;
        let active = primary_name(&before).or(before.leader.map(|leader| leader.name));
        let replaced = active.filter(|_| step.fault == Fault::Switchover);
        let disturbed = replaced.as_deref().unwrap_or(&target.name);
        self.recorder
            .begin_fault(disturbed, runner.faults.wait_for(step.fault))
            .await?;

        let measuring = Box::pin(self.measure_fault(step.fault, &target, &mut report));
        let result = runner.unless_interrupted(measuring).await.flatten();
        let has_ended = report.pause_seconds.is_some() || self.cancel_fault(step.fault, &target).await;
        self.recorder.end_step(has_ended);
        let objectives = runner.judge(std::slice::from_ref(&report));
        let has_passed = result.is_ok() && objectives.iter().all(|objective| objective.passed);
        report.passed = has_passed;
        self.report.steps[index] = report;
        result.map(|()| has_passed)
    }

    /// Ends a network fault early. Returns whether the node is known to have no fault any more.
    async fn cancel_fault(&self, fault: Fault, target: &NodeRecord) -> bool {
        let client = &self.runner.client;
        tokio::time::sleep(CANCEL_DELAY).await;
        let has_ended = match fault {
            Fault::Cut | Fault::Loss => client.end_network_fault(target).await.is_ok(),
            Fault::Kill | Fault::Freeze => {
                let response = tokio::time::timeout(CANCEL_DELAY, client.state(target)).await;
                matches!(response, Ok(Ok(_)))
            }
            Fault::Switchover | Fault::KillDatabase => false,
        };
        if !has_ended && let Some(duration) = self.runner.faults.duration_of(fault) {
            let seconds = duration.as_secs_f64();
            (self.progress)(&format!(
                "the fault on {} ends automatically within {seconds} s",
                target.name
            ));
        }
        has_ended
    }

    /// Injects a fault, and adds each value to `report` once it has been measured.
    async fn measure_fault(&mut self, fault: Fault, target: &NodeRecord, report: &mut StepReport) -> Result<()> {
        let start = self.now();
        let trigger = ShutdownTrigger::new();
        let finished = trigger.signal();
        let faulting = async {
            let observation = self.observe_fault(fault, target).await;
            trigger.fire();
            (observation, self.now())
        };
        let workflows = async {
            let workload = self.workload.as_ref()?;
            Some((workload, workload.repeat_until(&finished).await))
        };
        let writing = self.probes.write_until(self.started, self.own.id, target.id, &finished);
        let (writes, (observation, end), workflows) = tokio::join!(writing, faulting, workflows);
        let observation = observation?;
        writes.summarize(start, end, report);
        self.writes.extend(writes.measured());
        report.start_seconds = measure::round(observation.start);
        let recovery = observation
            .status_after
            .is_ok()
            .then_some((observation.end, observation.healthy_at));
        report.phases = measure::phases(writes.measured(), observation.milestones, observation.start, recovery);
        report.primary_after = primary_name(&observation.status_after?).unwrap_or_default();
        report.healing_seconds = Some(measure::round(observation.healthy_at - observation.end));
        report.lost = Some(self.probes.count_lost(&writes.acknowledged_numbers()).await?);
        if let Some((workload, results)) = workflows {
            let fault_start = self.started + Duration::from_secs_f64(observation.start);
            report.operations = Some(workload.count(&results?, &target.name, fault_start));
        }
        Ok(())
    }

    async fn observe_fault(&self, fault: Fault, target: &NodeRecord) -> Result<FaultObservation> {
        let client = &self.runner.client;
        tokio::time::sleep(MARGIN).await;
        let witness = self.nodes.iter().find(|node| node.id != target.id).unwrap_or(target);
        let timeline = client.state(witness).await?.timeline;
        let request = FaultRequest {
            run: self.recorder.run,
            fault,
            options: self.runner.faults,
            is_dry_run: false,
        };
        client.inject(target, &request).await?;
        if matches!(fault, Fault::Kill | Fault::Freeze) {
            tokio::time::sleep(RESPONSE_DELAY).await;
        }
        let start = self.now();
        let mut milestones = Milestones::default();
        let (end, status_after) = tokio::select! {
            recovery = self.wait_for_recovery(fault, target) => recovery,
            never = self.watch_change(witness, timeline, &mut milestones) => match never {},
        };
        let healthy_at = self.now();
        tokio::time::sleep(MARGIN).await;
        if status_after.is_ok() {
            self.probes.wait_for_user_address().await;
        }
        Ok(FaultObservation {
            start,
            end,
            milestones,
            healthy_at,
            status_after,
        })
    }

    /// Records when the primary changes from the one on `timeline`. It never returns.
    async fn watch_change(
        &self,
        witness: &NodeRecord,
        timeline: u32,
        milestones: &mut Milestones,
    ) -> std::convert::Infallible {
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

    /// Waits for the fault to end and for the cluster to recover. Returns the time at which the fault ended, and the
    /// final status.
    async fn wait_for_recovery(&self, fault: Fault, target: &NodeRecord) -> (f64, Result<ClusterStatus>) {
        if fault != Fault::Switchover {
            tokio::time::sleep(self.runner.faults.wait_for(fault)).await;
        } else if let Err(error) = self.runner.admin.make_active(target).await {
            return (self.now(), Err(error.into()));
        }
        let fault_end = self.now();
        let timeout = self.runner.objectives.max_healing_seconds + RECOVERY_GRACE_PERIOD.as_secs_f64();
        let retry = Retry::with_interval(HEALTH_INTERVAL);
        let status = retry
            .run(|| self.healthy_status(), |_| self.now() < fault_end + timeout)
            .await;
        (fault_end, status.context("the cluster did not recover"))
    }

    /// Returns the status if no node reports an error.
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
