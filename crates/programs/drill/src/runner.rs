//! Runs a drill: checks the cluster, injects each fault while writing through every node, and stores the report.

use std::collections::HashSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use conclave_cluster_state::NodeRecord;
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, Inspection};
use conclave_net::NodeIdentity;
use conclave_runtime::{FailureTimeout, Retry, Shutdown, ShutdownTrigger, clock};
use conclave_status::{ClusterStatus, DrillReport, Severity, StepReport};
use futures::future::join_all;
use uuid::Uuid;

use crate::client::Client;
use crate::measure::{self, Milestones, Objectives, Write};
use crate::plan::{Fault, Step};
use crate::process_fault::RESPONSE_DELAY;
use crate::protocol::{ChangeStage, FAULT_DURATION, FaultRequest, Lock};
use crate::workflows::{self, ProbeResult, Workload};

/// Interval between the writes through each node.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which writes continue before a fault and after the recovery.
const MARGIN: Duration = Duration::from_millis(500);
const WITNESS_INTERVAL: Duration = Duration::from_millis(20);
const HEALTH_INTERVAL: Duration = Duration::from_millis(200);
/// How long a drill waits for the cluster to recover, beyond the objective.
const RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(120);
/// How long a step holds the lock. A step that takes longer has left the cluster degraded, which also excludes others.
const LOCK_TTL: FailureTimeout = FailureTimeout::from_secs(20);

/// Runs drills with the identity of one node.
pub struct Runner {
    admin: AdminClient,
    client: Client,
    node_name: String,
    pub objectives: Objectives,
    /// The least severity of a cause that prevents a drill. A trial cluster may ignore warnings.
    pub refuses_from: Severity,
    /// Whether workflows run during each fault.
    pub runs_workflows: bool,
    /// Stops the drill. It then removes its workflows, and stores no report.
    pub interrupt: Option<Shutdown>,
}

/// A drill in progress.
struct Run<'a> {
    runner: &'a Runner,
    id: Uuid,
    nodes: Vec<NodeRecord>,
    started: Instant,
    next_probe: AtomicI64,
    workload: Option<Workload>,
}

/// The measurements of a drill so far.
#[derive(Default)]
struct Measurements {
    steps: Vec<StepReport>,
    writes: Vec<Write>,
    operations: Vec<ProbeResult>,
}

impl Runner {
    /// # Errors
    /// Fails if the identity's certificates cannot be used.
    pub fn new(config: &NodeConfig, identity: NodeIdentity) -> Result<Self> {
        Ok(Self {
            admin: AdminClient::new(identity.clone(), &config.node.address, config.ports.peer)?,
            client: Client::new(identity)?,
            node_name: config.node.name.clone(),
            objectives: Objectives::from_config(config),
            refuses_from: Severity::Warning,
            runs_workflows: false,
            interrupt: None,
        })
    }

    async fn inspect(&self) -> Result<(Inspection, NodeRecord)> {
        let inspection = self.admin.inspect().await?;
        let own = inspection.node(&self.node_name)?.clone();
        Ok((inspection, own))
    }

    /// Returns a plan that makes a standby active, and then the current primary again.
    pub(crate) async fn round_trip_plan(&self) -> Result<Vec<Step>> {
        let (inspection, _) = self.inspect().await?;
        let primary = inspection
            .nodes
            .iter()
            .find(|node| inspection.is_primary(node.id))
            .context("there is no primary")?;
        Ok(vec![Step::switchover_to("standby"), Step::switchover_to(&primary.name)])
    }

