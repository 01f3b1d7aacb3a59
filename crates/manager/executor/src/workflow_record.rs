//! What the code of a workflow records of itself, through the REST API: its graphs, how far they are, and the execution's status.
//!
//! Everything is written under the claim of the manager that runs the workflow. What a process sends whose manager has been deposed is refused.

use std::time::Duration;

use conclave_events::EventOutlet;
use conclave_runtime::Tasks;
use conclave_store::{ClaimedExecution, InstanceChange, Progress, Store, StoreError, StoredOperation, Transition};
use conclave_types::{ExecutionStatus, GraphId, OperationId, OperationState};
use conclave_workflow::Settings;
use uuid::Uuid;

use crate::events::event;
use crate::library::{self, OperationUpdate};

/// Operations that are told to end get 5 s, and some more to say what came of them.
const OPERATIONS_END: Duration = Duration::from_secs(10);

/// The record of one execution, for the process of its workflow.
#[derive(Clone)]
pub struct WorkflowRecord {
    store: Store,
    claim: ClaimedExecution,
    settings: Settings,
    logs: EventOutlet,
    /// This manager's name.
    manager: String,
    /// The operations that it has handed over.
    operations: Tasks,
}

/// Why something is not recorded.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The execution is not to have that status.
    #[error("{0}")]
    Status(String),
    /// There is nothing that could be changed.
    #[error("Operation {0} is not stored")]
    UnknownOperation(OperationId),
    /// The record.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl WorkflowRecord {
    pub(crate) fn new(
        store: &Store,
        claim: &ClaimedExecution,
        settings: Settings,
        logs: &EventOutlet,
        manager: &str,
        operations: &Tasks,
    ) -> Self {
        Self {
            store: store.clone(),
            claim: claim.clone(),
            settings,
            logs: logs.clone(),
            manager: manager.to_owned(),
            operations: operations.clone(),
        }
    }

    /// Whether nothing is really done.
    pub fn is_dry_run(&self) -> bool {
        self.claim.is_dry_run
    }

    /// Stores a graph. A request that comes again is answered as the first one.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the execution has another one of this name.
    pub async fn graph_create(&self, name: &str, operations: &[StoredOperation]) -> Result<GraphId, StoreError> {
        let id = GraphId(Uuid::now_v7());
        let created = self
            .store
            .graph_create(&self.claim, id, name, operations.iter().cloned().map(Ok), None)
            .await;
        let Err(StoreError::Conflict(why)) = created else {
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
            _ => Err(StoreError::Conflict(why)),
        }
    }

    /// Adds an operation to a graph, in place of one that it retries.
    ///
    /// # Errors
    /// When the record cannot be written.
    pub async fn operation_create(&self, graph: GraphId, operation: StoredOperation) -> Result<(), StoreError> {
        let retried = operation.parameters["retried_task"]
            .as_str()
            .and_then(|id| id.parse().ok());
        self.store.retry_create(&self.claim, graph, &operation, retried).await
    }

    /// Records an operation's new state with its event, and what it means for node instances. A repetition changes nothing.
    ///
    /// # Errors
    /// [`RecordError::UnknownOperation`] when it is not stored.
    pub async fn operation_update(&self, id: OperationId, update: &OperationUpdate) -> Result<(), RecordError> {
        let stored = self.store.operation_find(&self.claim, id).await?;
        let stored = stored.ok_or(RecordError::UnknownOperation(id))?;
        let Some(to) = update.state.filter(|to| *to != stored.state && !stored.state.is_end()) else {
            return Ok(());
        };
        let note = library::note(&stored, to, update, &self.settings);
        let arguments = &stored.parameters["task_kwargs"];
        let instance = match (stored.type_name.as_str(), to) {
            ("SetNodeInstanceStateTask", OperationState::Succeeded) => {
                arguments["node_instance_id"].as_str().zip(arguments["state"].as_str())
            }
            _ => None,
        };
        let said = || {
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
                error: stored.error.clone().or_else(said),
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
                .map(|note| event(&self.claim, &self.manager, note))
                .collect(),
            ..Progress::default()
        };
        Ok(self.store.progress_commit(&self.claim, stored.graph, &progress).await?)
    }

    /// Gives the execution the status that the library wants. An end comes after the end of its operations and their lines; the library has
    /// sent the event of it before.
    ///
    /// # Errors
    /// [`RecordError::Status`] when it cannot follow on the present one.
    pub async fn status_update(&self, to: ExecutionStatus, error: Option<&str>) -> Result<(), RecordError> {
        let from = self.store.execution_status_owned(&self.claim).await?;
        if from == to {
            return Ok(());
        }
        if !may_follow(from, to) {
            return Err(RecordError::Status(format!(
                "Invalid relationship - can't change status from {from} to {to} for \"{}\" execution while running \"{}\" workflow.",
                self.claim.id, self.claim.workflow
            )));
        }
        if to.is_end() {
            self.operations.stop(OPERATIONS_END).await;
            self.logs.flush().await;
            self.store.execution_finish(&self.claim, to, error, &[]).await?;
            tracing::info!(execution = %self.claim.id, status = %to, "execution ended");
        } else {
            self.store.execution_begin(&self.claim, &[]).await?;
        }
        Ok(())
    }
}

/// What a workflow may say of its execution (docs/reference/executions.md#states-of-an-execution).
fn may_follow(from: ExecutionStatus, to: ExecutionStatus) -> bool {
    use ExecutionStatus::{Cancelled, Failed, Pending, Started, Terminated};
    match to {
        Started => from == Pending,
        Terminated => matches!(from, Pending | Started),
        Failed | Cancelled => !from.is_end(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_execution_does_not_succeed() {
        use ExecutionStatus::{Cancelled, Cancelling, Failed, Pending, Started, Terminated};
        assert!(may_follow(Pending, Started) && may_follow(Started, Terminated));
        assert!(!may_follow(Cancelling, Started) && !may_follow(Cancelling, Terminated));
        assert!(may_follow(Cancelling, Cancelled) && may_follow(Cancelling, Failed));
        assert!(!may_follow(Failed, Cancelled) && !may_follow(Started, Cancelling));
    }
}
