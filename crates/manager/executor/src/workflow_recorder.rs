//! Stores what a plugin workflow reports through the REST API: its graphs, their progress and the execution's status.
//!
//! Every write uses the claim of the manager that runs the workflow. If that manager has lost the execution, the writes
//! of its workflow process are rejected.

use std::time::Duration;

use conclave_events::EventSink;
use conclave_runtime::Tasks;
use conclave_store::{ClaimedExecution, InstanceChange, Progress, Store, StoreError, StoredOperation, Transition};
use conclave_types::{ExecutionStatus, GraphId, OperationId, OperationState};
use conclave_workdirs::Workdirs;
use conclave_workflow::Settings;
use uuid::Uuid;

use crate::events::task_event;
use crate::library_tasks::{self, OperationUpdate};
use crate::mask::{ExecutionMask, may_contain_secret};
use crate::run::Run;

/// Timeout for stopping operations. They get 5 s to exit, plus some time to report their outcome.
const OPERATION_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes one execution's state to the database on behalf of its workflow process.
#[derive(Clone)]
pub struct WorkflowRecorder {
    store: Store,
    mask: ExecutionMask,
    workdirs: Workdirs,
    claim: ClaimedExecution,
    settings: Settings,
    logs: EventSink,
    /// This manager's name.
    manager: String,
    /// The operations that the workflow has dispatched.
    operations: Tasks,
}