    /// Returns the default plan, which has every fault that the cluster supports.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn default_plan(&self) -> Result<Vec<Step>> {
        let (inspection, _) = self.inspect().await?;
        let candidates: &[&str] = match (inspection.database.replication_config.is_some(), inspection.nodes.len()) {
            (true, 1) => &["kill:primary", "kill-database:primary", "freeze:primary"],
            (true, _) => &[
                "switchover:standby",
                "kill:primary",
                "kill-database:primary",
                "freeze:primary",
                "cut:primary",
                "kill:standby",
            ],
            (false, _) => &["kill:leader", "freeze:leader", "cut:leader"],
        };
        let mut plan = Vec::new();
        for step in candidates.iter().filter_map(|step| step.parse::<Step>().ok()) {
            if self.check_step(&step).await.is_ok() {
                plan.push(step);
            }
        }
        Ok(plan)
    }

    /// Checks that a drill could start now. It changes nothing.
    ///
    /// # Errors
    /// Fails if the cluster is degraded, another drill is running, or a step is impossible.
    pub async fn check(&self, plan: &[Step]) -> Result<()> {
        let (_, own) = self.inspect().await?;
        ensure!(!self.is_locked(&own).await?, "another drill is running");
        let status = self.client.status(&own).await?;
        if let Some(cause) = status.causes_from(self.refuses_from).next() {
            bail!(
                "refusing to drill a cluster that is not healthy: {}: {}. {}",
                cause.what,
                cause.why,
                cause.remedy
            );
        }
        let has_spare_node = status.failure_tolerance > 0 || self.refuses_from > Severity::Warning;
        ensure!(
            has_spare_node,
            "refusing to drill a cluster that cannot tolerate the loss of a node"
        );
        ensure!(!plan.is_empty(), "this cluster supports none of the faults");
        for step in plan {
            self.check_step(step).await?;
        }
        Ok(())
    }

    pub(crate) async fn is_running_elsewhere(&self) -> Result<bool> {
        self.is_locked(&self.inspect().await?.1).await
    }

    async fn is_locked(&self, own: &NodeRecord) -> Result<bool> {
        Ok(self
            .client
            .state(own)
            .await?
            .lock
            .is_some_and(|lock| lock.is_held_at(clock::now())))
    }

    /// Checks that the step has a target. Roles move during a drill, so every node must support the fault.
    async fn check_step(&self, step: &Step) -> Result<()> {
        let (inspection, _) = self.inspect().await?;
        self.resolve(step).await?;
        let request = FaultRequest {
            run: Uuid::nil(),
            fault: step.fault,
            is_dry_run: true,
        };
        for node in &inspection.nodes {
            self.client
                .inject(node, &request)
                .await
                .with_context(|| format!("cannot run {step}"))?;
        }
        Ok(())
    }

    /// Returns the step's target and the current status.
    async fn resolve(&self, step: &Step) -> Result<(NodeRecord, ClusterStatus)> {
        let (inspection, own) = self.inspect().await?;
        let status = self.client.status(&own).await?;
        let successor = status.primary().and_then(|primary| inspection.successor(primary.id));
        let target = step.resolve(&status, successor.as_ref().map(|node| node.name.as_str()))?;
        Ok((inspection.node(&target.name)?.clone(), status))
    }

    /// Checks the cluster, runs the plan and stores the report. A refusal or a failure is the report's `error`.
    /// `started_by` names the command or the schedule.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable at the start, or the drill is interrupted.
    pub async fn run(&self, plan: &[Step], started_by: &str, progress: &(dyn Fn(&str) + Sync)) -> Result<DrillReport> {
        let (inspection, own) = self.inspect().await?;
        let id = self.client.state(&own).await?.last_report + 1;
        let checked = self.check(plan).await;
        let started_at = clock::now();
        let mut run = Run {
            runner: self,
            id: Uuid::now_v7(),
            nodes: inspection.nodes,
            started: Instant::now(),
            next_probe: AtomicI64::new(0),
            workload: None,
        };
        let mut measurements = Measurements::default();
        let outcome = async {
            checked?;
            if self.runs_workflows {
                run.create_workload(&own)
                    .await
                    .context("failed to prepare the workflows")?;
            }
            for step in plan {
                let running = run.step(step, progress, &mut measurements);
                self.unless_interrupted(running)
                    .await
                    .with_context(|| step.to_string())?;
            }
            self.client.delete_probes(&own).await
        };
        let outcome = outcome.await;
        let duration_seconds = measure::round(run.now());
        let error = run.clean_up(outcome).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = &error
            && self.interrupt.as_ref().is_some_and(Shutdown::is_requested)
        {
            bail!("{error}");
        }
        let Measurements {
            steps,
            writes,
            operations,
        } = measurements;
        let mut objectives = self.objectives.judge(&steps);
        if !operations.is_empty() {
            objectives.extend(workflows::judge(&operations));
        }
        let last_write = writes
            .iter()
            .filter(|write| write.is_acknowledged)
            .map(|write| write.finished)
            .fold(0.0, f64::max);
        let mut report = DrillReport {
            id,
            cluster_id: inspection.cluster_id,
            started_at,
            started_by: format!("{started_by} on {}", self.node_name),
            duration_seconds,
            passed: error.is_none() && objectives.iter().all(|objective| objective.passed),
            latency: measure::latency(&writes, if error.is_some() { duration_seconds } else { last_write }),
            error,
            objectives,
            steps,
        };
        // The caller still gets the measurements if the drill has left the cluster unable to store them.
        if let Err(error) = self.store(&report).await {
            report.passed = false;
            report
                .error
                .get_or_insert_with(|| format!("failed to store the report: {error}"));
        }
        Ok(report)
    }

    async fn store(&self, report: &DrillReport) -> Result<()> {
        for command in report.store_commands() {
            self.admin.propose(command).await?;
        }
        Ok(())
    }

    async fn unless_interrupted(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let Some(interrupt) = &self.interrupt else {
            return work.await;
        };
        interrupt
            .run_until(work)
            .await
            .context("interrupted; the current fault ends by itself")?
    }
}

