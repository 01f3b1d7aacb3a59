//! One execution, from claim to end.

use std::sync::Arc;
use std::time::Duration;

use conclave_operations::{ErrorKind, OperationError, Outcome};
use conclave_runtime::{Backoff, Shutdown, ShutdownTrigger, TaskFailed, Tasks, clock, compute};
use conclave_store::{ClaimedExecution, Store, StoreError};
use conclave_types::{EventRecord, ExecutionStatus, GraphId, OperationId};
use conclave_workflow::{
    Engine, Failure, FailureKind, IdSource, Next, Phase, Program, Settings, Verdict, WorkflowCall,
};
use serde_json::Value;
use tokio::sync::{Notify, OnceCell, mpsc};
use uuid::Uuid;

use crate::data::DeploymentData;
use crate::events::workflow_event;
use crate::handle::Executor;
use crate::operation::Attempt;

/// A blueprint may have one of its own by this name: what the record knows an update of is ours.
pub(crate) const UPDATE: &str = "update";
/// Catches a cancel whose announcement was lost.
pub(crate) const STATUS_POLL: Duration = Duration::from_secs(5);
/// Ends of operations that wait to be recorded.
const ENDS: usize = 256;
/// While more operations than this are under way, one that has ended waits so long for others: a step costs the record as much as ten of them.
const MANY: usize = 16;
const LINGER: Duration = Duration::from_millis(20);
/// Operations that are told to end get 5 s, and some more to say what came of them.
const OPERATIONS_END: Duration = Duration::from_secs(10);

/// How long the record may take when this manager is about to stop.
const LAST_WORDS: Duration = Duration::from_secs(3);

/// Operations that have ended, on their way from their tasks to the run.
type Ends = (
    mpsc::Sender<(OperationId, Outcome)>,
    mpsc::Receiver<(OperationId, Outcome)>,
);

/// Why a run stopped before its end.
pub(crate) enum Stop {
    /// Another manager owns the execution, or it is gone.
    Fenced,
    /// This manager stops.
    Stopping,
    /// A user wants it to end, in this way.
    Cancelled(ExecutionStatus),
    /// The execution cannot be run at all.
    Impossible(String),
}

impl Stop {
    /// Whether a user does not want to wait for the operations.
    pub(crate) fn is_forced(&self) -> bool {
        matches!(self, Self::Cancelled(status) if *status != ExecutionStatus::Cancelling)
    }
}

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Fenced(_) | StoreError::NotFound(_) => Self::Fenced,
            other => Self::Impossible(other.to_string()),
        }
    }
}

impl From<TaskFailed> for Stop {
    fn from(error: TaskFailed) -> Self {
        Self::Impossible(error.to_string())
    }
}

pub(crate) struct RandomIds;

impl IdSource for RandomIds {
    fn next(&mut self) -> OperationId {
        // They grow with time, so that a graph has its part of the index to itself.
        OperationId(Uuid::now_v7())
    }
}

pub(crate) struct Run {
    pub(crate) executor: Executor,
    pub(crate) claim: ClaimedExecution,
    /// For what its operations ask of the REST API.
    pub(crate) token: String,
    /// What its operations see of the deployment; read by the first of them.
    pub(crate) data: Arc<OnceCell<DeploymentData>>,
    /// Wakes the run when its execution was changed by somebody else.
    pub(crate) news: Arc<Notify>,
    pub(crate) stop: Shutdown,
    /// Ends the operations of this run.
    operations: ShutdownTrigger,
    pub(crate) tasks: Tasks,
    ends: Ends,
}

fn now_ms() -> i64 {
    clock::now().as_millisecond()
}

impl Run {
    pub(crate) fn new(
        executor: Executor,
        claim: ClaimedExecution,
        token: String,
        news: Arc<Notify>,
        stop: Shutdown,
    ) -> Self {
        let tasks = Tasks::new(format!("execution {}", claim.id));
        Self {
            executor,
            claim,
            token,
            data: Arc::default(),
            news,
            stop,
            operations: ShutdownTrigger::new(),
            tasks,
            ends: mpsc::channel(ENDS),
        }
    }

    pub(crate) fn store(&self) -> &Store {
        self.executor.store()
    }

