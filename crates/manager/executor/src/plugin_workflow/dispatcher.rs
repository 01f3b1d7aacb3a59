//! Runs the operations that a plugin workflow submits. Each runs once, and its outcome is stored before the workflow
//! receives it.

use std::sync::Arc;
use std::time::Duration;

use conclave_operations::{ErrorKind, OperationError, Outcome, SubmittedOperation, WorkflowMessage};
use conclave_runtime::{Shutdown, Tasks};
use conclave_store::{ClaimedExecution, Progress, RecordedOperation, Transition, UnstoredOperationCounts};
use conclave_types::{Credential, OperationId, OperationState};
use conclave_workflow::{OperationTask, Settings, report};
use serde_json::{Value, json};
use tokio::sync::{OnceCell, mpsc};

use crate::central::LeaseMode;
use crate::data::DeploymentData;
use crate::events::task_event;
use crate::handle::Executor;
use crate::library_tasks;
use crate::mask::ExecutionMask;
use crate::operation::{Attempt, AttemptResult};
use crate::run::{Run, StopReason, retry_until_stopped};

/// Timeout for storing an outcome once the operations have been told to stop.
const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs operations for one workflow process. Cheap to clone.
#[derive(Clone)]
pub(super) struct OperationDispatcher {
    executor: Executor,
    claim: ClaimedExecution,
    token: Credential,
    data: Arc<OnceCell<DeploymentData>>,
    mask: ExecutionMask,
    settings: Settings,
    tasks: Tasks,
    /// See [`Attempt::handover`].
    new_owner: Shutdown,
    messages: mpsc::Sender<WorkflowMessage>,
}

impl OperationDispatcher {
    pub(super) fn new(run: &Run, tasks: &Tasks, messages: mpsc::Sender<WorkflowMessage>) -> Self {
        Self {
            executor: run.executor.clone(),
            claim: run.claim.clone(),
            token: run.token.clone(),
            data: Arc::clone(&run.data),
            mask: run.mask.clone(),
            settings: run.settings(),
            tasks: tasks.clone(),
            new_owner: run.handover.signal(),
            messages,
        }
    }

    /// Starts an operation in the background.
    pub(super) fn dispatch(&self, operation: SubmittedOperation) {
        let this = self.clone();
        let stop = self.tasks.shutdown();
        self.tasks.spawn("operation", async move {
            let id = operation.id.clone();
            match this.run(operation, &stop).await {
                Ok(Some(reply)) => {
                    // The process may have exited. A resumed workflow then gets the stored outcome.
                    let _receiver_dropped = this.messages.send(WorkflowMessage::Reply { id, reply }).await;
                }
                Ok(None) | Err(StopReason::Stopping) => {}
                Err(_fenced) => tracing::info!(
                    execution = %this.claim.id,
                    operation = id,
                    "the result was not recorded: another manager has taken over the execution"
                ),
            }
        });
    }

    /// Runs an operation and returns the reply in a worker's format, or `None` if the operation was cancelled.
    async fn run(&self, operation: SubmittedOperation, stop: &Shutdown) -> Result<Option<Value>, StopReason> {
        let reject = |error: OperationError| Ok(Outcome::Failed(error).to_reply());
        let Ok(id) = operation.id.parse::<OperationId>() else {
            return reject(OperationError::non_recoverable(format!(
                "{} is not a valid operation ID",
                operation.id
            )));
        };
        if self.claim.is_dry_run {
            return reject(OperationError::non_recoverable("a dry run cannot run operations"));
        }
        let task = match library_tasks::task(operation.kwargs, operation.target.as_deref()) {
            Ok(task) => task,
            Err(error) => return reject(error),
        };
        let store = self.executor.store();
        let stored = retry_until_stopped(stop, || store.operation_find(&self.claim, id)).await?;
        if let Some(reply) = stored.as_ref().and_then(stored_reply) {
            return Ok(Some(reply));
        }
        self.record_start(id, &task, stored.as_ref(), stop).await?;
        let attempt = Attempt {
            executor: self.executor.clone(),
            claim: self.claim.clone(),
            token: self.token.clone(),
            data: Arc::clone(&self.data),
            id,
            task: task.clone(),
            is_resumed: stored
                .as_ref()
                .is_some_and(|stored| stored.state == OperationState::Started),
            handover: self.new_owner.clone(),
        };
        let AttemptResult { outcome, receipt } = attempt.run(stop.clone(), &self.mask, LeaseMode::Separate).await;
        if outcome == Outcome::Cancelled {
            return Ok(None);
        }
        // The operation's log lines must be stored before its completion event.
        self.executor.inner.options.logs.flush().await;
        let never_stop = Shutdown::never();
        let ending = self.record_outcome(id, &task, stored.as_ref(), &outcome, &never_stop);
        let deadline = async {
            stop.requested().await;
            tokio::time::sleep(FINAL_COMMIT_TIMEOUT).await;
        };
        tokio::select! {
            ended = ending => ended?,
            () = deadline => return Err(StopReason::Stopping),
        }
        receipt.confirm();
        Ok(outcome.to_reply())
    }

