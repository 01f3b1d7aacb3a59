//! Runs one execution, from its claim to its final status.

use std::sync::Arc;
use std::time::Duration;

use conclave_auth::Permission;
use conclave_auth::Principal;
use conclave_operations::{ErrorKind, OperationError, Outcome};
use conclave_runtime::{Shutdown, ShutdownTrigger, TaskFailed, Tasks, clock, compute};
use conclave_store::{ClaimableExecution, ClaimedExecution, ExecutionEnd, Masked, Store, StoreError};
use conclave_types::{Credential, EventRecord, ExecutionStatus, GraphId, OperationId, OperationState};
use conclave_workflow::{
    Engine, Failure, FailureKind, GraphOutcome, IdSource, NextAction, Phase, Program, Settings, Topology, WorkflowCall,
};
use serde_json::Value;
use tokio::sync::{Notify, OnceCell, mpsc};
use tracing::Instrument;
use uuid::Uuid;

use crate::central::{LeaseMode, StepLease};
use crate::data::DeploymentData;
use crate::events::workflow_event;
use crate::handle::Executor;
use crate::mask::{ExecutionMask, has_confidential_values};
use crate::operation::{Attempt, AttemptResult, Receipt};
use crate::step::DeferredWrites;

/// Name of the deployment update workflow. A blueprint may define a workflow with the same name, so an execution is a
/// deployment update only if the database has an update for it.
pub(crate) const UPDATE: &str = "update";
/// Interval for polling the execution's status, in case the notification of a cancellation is lost.
pub(crate) const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Capacity of the channel for operation results that are waiting to be recorded.
const RESULT_CHANNEL_CAPACITY: usize = 256;
/// While more operations than this are running, a result waits for `BATCH_DELAY` so that it is recorded in a batch. One
/// step costs the database as much as ten results.
const BATCH_THRESHOLD: usize = 16;
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Timeout for stopping operations. They get 5 s to exit, plus some time to report their outcome.
const OPERATION_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// An execution fails when it loses this many owners in a row, each within the window.
const MAX_TAKEOVERS: i32 = 5;
const TAKEOVER_WINDOW: Duration = Duration::from_secs(120);

/// Timeout for the last database write when the run is about to stop.
pub(crate) const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Channel that carries results from the operations' tasks to the run.
type ResultChannel = (
    mpsc::Sender<(OperationId, AttemptResult)>,
    mpsc::Receiver<(OperationId, AttemptResult)>,
);

/// The reason why a run stopped early.
pub(crate) enum StopReason {
    /// Another manager owns the execution, or the execution was deleted.
    Fenced,
    /// This manager is stopping or is drained.
    Stopping,
    /// A user cancelled the execution. The status gives the kind of cancellation.
    Cancelled(ExecutionStatus),
    /// The execution cannot be run at all.
    Fatal(String),
}

impl StopReason {
    /// Returns whether this is a force-cancel or a kill, which does not wait for the operations.
    pub(crate) fn is_forced(&self) -> bool {
        matches!(self, Self::Cancelled(status) if *status != ExecutionStatus::Cancelling)
    }
}

impl From<StoreError> for StopReason {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Fenced(_) => Self::Fenced,
            other => Self::Fatal(other.to_string()),
        }
    }
}

impl From<TaskFailed> for StopReason {
    fn from(error: TaskFailed) -> Self {
        Self::Fatal(error.to_string())
    }
}

pub(crate) struct RandomIds;

impl IdSource for RandomIds {
    fn next(&mut self) -> OperationId {
        // Time-ordered IDs keep the rows of a graph adjacent in the database index.
        OperationId(Uuid::now_v7())
    }
}

