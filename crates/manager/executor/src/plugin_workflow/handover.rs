//! Operations that the code of a workflow hands over: each is run once, and its outcome stored before the code hears of it.

use std::sync::Arc;
use std::time::Duration;

use conclave_operations::{ErrorKind, HandedOver, OperationError, Outcome, Word};
use conclave_runtime::{Shutdown, Tasks};
use conclave_store::{ClaimedExecution, Progress, RecordedOperation, Transition, Unstored};
use conclave_types::{OperationId, OperationState};
use conclave_workflow::{OperationTask, Settings, report};
use serde_json::{Value, json};
use tokio::sync::{OnceCell, mpsc};

use crate::data::DeploymentData;
use crate::events::event;
use crate::handle::Executor;
use crate::library;
use crate::operation::Attempt;
use crate::run::{Run, Stop, patiently};

/// How long an outcome is tried to be stored when the operations are to end.
const LAST_WORDS: Duration = Duration::from_secs(3);

/// Runs operations for the code of one workflow. Cheap to clone.
#[derive(Clone)]
pub(super) struct Handover {
    executor: Executor,
    claim: ClaimedExecution,
    token: String,
    data: Arc<OnceCell<DeploymentData>>,
    settings: Settings,
    tasks: Tasks,
    words: mpsc::Sender<Word>,
}

impl Handover {
    pub(super) fn new(run: &Run, tasks: &Tasks, words: mpsc::Sender<Word>) -> Self {
        Self {
            executor: run.executor.clone(),
            claim: run.claim.clone(),
            token: run.token.clone(),
            data: Arc::clone(&run.data),
            settings: run.settings(),
            tasks: tasks.clone(),
            words,
        }
    }

    /// Begins with an operation.
    pub(super) fn take(&self, operation: HandedOver) {
        let (this, stop) = (self.clone(), self.tasks.shutdown());
        self.tasks.spawn("operation", async move {
            let id = operation.id.clone();
            match this.run(operation, &stop).await {
                Ok(Some(reply)) => {
                    // The process may have ended; whoever resumes the workflow hears of it.
                    let _unheard = this.words.send(Word::Reply { id, reply }).await;
                }
                Ok(None) | Err(Stop::Stopping) => {}
                Err(_fenced) => tracing::info!(execution = %this.claim.id, operation = id, "the result was not recorded: another manager has taken over the execution"),
            }
        });
    }

    /// The reply, as a worker gives it; none when the operation was told to end.
    async fn run(&self, operation: HandedOver, stop: &Shutdown) -> Result<Option<Value>, Stop> {
        let refuse = |error: OperationError| Ok(Outcome::Failed(error).to_reply());
        let Ok(id) = operation.id.parse::<OperationId>() else {
            return refuse(OperationError::non_recoverable(format!(
                "{} is not a valid operation ID",
                operation.id
            )));
        };
        if self.claim.is_dry_run {
            return refuse(OperationError::non_recoverable("a dry run cannot run operations"));
        }
        let task = match library::task(operation.kwargs, operation.target.as_deref()) {
            Ok(task) => task,
            Err(error) => return refuse(error),
        };
        let store = self.executor.store();
        let stored = patiently(stop, || store.operation_find(&self.claim, id)).await?;
        if let Some(reply) = stored.as_ref().and_then(known_reply) {
            return Ok(Some(reply));
        }
        self.begin(id, &task, stored.as_ref(), stop).await?;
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
            is_remote: false,
        };
        let outcome = attempt.run(stop.clone()).await;
        if outcome == Outcome::Cancelled {
            return Ok(None);
        }
        // The event of its end comes after its lines.
        self.executor.inner.options.logs.flush().await;
        let last_words = Shutdown::never();
        let ending = self.end(id, &task, stored.as_ref(), &outcome, &last_words);
        let out_of_time = async {
            stop.requested().await;
            tokio::time::sleep(LAST_WORDS).await;
        };
        tokio::select! {
            ended = ending => ended?,
            () = out_of_time => return Err(Stop::Stopping),
        }
        Ok(outcome.to_reply())
    }

    /// Claims the operation, and says so.
    async fn begin(
        &self,
        id: OperationId,
        task: &OperationTask,
        stored: Option<&RecordedOperation>,
        stop: &Shutdown,
    ) -> Result<(), Stop> {
        let store = self.executor.store();
        let notes = report::started(task, &self.settings);
        let manager = &self.executor.inner.options.me;
        let events: Vec<_> = notes.iter().map(|note| event(&self.claim, manager, note)).collect();
        match stored {
            Some(stored) => {
                let progress = Progress {
                    transitions: vec![transition(id, OperationState::Started)],
                    events,
                    ..Progress::default()
                };
                patiently(stop, || store.progress_commit(&self.claim, stored.graph, &progress)).await
            }
            None => {
                let unstored = Unstored {
                    begun: i32::from(task.retry_number == 0),
                    ended: 0,
                };
                // The library has reported the first of them itself.
                patiently(stop, || store.unstored_commit(&self.claim, unstored, &events[1..])).await
            }
        }
    }

    /// Stores the outcome. What it means for the workflow is the library's decision.
    async fn end(
        &self,
        id: OperationId,
        task: &OperationTask,
        stored: Option<&RecordedOperation>,
        outcome: &Outcome,
        stop: &Shutdown,
    ) -> Result<(), Stop> {
        let store = self.executor.store();
        let Some(stored) = stored else {
            let unstored = Unstored {
                begun: 0,
                ended: i32::from(is_final(task, outcome)),
            };
            return patiently(stop, || store.unstored_commit(&self.claim, unstored, &[])).await;
        };
        let (result, error) = match outcome {
            Outcome::Succeeded(result) => (Some(result.clone()), None),
            Outcome::Failed(error) => (None, Some(error.to_wire())),
            Outcome::Cancelled => return Ok(()),
        };
        let progress = Progress {
            transitions: vec![Transition {
                result,
                error,
                ..transition(id, OperationState::ResponseSent)
            }],
            ..Progress::default()
        };
        patiently(stop, || store.progress_commit(&self.claim, stored.graph, &progress)).await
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

/// The reply of an operation that has ended before this workflow was resumed.
fn known_reply(stored: &RecordedOperation) -> Option<Value> {
    let has_ended = stored.state == OperationState::ResponseSent || stored.state.is_end();
    has_ended.then(|| match &stored.error {
        Some(error) => json!({"ok": false, "error": error}),
        None => json!({"ok": true, "result": stored.result}),
    })
}

/// Whether the library does not try it again, as far as can be told.
fn is_final(task: &OperationTask, outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Failed(error) if error.kind != ErrorKind::NonRecoverable => task
            .max_retries
            .is_some_and(|limit| limit >= 0 && task.retry_number >= limit),
        _ => true,
    }
}