    pub(crate) async fn run(mut self) {
        let outcome = self.advance().await;
        let ended = match outcome {
            Ok(()) => Ok(()),
            Err(Stop::Fenced) => {
                tracing::info!(execution = %self.claim.id, "another manager has taken over the execution");
                Ok(())
            }
            Err(Stop::Stopping) => Err(Stop::Stopping),
            Err(Stop::Cancelled(_)) => self.finish(ExecutionStatus::Cancelled, None).await,
            Err(Stop::Impossible(why)) => {
                tracing::warn!(execution = %self.claim.id, why, "failed to run an execution");
                self.finish(ExecutionStatus::Failed, Some(why)).await
            }
        };
        if ended.is_err() {
            self.release().await;
        }
        self.operations.fire();
        self.tasks.stop(OPERATIONS_END).await;
    }

    async fn release(&self) {
        if let Err(error) = self.store().execution_release(&self.claim).await {
            tracing::info!(execution = %self.claim.id, %error, "failed to release an execution; another manager will take it over when this one is detected as down");
        }
    }

    /// See [`patiently`].
    pub(crate) async fn patiently<T, F, Fut>(&self, work: F) -> Result<T, Stop>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<T, StoreError>>,
    {
        patiently(&self.stop, work).await
    }

    async fn advance(&mut self) -> Result<(), Stop> {
        let update = match self.claim.workflow.as_str() {
            UPDATE => self.patiently(|| self.store().update_of(&self.claim)).await?,
            _ => None,
        };
        let has_changed = update.as_ref().is_some_and(|update| update.difference.is_some());
        let status = self.claim.status;
        if status.is_cancelling() && !(status == ExecutionStatus::Cancelling && has_changed) {
            return Err(Stop::Cancelled(status));
        }
        if update.is_some() {
            return self.run_program(Program::update(self.claim.parameters.clone())).await;
        }
        let claim = &self.claim;
        let declared = self
            .patiently(|| {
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
            None => Err(Stop::Impossible(format!(
                "workflow {} maps to the function {}, which this manager does not provide",
                claim.workflow, declared.function
            ))),
        }
    }

    /// Runs a built-in workflow phase by phase. What an earlier owner has done of it is found in the record.
    async fn run_program(&mut self, program: Program) -> Result<(), Stop> {
        self.begin().await?;
        let mut past = Vec::new();
        loop {
            match program.next(&past) {
                Next::Graph(name) => past.push(self.phase(&program, name, &past).await?),
                Next::Effect(effect) => {
                    past.push(self.effect(&program, effect).await?);
                    self.look_again().await?;
                }
                Next::End(Verdict::Succeeded) => return self.finish(ExecutionStatus::Terminated, None).await,
                Next::End(Verdict::Failed(why)) if self.claim.status.is_cancelling() => {
                    return self.finish(ExecutionStatus::Cancelled, Some(why)).await;
                }
                Next::End(Verdict::Failed(why)) => return self.finish(ExecutionStatus::Failed, Some(why)).await,
            }
        }
    }

    /// After a change of the deployment operations see the new one.
    async fn look_again(&mut self) -> Result<(), Stop> {
        let blueprints = self.patiently(|| self.store().blueprints_owned(&self.claim)).await?;
        (self.claim.blueprint, self.claim.former_blueprint) = blueprints;
        self.data = Arc::default();
        Ok(())
    }

    async fn begin(&self) -> Result<(), Stop> {
        let verb = if self.claim.owner_epoch > 1 {
            "Resuming"
        } else {
            "Starting"
        };
        let text = format!("{verb} '{}' workflow execution{}", self.claim.workflow, self.dry());
        let events = [self.workflow_event("workflow_started", text)];
        self.patiently(|| self.store().execution_begin(&self.claim, &events))
            .await
    }

    fn dry(&self) -> &'static str {
        if self.claim.is_dry_run { " (dry run)" } else { "" }
    }

    pub(crate) fn settings(&self) -> Settings {
        let (set, own) = (&self.claim.settings, &self.executor.inner.options.settings);
        Settings {
            wait_after_fail: f64::from(self.claim.wait_after_fail),
            is_dry_run: self.claim.is_dry_run,
            max_retries: set["task_retries"].as_i64().unwrap_or(own.max_retries),
            retry_interval: set["task_retry_interval"].as_f64().unwrap_or(own.retry_interval),
            lifecycle_retries: set["subgraph_retries"].as_i64().unwrap_or(own.lifecycle_retries),
        }
    }