/// Error from recording a workflow's state.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The execution cannot change to the requested status.
    #[error("{0}")]
    Status(String),
    /// The operation is not in any stored graph.
    #[error("Operation {0} is not stored")]
    UnknownOperation(OperationId),
    /// A database error.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl WorkflowRecorder {
    pub(crate) fn new(run: &Run, operations: &Tasks) -> Self {
        let options = &run.executor.inner.options;
        Self {
            store: options.store.clone(),
            mask: run.mask.clone(),
            workdirs: options.workdirs.clone(),
            claim: run.claim.clone(),
            settings: run.settings(),
            logs: options.logs.clone(),
            manager: options.manager_name.clone(),
            operations: operations.clone(),
        }
    }

    pub(crate) fn describe(&self) -> String {
        let ClaimedExecution {
            id,
            tenant,
            deployment,
            workflow,
            ..
        } = &self.claim;
        format!("{workflow} of {tenant}/{deployment} (execution {id})")
    }

    pub fn is_dry_run(&self) -> bool {
        self.claim.is_dry_run
    }

    /// Stores a graph. A repeated request returns the same result as the first one.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the execution has a different graph with this name.
    pub async fn graph_create(&self, name: &str, operations: &[StoredOperation]) -> Result<GraphId, StoreError> {
        // The tasks can contain the text of events.
        self.mask.refresh().await?;
        let id = GraphId(Uuid::now_v7());
        let created = self
            .store
            .graph_create(&self.claim, id, name, operations.iter().cloned().map(Ok), None)
            .await;
        let Err(StoreError::Conflict(reason)) = created else {
            return created.map(|()| id);
        };
        let stored = self.store.graph_get(self.claim.id, name).await?;
        let is_the_same = |operations_stored: &[StoredOperation]| {
            let ids =
                |operations: &[StoredOperation]| operations.iter().map(|operation| operation.id).collect::<Vec<_>>();
            ids(operations_stored) == ids(operations)
        };
        match stored {
            Some(graph) if is_the_same(&graph.operations) => Ok(graph.id),
            _ => Err(StoreError::Conflict(reason)),
        }
    }

    /// Adds an operation to a graph, replacing the operation that it retries, if any.
    ///
    /// # Errors
    /// Fails if the database write fails.
    pub async fn operation_create(&self, graph: GraphId, operation: StoredOperation) -> Result<(), StoreError> {
        let retried = operation.parameters["retried_task"]
            .as_str()
            .and_then(|id| id.parse().ok());
        if retried.is_none() {
            self.mask.refresh().await?;
        }
        self.store.retry_create(&self.claim, graph, &operation, retried).await
    }

    /// Records an operation's new state, its event and any resulting node instance state. This is idempotent.
    ///
    /// # Errors
    /// [`RecordError::UnknownOperation`] if the operation is not stored.
    pub async fn operation_update(&self, id: OperationId, update: &OperationUpdate) -> Result<(), RecordError> {
        let stored = self.store.operation_find(&self.claim, id).await?;
        let stored = stored.ok_or(RecordError::UnknownOperation(id))?;
        let Some(to) = update
            .state
            .filter(|to| *to != stored.state && !stored.state.is_final())
        else {
            return Ok(());
        };
        let has_new_result = stored.result.is_none() && update.result.as_ref().is_some_and(may_contain_secret);
        let has_new_error = stored.error.is_none() && (update.exception.is_some() || update.causes.is_some());
        if has_new_result || has_new_error || !self.mask.is_loaded() {
            self.mask.refresh().await?;
        }
        let note = library_tasks::state_change_event(&stored, to, update, &self.settings);
        let arguments = &stored.parameters["task_kwargs"];
        let instance = match (stored.type_name.as_str(), to) {
            ("SetNodeInstanceStateTask", OperationState::Succeeded) => {
                arguments["node_instance_id"].as_str().zip(arguments["state"].as_str())
            }
            _ => None,
        };
        let reported_error = || {
            update
                .exception
                .as_ref()
                .map(|text| serde_json::json!({"message": text}))
        };
        let progress = Progress {
            transitions: vec![Transition {
                operation: id,
                state: to,
                result: stored.result.clone().or_else(|| update.result.clone()),
                error: stored.error.clone().or_else(reported_error),
            }],
            instances: instance
                .map(|(id, state)| InstanceChange {
                    id: id.to_owned(),
                    state: state.to_owned(),
                })
                .into_iter()
                .collect(),
            events: note
                .iter()
                .map(|note| task_event(&self.claim, &self.manager, note))
                .collect(),
            ..Progress::default()
        };
        let progress = self.mask.current().progress(progress);
        Ok(self.store.progress_commit(&self.claim, stored.graph, &progress).await?)
    }

    /// Sets the execution's status as the Python library requests. Before it stores a final status, it stops the
    /// operations, and stores all files and log lines. The library has already sent the event for that status.
    ///
    /// # Errors
    /// [`RecordError::Status`] if the transition from the current status is invalid.
    pub async fn status_update(&self, to: ExecutionStatus, error: Option<&str>) -> Result<(), RecordError> {
        let from = self.store.execution_status_owned(&self.claim).await?;
        if from == to {
            return Ok(());
        }
        if !is_valid_transition(from, to) {
            return Err(RecordError::Status(format!(
                "Invalid relationship - can't change status from {from} to {to} for \"{}\" execution \
                 while running \"{}\" workflow.",
                self.claim.id, self.claim.workflow
            )));
        }
        if to.is_final() {
            self.operations.stop(OPERATION_STOP_TIMEOUT).await;
            let stored = self.workdirs.commit_workflow(&self.claim).await;
            let (to, error) = match &stored {
                Err(failure) if to == ExecutionStatus::Terminated => {
                    (ExecutionStatus::Failed, Some(failure.message.as_str()))
                }
                _ => (to, error),
            };
            self.logs.flush().await;
            if error.is_some() {
                self.mask.refresh().await?;
            }
            let error = error.map(|error| self.mask.current().text(error.to_owned()));
            self.store
                .execution_finish(&self.claim, to, error.as_ref(), &[])
                .await?;
            tracing::info!(execution = %self.claim.id, status = %to, "execution ended");
        } else {
            self.store.execution_begin(&self.claim, &[]).await?;
        }
        Ok(())
    }
}

/// Returns whether a workflow may make this status transition (docs/applications/workflows.md#states-of-an-execution).
fn is_valid_transition(from: ExecutionStatus, to: ExecutionStatus) -> bool {
    use ExecutionStatus::{Cancelled, Failed, Pending, Started, Terminated};
    match to {
        Started => from == Pending,
        Terminated => matches!(from, Pending | Started),
        Failed | Cancelled => !from.is_final(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_execution_does_not_succeed() {
        use ExecutionStatus::{Cancelled, Cancelling, Failed, Pending, Started, Terminated};
        assert!(is_valid_transition(Pending, Started) && is_valid_transition(Started, Terminated));
        assert!(!is_valid_transition(Cancelling, Started) && !is_valid_transition(Cancelling, Terminated));
        assert!(is_valid_transition(Cancelling, Cancelled) && is_valid_transition(Cancelling, Failed));
        assert!(!is_valid_transition(Failed, Cancelled) && !is_valid_transition(Started, Cancelling));
    }
}