pub(crate) struct Run {
    pub(crate) executor: Executor,
    pub(crate) claim: ClaimedExecution,
    /// The execution token that operations use for the REST API.
    pub(crate) token: Credential,
    /// Cached deployment data for the operations. The first operation loads it.
    pub(crate) data: Arc<OnceCell<DeploymentData>>,
    pub(crate) mask: ExecutionMask,
    /// Wakes the run when its execution is changed externally.
    pub(crate) changed: Arc<Notify>,
    pub(crate) stop: Shutdown,
    /// Cancels the operations of this run.
    operations: ShutdownTrigger,
    /// Fires when the execution passes to another owner, which continues with its running operations.
    pub(crate) handover: ShutdownTrigger,
    pub(crate) tasks: Tasks,
    results: ResultChannel,
    /// Receipts for the outcomes that the engine has received but that are not in the database yet.
    pub(crate) receipts: Vec<Receipt>,
    pub(crate) deferred: DeferredWrites,
    /// The topology of an update's previous phase, if that had nothing to do. Most of its phases are empty.
    pub(crate) unchanged_topology: Option<Box<Topology>>,
    /// Whether the last leases of a step included the deployment's directories.
    pub(crate) holds_directories: bool,
    /// The status with which the last step has ended the execution.
    pub(crate) final_status: Option<ExecutionStatus>,
}

pub(crate) fn now_ms() -> i64 {
    clock::now().as_millisecond()
}

impl Run {
    pub(crate) fn new(
        executor: Executor,
        claim: ClaimedExecution,
        token: String,
        changed: Arc<Notify>,
        stop: Shutdown,
    ) -> Self {
        let tasks = Tasks::new(format!("execution {}", claim.id));
        let mask = ExecutionMask::new(executor.store(), &executor.inner.options.secrets, claim.id);
        Self {
            mask,
            executor,
            claim,
            token: token.into(),
            data: Arc::default(),
            changed,
            handover: stop.child(),
            receipts: Vec::new(),
            deferred: DeferredWrites::default(),
            unchanged_topology: None,
            holds_directories: false,
            final_status: None,
            stop,
            operations: ShutdownTrigger::new(),
            tasks,
            results: mpsc::channel(RESULT_CHANNEL_CAPACITY),
        }
    }

    pub(crate) fn store(&self) -> &Store {
        self.executor.store()
    }

    /// Runs the execution, which was in the state `unclaimed` before its claim. Returns whether it may need another
    /// run, or an error if the database rejected the execution's end, so that it must run again.
    pub(crate) async fn run(mut self, unclaimed: ClaimableExecution) -> Result<bool, String> {
        let is_orphaned = unclaimed.owner.is_some();
        let outcome = match self.check_runnable(is_orphaned).await {
            Ok(()) => self.advance(unclaimed.holder.is_some()).await,
            rejected => rejected,
        };
        if let Err(why) = &outcome {
            self.prepare_handover(why);
        }
        let ended = match outcome {
            Ok(()) => Ok(()),
            Err(StopReason::Fenced) => {
                tracing::info!(execution = %self.claim.id, "another manager has taken over the execution");
                Ok(())
            }
            Err(StopReason::Stopping) => Err(StopReason::Stopping),
            Err(StopReason::Cancelled(_)) => self.finish(ExecutionStatus::Cancelled, None).await,
            Err(StopReason::Fatal(why)) => {
                tracing::warn!(execution = %self.claim.id, why, "failed to run an execution");
                self.finish(ExecutionStatus::Failed, Some(why)).await
            }
        };
        if ended.is_err() {
            self.release().await;
        }
        self.receipts.clear();
        self.operations.fire();
        self.tasks.stop(OPERATION_STOP_TIMEOUT).await;
        match ended {
            Err(StopReason::Fatal(why)) => Err(why),
            _ => Ok(self.final_status != Some(ExecutionStatus::Terminated)),
        }
    }

    /// Keeps the operations running if another owner will continue the execution.
    pub(crate) fn prepare_handover(&self, reason: &StopReason) {
        if matches!(reason, StopReason::Fenced | StopReason::Stopping) {
            self.handover.fire();
        }
    }

    async fn release(&self) {
        if let Err(error) = self.store().execution_release(&self.claim).await {
            tracing::info!(
                execution = %self.claim.id,
                %error,
                "failed to release an execution; another manager will take it over when this one is detected as down"
            );
        }
    }

