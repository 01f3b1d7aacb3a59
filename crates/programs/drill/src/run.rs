//! A drill in progress: it injects each fault while clients write, and keeps the stored report current.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::NodeRecord;
use conclave_runtime::{FailureTimeout, Retry, ShutdownTrigger};
use conclave_status::{ClusterStatus, DrillOutcome, DrillReport, StepReport};

use crate::fault::{PlannedFault, active_node};
use crate::measure::{self, Disturbance, MeasuredWrites};
use crate::plan::{DEFAULT_DURATION, Fault, Step};
use crate::probes::Probes;
use crate::recorder::Recorder;
use crate::restore::restore_latest;
use crate::runner::{Progress, Runner};
use crate::workflows::Workload;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the cleanup after an early stop waits for a node that can accept writes.
const CLEANUP_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(20);

pub(crate) struct Run<'a> {
    pub(crate) runner: &'a Runner,
    pub(crate) recorder: &'a Recorder<'a>,
    pub(crate) progress: Progress<'a>,
    pub(crate) own: &'a NodeRecord,
    pub(crate) nodes: &'a [NodeRecord],
    pub(crate) started: Instant,
    pub(crate) probes: Probes<'a>,
    pub(crate) workload: Option<Workload>,
    /// The writes of each step that has ended.
    pub(crate) writes: Vec<MeasuredWrites>,
    /// Whether the restore has failed, once it has ended.
    pub(crate) has_restore_failed: Option<bool>,
    pub(crate) report: DrillReport,
}

fn primary_name(status: &ClusterStatus) -> Option<String> {
    status.primary().map(|node| node.name.clone())
}

impl Run<'_> {
    pub(crate) fn now(&self) -> f64 {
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
        let nodes = self.recorder.preferred_nodes();
        let retry = Retry::with_interval(POLL_INTERVAL).give_up_after(CLEANUP_TIMEOUT.get());
        if let Err(error) = retry.run(|| self.probes.remove(&nodes), |_| true).await {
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
        if let Err(error) = self.probes.use_rest(self.own).await {
            (self.progress)(&format!("{error:#}; measuring at the internal port instead"));
        }
        let needs_address = self.probes.uses_rest || runner.via.is_some();
        if needs_address && let Some(address) = runner.user_address().await? {
            self.probes.use_address(address).await?;
        }
        if self.probes.lacks_observers() && self.nodes.len() > 1 {
            (self.progress)("fewer than three nodes reach the virtual IP; measuring it from this machine instead");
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
        let (target, before, may_end_workflows) = runner.unless_interrupted(self.wait_for_workflows(step)).await??;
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
        let replaced = active_node(&before).filter(|_| step.fault == Fault::Switchover);
        // The other nodes renew the lock during a fault, but a single node cannot.
        let unrenewed = match self.nodes {
            [_] => runner.faults.wait_for(step.fault),
            _ => DEFAULT_DURATION.get(),
        };
        self.recorder
            .begin_fault(replaced.unwrap_or(&target.name), &report, unrenewed)
            .await?;

        let planned = PlannedFault {
            fault: step.fault,
            target: &target,
            before: &before,
            may_end_workflows,
        };
        let measuring = Box::pin(self.measure_fault(&planned, &mut report));
        let result = runner.unless_interrupted(measuring).await.flatten();
        self.recorder.end_step();
        let objectives = runner.judge(std::slice::from_ref(&report));
        let has_passed = result.is_ok() && objectives.iter().all(|objective| objective.passed);
        report.passed = has_passed;
        self.report.steps[index] = report;
        result.map(|()| has_passed)
    }

    /// Waits until the step's node runs no custom workflow, or for the operator's timeout. Returns that node, the
    /// status, and whether the timeout has passed.
    async fn wait_for_workflows(&self, step: &Step) -> Result<(NodeRecord, ClusterStatus, bool)> {
        let runner = self.runner;
        let started = Instant::now();
        let mut announced = Vec::new();
        loop {
            let (target, status) = runner.resolve(step).await?;
            let workflows = runner.endangered_workflows(step, &target).await?;
            let has_timed_out = runner
                .workflow_timeout
                .is_some_and(|timeout| started.elapsed() >= timeout);
            if workflows.is_empty() || has_timed_out {
                return Ok((target, status, has_timed_out));
            }
            if workflows != announced {
                let list = workflows.join(", ");
                (self.progress)(&format!("waiting for the custom workflows on {}: {list}", target.name));
                announced = workflows;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Injects a fault, and adds each value to `report` once it has been measured.
    async fn measure_fault(&mut self, planned: &PlannedFault<'_>, report: &mut StepReport) -> Result<()> {
        let target = planned.target;
        let start = self.now();
        let trigger = ShutdownTrigger::new();
        let finished = trigger.signal();
        let faulting = async {
            let observation = self.observe_fault(planned).await;
            trigger.fire();
            (observation, self.now())
        };
        let workflows = async {
            let workload = self.workload.as_ref()?;
            Some((workload, workload.repeat_until(&finished).await))
        };
        let writing = self.probes.write_until(self.started, target.id, &finished);
        let (writes, (observation, end), workflows) = tokio::join!(writing, faulting, workflows);
        let observation = observation?;
        writes.summarize(start, end, report);
        self.writes.push(MeasuredWrites {
            start,
            end,
            writes: writes.measured().to_vec(),
        });
        report.start_seconds = measure::round(observation.start);
        let fault_seconds = measure::round(observation.end - observation.start);
        report.fault_seconds = report.fault_seconds.map(|_| fault_seconds);
        report.took_effect = observation.took_effect;
        report.was_served = observation.was_served;
        report.failures = Some(writes.explain_failures(&Disturbance {
            node: (planned.fault != Fault::Switchover).then_some(target.id),
            start: observation.requested_at,
            healthy_at: observation.healthy_at,
            max_pause: self.runner.objectives.max_pause_seconds,
        }));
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
}
