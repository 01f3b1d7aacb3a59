//! Operations that run outside the execution's owner, in agents and management workers
//! (docs/development/decisions/0054-store-remote-tasks-as-database-rows.md).
//!
//! The entire state of such a task is its database row. The task therefore keeps running when the owner dies, and the
//! next owner finds its reply.

mod agent_task;
mod follow;
mod host;
mod peers;
mod serving;

use std::time::Duration;

use conclave_auth::secret_hash;
use conclave_operations::{OperationError, Outcome};
use conclave_store::{RemoteTask, StoreError, TaskOffer, retry_on_unavailable};
use conclave_types::OperationId;
use serde_json::json;
use tokio::sync::broadcast;

use crate::data::DataError;
use crate::handle::Executor;
use crate::operation::Attempt;
pub(crate) use follow::FollowResult;

/// Interval for polling the database, in case a notification is lost.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the outcome of a cancelled operation. It gets 5 s to exit, plus some time to report.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns a task's outcome if the task has finished.
fn outcome(task: &RemoteTask) -> Option<Outcome> {
    let unreadable = |error| {
        Outcome::Failed(OperationError::non_recoverable(format!(
            "the worker's reply cannot be read: {error}"
        )))
    };
    Some(serde_json::from_str(task.reply.as_ref()?).unwrap_or_else(unreadable))
}

pub(crate) fn failed(error: DataError) -> Outcome {
    match error {
        DataError::Store(StoreError::Fenced(_)) => Outcome::Cancelled,
        error => Outcome::Failed(error.into()),
    }
}

/// Waits until a task may have changed, or until `timeout` has passed.
async fn wait_for_change(id: OperationId, changes: &mut broadcast::Receiver<OperationId>, timeout: Duration) {
    let notified = async { while changes.recv().await.is_ok_and(|other| other != id) {} };
    let _either = tokio::time::timeout(timeout, notified).await;
}

impl Executor {
    /// Reconstructs the attempt from a remote task, for a manager that does not own the execution.
    pub(crate) async fn attempt_of(&self, task: &RemoteTask, token: &str) -> Result<Attempt, StoreError> {
        Ok(Attempt {
            executor: self.clone(),
            claim: self.store().execution_as_claimed(task.execution).await?,
            token: token.into(),
            data: Default::default(),
            id: task.offer.id,
            task: serde_json::from_value(task.offer.task.clone())
                .map_err(|error| StoreError::Internal(error.to_string()))?,
            is_resumed: task.offer.is_resumed,
            handover: conclave_runtime::Shutdown::never(),
        })
    }

    async fn reply(&self, offer: &TaskOffer, outcome: &Outcome) -> Result<(), StoreError> {
        self.store()
            .remote_task_reply(&offer.worker, &offer.token_hash, &json!(outcome).to_string())
            .await
    }
}

impl Attempt {
    async fn remote_task(&self) -> Result<Option<RemoteTask>, StoreError> {
        let task = retry_on_unavailable(|| self.executor.store().remote_task_get(self.id)).await?;
        // Plugin workflows choose their own operation IDs, so the task may belong to another execution.
        Ok(task.filter(|task| task.execution == self.claim.id))
    }

    /// Offers the task to a worker with a token. Returns false if an earlier offer has already been accepted.
    async fn offer(&self, worker: &str, token: &str, is_resumed: bool) -> Result<bool, StoreError> {
        let offer = TaskOffer {
            id: self.id,
            worker: worker.to_owned(),
            task: json!(self.task),
            is_resumed,
            token_hash: secret_hash(token),
        };
        retry_on_unavailable(|| self.executor.store().remote_task_offer(&self.claim, &offer)).await
    }

    /// Cancels the task when the run stops, and waits briefly for its outcome. During a handover the task is left
    /// running.
    pub(crate) async fn cancel_or_hand_over(&self) -> Outcome {
        if self.handover.is_requested() {
            return Outcome::Cancelled;
        }
        let store = self.executor.store();
        let mut changes = self.executor.inner.remote_task_changes.subscribe();
        let cancelling = async {
            if !retry_on_unavailable(|| store.remote_task_cancel(&self.claim, self.id)).await? {
                return Ok(None);
            }
            while let Some(task) = self.remote_task().await?.filter(|task| task.taken_by.is_some()) {
                if let Some(outcome) = outcome(&task) {
                    return Ok(Some(outcome));
                }
                if let Some(agent) = store.agent_find(&task.offer.worker).await? {
                    let execution = json!({"execution_id": self.claim.id.to_string()});
                    if let Err(error) = self
                        .executor
                        .inner
                        .options
                        .agent_manager
                        .run_service_task(&agent, "cancel-operation", execution, POLL_INTERVAL)
                        .await
                    {
                        tracing::info!(
                            %error,
                            "failed to notify an agent of a cancellation; its next heartbeat will deliver it"
                        );
                    }
                }
                wait_for_change(self.id, &mut changes, POLL_INTERVAL).await;
            }
            Ok::<_, StoreError>(None)
        };
        match tokio::time::timeout(CANCEL_TIMEOUT, cancelling).await {
            Ok(Ok(Some(outcome))) => outcome,
            // The task is left to the next owner, or ends with the execution.
            _ => Outcome::Cancelled,
        }
    }
}