    /// See [`retry_until_stopped`].
    pub(crate) async fn retry<T, F, Fut>(&self, work: F) -> Result<T, StopReason>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<T, StoreError>>,
    {
        retry_until_stopped(&self.stop, work).await
    }

    /// Rejects an execution that seems to crash its managers, or whose creator lost access while it was waiting.
    async fn check_runnable(&self, is_orphaned: bool) -> Result<(), StopReason> {
        let store = self.store();
        let claim = &self.claim;
        let count = || store.execution_takeover_add(claim.id, TAKEOVER_WINDOW, MAX_TAKEOVERS);
        if is_orphaned && self.retry(count).await? >= MAX_TAKEOVERS {
            return Err(StopReason::Fatal(format!(
                "the execution's manager failed {MAX_TAKEOVERS} times in a row before any operation finished, so the \
                 execution may be the cause; check the managers' logs before you resume it"
            )));
        }
        // Every tenant role has this permission. The permission to start the workflow was checked with the request.
        if claim.status == ExecutionStatus::Pending {
            let creator = self.retry(|| Principal::of_user(store, &claim.creator)).await?;
            let permitted = creator.authorize(Permission::ExecutionGet, Some(&claim.tenant));
            permitted.map_err(|error| StopReason::Fatal(error.to_string()))?;
        }
        Ok(())
    }

    async fn advance(&mut self, has_earlier_leases: bool) -> Result<(), StopReason> {
        // Another execution may have passed a secret, and events and the names of tasks quote the parameters.
        if has_confidential_values(&self.claim.parameters) {
            self.retry(|| self.mask.refresh()).await?;
        }
        let update = match self.claim.workflow.as_str() {
            UPDATE => self.retry(|| self.store().update_for_execution(&self.claim)).await?,
            _ => None,
        };
        let has_changed_deployment = update.as_ref().is_some_and(|update| update.difference.is_some());
        if has_earlier_leases && self.claim.status == ExecutionStatus::Pending {
            self.wait_for_stopping_operations().await?;
        }
        let status = self.claim.status;
        if status.is_cancelling() && !(status == ExecutionStatus::Cancelling && has_changed_deployment) {
            return Err(StopReason::Cancelled(status));
        }
        if update.is_some() {
            return self.run_program(Program::update(self.claim.parameters.clone())).await;
        }
        let claim = &self.claim;
        let declared = self
            .retry(|| {
                self.store()
                    .workflow_get(&claim.tenant, &claim.deployment, &claim.workflow)
            })
            .await?;
        let call = WorkflowCall {
            name: claim.workflow.clone(),
            plugin: declared.plugin.clone(),
            function: declared.function.clone(),
            parameters: claim.parameters.clone(),
        };
        if !Program::is_builtin(&call) {
            return self.run_plugin_workflow(&declared).await;
        }
        match Program::find(call) {
            Some(program) => self.run_program(program).await,
            None => Err(StopReason::Fatal(format!(
                "workflow {} maps to the function {}, which this manager does not provide",
                claim.workflow, declared.function
            ))),
        }
    }

    /// Runs a built-in workflow phase by phase. The progress of an earlier owner is loaded from the database.
    async fn run_program(&mut self, program: Program) -> Result<(), StopReason> {
        self.deferred.start = Some(self.start_event());
        let mut completed = Vec::new();
        loop {
            let action = program.next(&completed);
            if !matches!(action, NextAction::Graph(_)) {
                self.commit_deferred().await?;
            }
            match action {
                NextAction::Graph(name) => {
                    let phase = Box::pin(self.phase(&program, name, &completed)).await;
                    if self.final_status.is_some() {
                        return Ok(());
                    }
                    // The phase may have ended before its first step.
                    self.commit_deferred().await?;
                    if matches!(phase, Err(StopReason::Cancelled(_) | StopReason::Fatal(_))) {
                        self.record_rollback(&program, &completed).await?;
                    }
                    let phase = phase?;
                    self.record_repairs(&program, &phase).await?;
                    completed.push(phase);
                }
                NextAction::Effect(effect) => {
                    completed.push(self.effect(&program, effect).await?);
                    self.reload_deployment().await?;
                }
                NextAction::End(GraphOutcome::Succeeded) => {
                    return Box::pin(self.finish_program(&program, &completed)).await;
                }
                NextAction::End(GraphOutcome::Failed(reason)) => {
                    self.record_rollback(&program, &completed).await?;
                    let status = match self.claim.status.is_cancelling() {
                        true => ExecutionStatus::Cancelled,
                        false => ExecutionStatus::Failed,
                    };
                    return self.finish(status, Some(reason)).await;
                }
            }
        }
    }