    /// Runs one graph to its end.
    async fn phase(&mut self, program: &Program, name: String, past: &[Phase]) -> Result<Phase, Stop> {
        let (id, graph, failure) = self.graph(program, &name, past).await?;
        let settings = self.settings();
        let (instances, mut engine) = compute(move || (graph.instances(), Engine::new(graph, settings))).await?;
        let ended = |verdict: Verdict, engine: &Engine| Phase {
            name: name.clone(),
            verdict,
            instances: instances.clone(),
            passed_over: engine.passed_over().clone(),
            difference: None,
        };
        if let Some(why) = failure {
            return Ok(ended(Verdict::Failed(why), &engine));
        }
        if engine.needs_topology() {
            engine.set_topology(self.topology().await?, &mut RandomIds);
        }
        // Whoever cancels a workflow that goes back first has cancelled the phase, and the next one is the first of the way back.
        let (turns_back, only_force) = (program.turns_back(past), program.is_going_back(past));
        let cancelled = || "cancelled by a user".to_owned();
        if turns_back && self.claim.status.is_cancelling() && engine.verdict(now_ms()).is_none() {
            self.fail_graph(id, &cancelled()).await?;
            return Ok(ended(Verdict::Failed(cancelled()), &engine));
        }
        loop {
            let step = engine.advance(now_ms(), &mut RandomIds);
            if !step.is_empty() {
                if let Err(stop) = self.record(id, &step).await {
                    self.end_operations(&stop).await;
                    return Err(stop);
                }
                step.started.iter().for_each(|id| self.dispatch(&engine, *id));
                continue;
            }
            if let Some(verdict) = engine.verdict(now_ms()) {
                if let Verdict::Failed(why) = &verdict {
                    self.fail_graph(id, why).await?;
                }
                return Ok(ended(verdict, &engine));
            }
            if let Err(stop) = self.wait(&mut engine, only_force).await {
                let phase = ended(Verdict::Failed(cancelled()), &engine);
                self.wind_down(id, engine, &stop).await;
                if !turns_back || !matches!(stop, Stop::Cancelled(ExecutionStatus::Cancelling)) {
                    return Err(stop);
                }
                self.operations = ShutdownTrigger::new();
                self.tasks = Tasks::new(format!("execution {}", self.claim.id));
                self.fail_graph(id, &cancelled()).await?;
                return Ok(phase);
            }
        }
    }

    /// Whoever takes the execution over does not go on with the graph either.
    async fn fail_graph(&self, id: GraphId, why: &str) -> Result<(), Stop> {
        self.patiently(|| self.store().graph_fail(&self.claim, id, why)).await
    }

    /// Ends the operations. Whoever forces the end of an execution does not wait for that; everybody else does, for the next owner may
    /// repeat them.
    async fn end_operations(&self, why: &Stop) {
        self.operations.fire();
        if !why.is_forced() {
            self.tasks.stop(OPERATIONS_END).await;
        }
    }

    /// Ends the operations, and records what still came of them.
    async fn wind_down(&mut self, graph: GraphId, mut engine: Engine, why: &Stop) {
        self.end_operations(why).await;
        if why.is_forced() {
            return;
        }
        self.take_ends(&mut engine).await;
        let step = engine.stop(now_ms(), &mut RandomIds);
        if step.is_empty() || matches!(why, Stop::Fenced) {
            return;
        }
        let recorded = match self.progress(&step) {
            Ok(progress) => {
                tokio::time::timeout(LAST_WORDS, self.store().progress_commit(&self.claim, graph, &progress)).await
            }
            Err(_unreadable) => return,
        };
        if !matches!(recorded, Ok(Ok(()))) {
            tracing::info!(execution = %self.claim.id, "failed to record the results of the last operations; they will run again if the execution is resumed");
        }
    }

    /// Waits for the end of an operation, the time of a delayed one, or news of the execution.
    async fn wait(&mut self, engine: &mut Engine, only_force: bool) -> Result<(), Stop> {
        let delay = engine
            .next_wake_ms()
            .map(|at| Duration::from_millis((at - now_ms()).max(0) as u64));
        let pause = delay.unwrap_or(STATUS_POLL).min(STATUS_POLL);
        tokio::select! {
            () = self.stop.requested() => return Err(Stop::Stopping),
            () = self.news.notified() => {}
            Some((id, outcome)) = self.ends.1.recv() => {
                take_end(engine, id, outcome);
                // Each operation that is under way holds a sender.
                if self.ends.0.strong_count() > MANY {
                    self.stop.sleep(LINGER).await;
                }
                self.take_ends(engine).await;
                return Ok(());
            }
            () = tokio::time::sleep(pause) => {
                if delay.is_some_and(|delay| delay <= pause) {
                    return Ok(());
                }
            }
        }
        self.heed(only_force).await
    }