    /// Marks the operation as started and stores its start events.
    async fn record_start(
        &self,
        id: OperationId,
        task: &OperationTask,
        stored: Option<&RecordedOperation>,
        stop: &Shutdown,
    ) -> Result<(), StopReason> {
        let store = self.executor.store();
        let notes = report::started(task, &self.settings);
        let manager = &self.executor.inner.options.manager_name;
        let events: Vec<_> = notes
            .iter()
            .map(|note| task_event(&self.claim, manager, note))
            .collect();
        match stored {
            Some(stored) => {
                let progress = self.mask.current().progress(Progress {
                    transitions: vec![transition(id, OperationState::Started)],
                    events,
                    ..Progress::default()
                });
                retry_until_stopped(stop, || store.progress_commit(&self.claim, stored.graph, &progress)).await
            }
            None => {
                let unstored = UnstoredOperationCounts {
                    started: i32::from(task.retry_number == 0),
                    ended: 0,
                };
                // The library has already sent the first event itself.
                let mask = self.mask.current();
                let events: Vec<_> = events.into_iter().skip(1).map(|event| mask.event(event)).collect();
                retry_until_stopped(stop, || {
                    store.unstored_operations_commit(&self.claim, unstored, &events)
                })
                .await
            }
        }
    }

    /// Stores the outcome. The library decides how it affects the workflow.
    async fn record_outcome(
        &self,
        id: OperationId,
        task: &OperationTask,
        stored: Option<&RecordedOperation>,
        outcome: &Outcome,
        stop: &Shutdown,
    ) -> Result<(), StopReason> {
        let store = self.executor.store();
        let Some(stored) = stored else {
            let unstored = UnstoredOperationCounts {
                started: 0,
                ended: i32::from(is_final(task, outcome)),
            };
            return retry_until_stopped(stop, || store.unstored_operations_commit(&self.claim, unstored, &[])).await;
        };
        let (result, error) = match outcome {
            Outcome::Succeeded(result) => (Some(result.clone()), None),
            Outcome::Failed(error) => (None, Some(error.to_wire())),
            Outcome::Cancelled => return Ok(()),
        };
        let progress = self.mask.current().progress(Progress {
            transitions: vec![Transition {
                result,
                error,
                ..transition(id, OperationState::ResponseSent)
            }],
            ..Progress::default()
        });
        retry_until_stopped(stop, || store.progress_commit(&self.claim, stored.graph, &progress)).await
    }
}

fn transition(operation: OperationId, state: OperationState) -> Transition {
    Transition {
        operation,
        state,
        result: None,
        error: None,
    }
}

/// Returns the reply of an operation that finished before this workflow was resumed.
fn stored_reply(stored: &RecordedOperation) -> Option<Value> {
    let has_ended = stored.state == OperationState::ResponseSent || stored.state.is_final();
    has_ended.then(|| match &stored.error {
        Some(error) => json!({"ok": false, "error": error}),
        None => json!({"ok": true, "result": stored.result}),
    })
}

/// Returns whether the library is expected not to retry the operation.
fn is_final(task: &OperationTask, outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Failed(error) if error.kind != ErrorKind::NonRecoverable => task
            .max_retries
            .is_some_and(|limit| limit >= 0 && task.retry_number >= limit),
        _ => true,
    }
}