    /// Reloads the blueprint IDs and clears the cached deployment data, so that operations see a changed deployment.
    async fn reload_deployment(&mut self) -> Result<(), StopReason> {
        let blueprints = self.retry(|| self.store().blueprints_owned(&self.claim)).await?;
        (self.claim.blueprint, self.claim.former_blueprint) = blueprints;
        self.data = Arc::default();
        self.unchanged_topology = None;
        Ok(())
    }

    fn start_event(&self) -> Masked<EventRecord> {
        let verb = if self.claim.owner_epoch > 1 {
            "Resuming"
        } else {
            "Starting"
        };
        let text = format!(
            "{verb} '{}' workflow execution{}",
            self.claim.workflow,
            self.dry_run_suffix()
        );
        self.workflow_event("workflow_started", text)
    }

    fn dry_run_suffix(&self) -> &'static str {
        if self.claim.is_dry_run { " (dry run)" } else { "" }
    }

    pub(crate) fn settings(&self) -> Settings {
        let overrides = &self.claim.settings;
        let defaults = self.executor.inner.options.settings.get();
        Settings {
            wait_after_fail: f64::from(self.claim.wait_after_fail),
            is_dry_run: self.claim.is_dry_run,
            max_retries: overrides["task_retries"].as_i64().unwrap_or(defaults.max_retries),
            retry_interval: overrides["task_retry_interval"]
                .as_f64()
                .unwrap_or(defaults.retry_interval),
            lifecycle_retries: overrides["subgraph_retries"]
                .as_i64()
                .unwrap_or(defaults.lifecycle_retries),
        }
    }

    /// Runs one graph to completion.
    async fn phase(&mut self, program: &Program, name: String, completed: &[Phase]) -> Result<Phase, StopReason> {
        let (id, mut graph, failure) = self.graph(program, &name, completed).await?;
        if self.claim.owner_epoch > 1 {
            let program = program.clone();
            let topology = self.topology().await?;
            graph = compute(move || {
                program.refresh_inputs(&mut graph, &topology);
                graph
            })
            .await?;
        }
        let has_begun = graph.tasks.iter().any(|task| task.state != OperationState::Pending);
        let consent = self.consent(program, completed, &graph).await?;
        let settings = self.settings();
        let (instances, mut engine) = compute(move || (graph.instances(), Engine::new(graph, settings))).await?;
        let make_phase = |outcome: GraphOutcome, engine: &Engine| Phase {
            name: name.clone(),
            outcome,
            instances: instances.clone(),
            ignored_failures: engine.ignored_failures().clone(),
            unknown_outcomes: engine.unknown_outcomes().clone(),
            ignored_causes: engine.ignored_causes().clone(),
            unfinished: engine.unfinished_instances(),
            unstarted: engine.unstarted_instances(),
            difference: None,
        };
        if let Some(reason) = failure {
            return Ok(make_phase(GraphOutcome::Failed(reason), &engine));
        }
        let may_remove = engine.may_remove_instances() && !program.is_undoing(completed);
        if may_remove && !has_begun && !engine.pending_removals().is_empty() {
            self.commit_deferred().await?;
            self.confirm_host_is_dead(&engine).await?;
        }
        if may_remove {
            self.protect_dependents(program, &mut engine).await?;
        }
        if engine.retries_lifecycles() && !self.protections(&self.claim.deployment).await?.covers_all_instances() {
            engine.enable_lifecycle_retries(self.topology().await?, consent.clone());
        }
        // If the workflow rolls back on cancellation, cancelling only fails the current phase. The next phase starts
        // the rollback.
        let rolls_back_on_cancel = program.rolls_back_on_cancel(completed);
        let only_force = program.is_rolling_back(completed);
        let cancelled = || "cancelled by a user".to_owned();
        if rolls_back_on_cancel && self.claim.status.is_cancelling() && engine.outcome(now_ms()).is_none() {
            self.fail_graph(id, &cancelled()).await?;
            return Ok(make_phase(GraphOutcome::Failed(cancelled()), &engine));
        }
        loop {
            if may_remove && let Err(stop) = self.check_removals(&consent, &mut engine).await {
                self.wind_down(id, engine, &stop).await;
                return Err(stop);
            }
            let step = engine.advance(now_ms(), &mut RandomIds);
            if engine.outcome(now_ms()) == Some(GraphOutcome::Succeeded) {
                let phase = make_phase(GraphOutcome::Succeeded, &engine);
                let phases = [completed, std::slice::from_ref(&phase)].concat();
                if matches!(program.next(&phases), NextAction::End(GraphOutcome::Succeeded)) {
                    self.run_last_step(id, &step).await?;
                    return Ok(phase);
                }
            }
            if !step.is_empty() {
                if let Err(stop) = self.run_step(id, &engine, &step).await {
                    self.stop_operations(&stop).await;
                    return Err(stop);
                }
                continue;
            }
            self.commit_deferred().await?;
            if let Some(outcome) = engine.outcome(now_ms()) {
                let phase = make_phase(outcome, &engine);
                if let GraphOutcome::Failed(reason) = &phase.outcome {
                    if engine.has_running_operations() {
                        self.wind_down(id, engine, &StopReason::Fatal(reason.clone())).await;
                        self.allow_new_operations();
                    }
                    self.fail_graph(id, reason).await?;
                }
                return Ok(phase);
            }
            if let Err(stop) = self.wait(&mut engine, only_force).await {
                let phase = make_phase(GraphOutcome::Failed(cancelled()), &engine);
                self.wind_down(id, engine, &stop).await;
                if !rolls_back_on_cancel || !matches!(stop, StopReason::Cancelled(ExecutionStatus::Cancelling)) {
                    return Err(stop);
                }
                self.allow_new_operations();
                self.fail_graph(id, &cancelled()).await?;
                return Ok(phase);
            }
        }
    }

    /// Lets the next phase run operations after those of this phase were cancelled.
    fn allow_new_operations(&mut self) {
        self.operations = ShutdownTrigger::new();
        self.tasks = Tasks::new(format!("execution {}", self.claim.id));
    }

    /// Marks the graph as failed, so that a manager that takes over does not resume it.
    async fn fail_graph(&mut self, id: GraphId, reason: &str) -> Result<(), StopReason> {
        self.commit_deferred().await?;
        let reason = self.mask.current().text(reason.to_owned());
        self.retry(|| self.store().graph_fail(&self.claim, id, &reason)).await
    }

    /// Cancels the operations or leaves them to the next owner. Only a forced cancellation does not wait for that.
    async fn stop_operations(&self, reason: &StopReason) {
        self.prepare_handover(reason);
        self.operations.fire();
        if !reason.is_forced() {
            self.tasks.stop(OPERATION_STOP_TIMEOUT).await;
        }
    }

    /// Stops the operations and records the results that they still report.
    async fn wind_down(&mut self, graph: GraphId, mut engine: Engine, reason: &StopReason) {
        self.stop_operations(reason).await;
        if reason.is_forced() {
            return;
        }
        self.collect_results(&mut engine);
        let step = engine.stop(now_ms(), &mut RandomIds);
        if step.is_empty() || matches!(reason, StopReason::Fenced) {
            return;
        }
        let Ok(progress) = self.progress(&step) else { return };
        let committing = Box::pin(self.commit_step(graph, &progress, &[], None));
        let recorded = tokio::time::timeout(FINAL_COMMIT_TIMEOUT, committing).await;
        if !matches!(recorded, Ok(Ok(_))) {
            tracing::info!(
                execution = %self.claim.id,
                "failed to record the results of the last operations; leaving them to the next owner"
            );
        }
    }

    /// Waits until an operation finishes, a delayed operation is due, or the execution changes.
    async fn wait(&mut self, engine: &mut Engine, only_force: bool) -> Result<(), StopReason> {
        self.executor.inner.startups.finish(self.claim.id);
        let delay = engine
            .next_wake_ms()
            .map(|at| Duration::from_millis((at - now_ms()).max(0) as u64));
        let pause = delay.unwrap_or(STATUS_POLL_INTERVAL).min(STATUS_POLL_INTERVAL);
        tokio::select! {
            () = self.stop.requested() => return Err(StopReason::Stopping),
            () = self.executor.drained() => return Err(StopReason::Stopping),
            () = self.changed.notified() => {}
            Some((id, ended)) = self.results.1.recv() => {
                self.receipts.push(apply_result(engine, id, ended));
                // Each running operation holds a sender.
                if self.results.0.strong_count() > BATCH_THRESHOLD {
                    self.stop.sleep(BATCH_DELAY).await;
                }
                self.collect_results(engine);
                return Ok(());
            }
            () = tokio::time::sleep(pause) => {
                if delay.is_some_and(|delay| delay <= pause) {
                    return Ok(());
                }
            }
        }
        self.check_cancellation(only_force).await
    }

    /// Passes all available results to the engine so that they are recorded in one step.
    fn collect_results(&mut self, engine: &mut Engine) {
        while let Ok((id, ended)) = self.results.1.try_recv() {
            self.receipts.push(apply_result(engine, id, ended));
        }
    }

    /// Checks whether the execution has been cancelled. With `only_force`, a normal cancellation is noted but does not
    /// stop the run.
    pub(crate) async fn check_cancellation(&mut self, only_force: bool) -> Result<(), StopReason> {
        let status = self.retry(|| self.store().execution_status_owned(&self.claim)).await?;
        if status.is_final() {
            return Err(StopReason::Fenced);
        }
        if status.is_cancelling() {
            self.claim.status = status;
            if !(only_force && status == ExecutionStatus::Cancelling) {
                return Err(StopReason::Cancelled(status));
            }
        }
        Ok(())
    }

    pub(crate) fn dispatch(&self, engine: &Engine, id: OperationId, lease: Option<StepLease>) {
        let Some(task) = engine.operation(id).cloned() else {
            return;
        };
        let attempt = Attempt {
            executor: self.executor.clone(),
            claim: self.claim.clone(),
            token: self.token.clone(),
            data: Arc::clone(&self.data),
            id,
            task,
            is_resumed: engine.is_interrupted(id),
            handover: self.handover.signal(),
        };
        let mask = self.mask.clone();
        let sender = self.results.0.clone();
        let stop = self.operations.signal();
        let span = tracing::Span::current();
        self.tasks.spawn("operation", async move {
            let ended = attempt
                .run(stop, &mask, LeaseMode::WithSteps(lease))
                .instrument(span)
                .await;
            if ended.outcome == Outcome::Cancelled {
                return;
            }
            // The run may have ended meanwhile; dropping the receipt then saves the outcome for the next owner.
            let _ended = sender.send((id, ended)).await;
        });
    }

    pub(crate) async fn finish(&self, status: ExecutionStatus, error: Option<String>) -> Result<(), StopReason> {
        self.finish_with_notice(status, error, None).await
    }

    /// Ends the execution. A notice becomes the event before its last one.
    pub(crate) async fn finish_with_notice(
        &self,
        status: ExecutionStatus,
        error: Option<String>,
        notice: Option<String>,
    ) -> Result<(), StopReason> {
        // The logs are flushed first, so a client that sees the final status can read all events.
        let flush = self.executor.inner.options.logs.flush();
        if self.stop.run_until(flush).await.is_none() {
            return Err(StopReason::Stopping);
        }
        let mut events = Vec::from_iter(notice.map(|text| self.workflow_event("workflow_stage", text)));
        let ExecutionEnd { status, error, event } = self.prepare_end(status, error).await?;
        events.push(event);
        let store = self.store();
        self.retry(|| store.execution_finish(&self.claim, status, error.as_ref(), &events))
            .await?;
        tracing::info!(execution = %self.claim.id, %status, "execution ended");
        Ok(())
    }

    /// Resolves the deployment's computed dependencies, and returns the end to record.
    pub(crate) async fn prepare_end(
        &self,
        status: ExecutionStatus,
        error: Option<String>,
    ) -> Result<ExecutionEnd, StopReason> {
        let cycle = match self.retry(|| Box::pin(self.resolve_dependency_targets())).await {
            Err(StopReason::Fatal(reason)) => {
                tracing::warn!(reason, "failed to resolve the targets of dependencies");
                None
            }
            resolved => resolved?,
        };
        // An uninstall succeeds despite a cycle, because it is a way out of one.
        let (status, error) = match cycle {
            Some(_) if status == ExecutionStatus::Terminated && self.claim.workflow != "uninstall" => {
                (ExecutionStatus::Failed, cycle)
            }
            _ => (status, error),
        };
        let workflow = &self.claim.workflow;
        if error.is_some() {
            self.retry(|| self.mask.refresh()).await?;
        }
        let (event, summary) = match (status, &error) {
            (ExecutionStatus::Terminated, _) => ("workflow_succeeded", "succeeded".to_owned()),
            (ExecutionStatus::Cancelled, _) => ("workflow_cancelled", "cancelled".to_owned()),
            (_, error) => (
                "workflow_failed",
                format!("failed: {}", error.as_deref().unwrap_or("unknown")),
            ),
        };
        let text = format!("'{workflow}' workflow execution {summary}{}", self.dry_run_suffix());
        Ok(ExecutionEnd {
            status,
            error: error.map(|error| self.mask.current().text(error)),
            event: self.workflow_event(event, text),
        })
    }

    pub(crate) fn workflow_event(&self, event_type: &str, message: String) -> Masked<EventRecord> {
        let manager = &self.executor.inner.options.manager_name;
        self.mask
            .current()
            .event(workflow_event(&self.claim, manager, event_type, message))
    }
}