    /// Takes the operations that have ended, to be recorded together, and after their lines: whoever follows the execution page by page finds none
    /// of these inserted before what he has read.
    async fn take_ends(&mut self, engine: &mut Engine) {
        while let Ok((id, outcome)) = self.ends.1.try_recv() {
            take_end(engine, id, outcome);
        }
        self.executor.inner.options.logs.flush().await;
    }

    /// Looks whether somebody wants the end. A cancel without force is only noted when `only_force` ends it.
    pub(crate) async fn heed(&mut self, only_force: bool) -> Result<(), Stop> {
        let status = self
            .patiently(|| self.store().execution_status_owned(&self.claim))
            .await?;
        if status.is_end() {
            return Err(Stop::Fenced);
        }
        if status.is_cancelling() {
            self.claim.status = status;
            if !(only_force && status == ExecutionStatus::Cancelling) {
                return Err(Stop::Cancelled(status));
            }
        }
        Ok(())
    }

    fn dispatch(&self, engine: &Engine, id: OperationId) {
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
            is_remote: false,
        };
        let sender = self.ends.0.clone();
        let stop = self.operations.signal();
        self.tasks.spawn("operation", async move {
            let outcome = attempt.run(stop).await;
            if outcome == Outcome::Cancelled {
                return;
            }
            // The run may have ended meanwhile; then nobody records it, and the next owner runs it again.
            let _ended = sender.send((id, outcome)).await;
        });
    }

    pub(crate) async fn finish(&self, status: ExecutionStatus, error: Option<String>) -> Result<(), Stop> {
        let workflow = &self.claim.workflow;
        let (event, how) = match (status, &error) {
            (ExecutionStatus::Terminated, _) => ("workflow_succeeded", "succeeded".to_owned()),
            (ExecutionStatus::Cancelled, _) => ("workflow_cancelled", "cancelled".to_owned()),
            (_, error) => (
                "workflow_failed",
                format!("failed: {}", error.as_deref().unwrap_or("unknown")),
            ),
        };
        let text = format!("'{workflow}' workflow execution {how}{}", self.dry());
        // Whoever sees the end and then reads the events finds all of them.
        let flush = self.executor.inner.options.logs.flush();
        if self.stop.run_until(flush).await.is_none() {
            return Err(Stop::Stopping);
        }
        let events = [self.workflow_event(event, text)];
        self.patiently(|| {
            self.store()
                .execution_finish(&self.claim, status, error.as_deref(), &events)
        })
        .await?;
        tracing::info!(execution = %self.claim.id, %status, "execution ended");
        Ok(())
    }

    fn workflow_event(&self, event_type: &str, message: String) -> EventRecord {
        workflow_event(&self.claim, &self.executor.inner.options.me, event_type, message)
    }
}

/// Repeats what the database could not answer. A lost connection while writing is an unknown outcome: the write is
/// repeated, and every write here is such that a repetition changes nothing or is refused.
pub(crate) async fn patiently<T, F, Fut>(stop: &Shutdown, work: F) -> Result<T, Stop>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T, StoreError>>,
{
    let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
    loop {
        let Some(outcome) = stop.run_until(work()).await else {
            return Err(Stop::Stopping);
        };
        match outcome {
            Err(StoreError::Unavailable(_) | StoreError::UnknownOutcome) => {}
            other => return other.map_err(Stop::from),
        }
        if !stop.sleep(backoff.next_delay()).await {
            return Err(Stop::Stopping);
        }
    }
}

fn take_end(engine: &mut Engine, id: OperationId, outcome: Outcome) {
    match outcome {
        Outcome::Succeeded(result) => engine.succeeded(id, result),
        Outcome::Failed(error) => engine.failed(id, failure(&error)),
        // Only a run that is ending cancels its operations.
        Outcome::Cancelled => {}
    }
}

fn failure(error: &OperationError) -> Failure {
    Failure {
        kind: match error.kind {
            ErrorKind::Recoverable => FailureKind::Recoverable,
            ErrorKind::NonRecoverable => FailureKind::NonRecoverable,
            ErrorKind::Retry => FailureKind::Retry,
        },
        retry_after: error.retry_after,
        text: format!("{}: {}", error.type_name, error.message),
        error: error.to_wire(),
        causes: serde_json::to_value(&error.causes).unwrap_or(Value::Null),
    }
}