impl Run<'_> {
    fn now(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// Takes or renews the lock, unless `node` knows that another drill holds it.
    async fn take_lock(&self, node: &NodeRecord) -> Result<()> {
        if let Some(lock) = self.runner.client.state(node).await?.lock {
            ensure!(
                lock.run == self.id || !lock.is_held_at(clock::now()),
                "another drill has started"
            );
        }
        let lock = Lock {
            run: self.id,
            until: clock::now() + LOCK_TTL.get(),
        };
        self.runner.admin.propose(Lock::write(Some(lock))).await?;
        Ok(())
    }

    /// Creates the workload. This is never interrupted, because a request in flight could outlast the cleanup.
    async fn create_workload(&mut self, own: &NodeRecord) -> Result<()> {
        self.take_lock(own).await?;
        let workload = Workload::connect(&self.runner.client, own, &self.nodes).await?;
        self.workload.insert(workload).create().await?;
        // No probe was written so far, which the latency chart would show as an outage.
        self.started = Instant::now();
        Ok(())
    }

    /// Removes the workload, and adds any error to the outcome. After a failure, the lock is left to expire, because a
    /// fault may still be active.
    async fn clean_up(&self, outcome: Result<()>) -> Result<()> {
        if let Some(workload) = &self.workload
            && let Err(cleanup_error) = workload.remove().await
        {
            return Err(match outcome {
                Ok(()) => cleanup_error,
                Err(error) => anyhow!("{error:#}; {cleanup_error:#}"),
            });
        }
        outcome?;
        self.runner.admin.propose(Lock::write(None)).await?;
        Ok(())
    }

    /// Runs one step. Once its fault was injected, the step is added to `measurements` even if it fails.
    async fn step(&self, step: &Step, progress: &(dyn Fn(&str) + Sync), measurements: &mut Measurements) -> Result<()> {
        let Runner { client, objectives, .. } = self.runner;
        let start = self.now();
        let trigger = ShutdownTrigger::new();
        let finished = trigger.signal();
        let writers = join_all(self.nodes.iter().map(|node| self.write_until(node, &finished)));
        let faulting = async {
            tokio::time::sleep(MARGIN).await;
            let (target, before) = self.runner.resolve(step).await?;
            progress(&format!("{step} ({})", target.name));
            self.take_lock(&target).await?;
            let witness = self.nodes.iter().find(|node| node.id != target.id).unwrap_or(&target);
            let timeline = client.state(witness).await?.timeline;
            client
                .inject(
                    &target,
                    &FaultRequest {
                        run: self.id,
                        fault: step.fault,
                        is_dry_run: false,
                    },
                )
                .await?;
            if matches!(step.fault, Fault::Kill | Fault::Freeze) {
                tokio::time::sleep(RESPONSE_DELAY).await;
            }
            let fault_start = self.now();
            let mut milestones = Milestones::default();
            let recovery = tokio::select! {
                recovery = self.wait_for_recovery(step.fault, &target) => recovery,
                never = self.watch_change(witness, timeline, &mut milestones) => match never {},
            };
            let healthy_at = self.now();
            tokio::time::sleep(MARGIN).await;
            anyhow::Ok((target, before, fault_start, milestones, recovery, healthy_at))
        };
        let faulting = async {
            let result = match &self.workload {
                Some(workload) => workload.run_during(Box::pin(faulting)).await,
                None => faulting.await.map(|observed| (observed, Ok(Vec::new()))),
            };
            trigger.fire();
            (result, self.now())
        };
        let (writes, (result, end)) = tokio::join!(writers, faulting);
        let writes: Vec<Write> = writes.into_iter().flatten().collect();
        measurements.writes.extend(&writes);
        let (observed, operations) = result?;
        let (target, before, fault_start, milestones, (fault_end, after), healthy_at) = observed;
        let acknowledged: Vec<i64> = writes
            .iter()
            .filter(|write| write.is_acknowledged)
            .map(|write| write.number)
            .collect();
        let primary = |status: &ClusterStatus| status.primary().map(|node| node.name.clone()).unwrap_or_default();
        let lost = match &after {
            Ok(_) => self.count_lost(&acknowledged).await,
            Err(_) => Ok(0),
        };
        let mut report = StepReport {
            step: step.to_string(),
            node: target.name,
            passed: false,
            start_seconds: measure::round(fault_start),
            primary_before: primary(&before),
            primary_after: after.as_ref().map(primary).unwrap_or_default(),
            pause_seconds: measure::longest_pause(&writes, start, end),
            healing_seconds: measure::round(healthy_at - fault_end),
            acknowledged: acknowledged.len(),
            failed: writes.len() - acknowledged.len(),
            lost: *lost.as_ref().unwrap_or(&0),
            phases: measure::phases(&writes, milestones, fault_start, (fault_end, healthy_at)),
        };
        let outcome = after.and(lost).and(operations);
        if let Ok(operations) = &outcome {
            let mut results = objectives.judge(std::slice::from_ref(&report));
            results.extend(workflows::judge(operations));
            report.passed = results.iter().all(|objective| objective.passed);
            measurements.operations.extend(operations);
        }
        measurements.steps.push(report);
        outcome.map(drop)
    }

    async fn write_until(&self, node: &NodeRecord, finished: &Shutdown) -> Vec<Write> {
        let mut writes = Vec::new();
        while !finished.is_requested() {
            let number = self.next_probe.fetch_add(1, Ordering::Relaxed);
            let sent = self.now();
            let is_acknowledged = self.runner.client.add_probe(node, self.id, number).await.is_ok();
            writes.push(Write {
                number,
                sent,
                finished: self.now(),
                is_acknowledged,
            });
            finished.sleep(WRITE_INTERVAL).await;
        }
        writes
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
            tokio::time::sleep(FAULT_DURATION.get()).await;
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
        for node in &self.nodes {
            let status = self.runner.client.status(node).await?;
            if let Some(cause) = status.causes_from(Severity::Error).next() {
                bail!("{}: {}", cause.what, cause.why);
            }
            last = Some(status);
        }
        last.context("the cluster has no nodes")
    }

    /// Returns how many acknowledged writes cannot be read back through every node.
    async fn count_lost(&self, acknowledged: &[i64]) -> Result<usize> {
        let mut lost = HashSet::<i64>::new();
        for node in &self.nodes {
            let stored: HashSet<i64> = self.runner.client.probes(node, self.id).await?.into_iter().collect();
            lost.extend(acknowledged.iter().filter(|number| !stored.contains(number)));
        }
        Ok(lost.len())
    }
}