/// Retries a database request until the run is stopped. Every write of a run is idempotent or rejected when repeated.
pub(crate) async fn retry_until_stopped<T, F>(stop: &Shutdown, request: impl Fn() -> F) -> Result<T, StopReason>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let result = stop.run_until(conclave_store::retry_on_unavailable(request)).await;
    Ok(result.ok_or(StopReason::Stopping)??)
}

fn apply_result(engine: &mut Engine, id: OperationId, ended: AttemptResult) -> Receipt {
    match ended.outcome {
        Outcome::Succeeded(result) => engine.succeeded(id, result),
        Outcome::Failed(error) => engine.failed(id, failure(&error)),
        // Operations are cancelled only when the run is ending.
        Outcome::Cancelled => {}
    }
    ended.receipt
}

fn failure(error: &OperationError) -> Failure {
    let is_outcome_unknown = error.is_outcome_unknown();
    let mut stored = error.to_wire();
    stored["is_outcome_unknown"] = is_outcome_unknown.into();
    Failure {
        is_outcome_unknown,
        kind: match error.kind {
            ErrorKind::Recoverable => FailureKind::Recoverable,
            ErrorKind::NonRecoverable => FailureKind::NonRecoverable,
            ErrorKind::Retry => FailureKind::Retry,
        },
        retry_after: error.retry_after,
        text: format!("{}: {}", error.type_name, error.message),
        error: stored,
        causes: serde_json::to_value(&error.causes).unwrap_or(Value::Null),
    }
}
