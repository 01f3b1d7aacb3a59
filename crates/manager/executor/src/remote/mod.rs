//! Operations that others run than the execution's owner: agents, and other managers (docs/decisions/0054-remote-tasks-are-rows.md).
//!
//! All that is known of such a task is its row. So it runs on when its owner dies, and the next one finds its reply.

mod host;
mod peers;
mod serving;
mod vigil;

use std::time::Duration;

use conclave_auth::secret_hash;
use conclave_operations::{OperationError, Outcome};
use conclave_store::{Offer, RemoteTask, StoreError, patiently};
use conclave_types::OperationId;
use serde_json::json;
use tokio::sync::broadcast;

use crate::data::DataError;
use crate::handle::Executor;
use crate::operation::Attempt;

/// Catches a lost announcement.
const POLL: Duration = Duration::from_secs(2);
/// A cancelled operation gets 5 s, and some more to say what came of it.
const LAST_WORDS: Duration = Duration::from_secs(8);

/// How a task has ended, if it has.
fn outcome(task: &RemoteTask) -> Option<Outcome> {
    let unreadable = |error| {
        Outcome::Failed(OperationError::non_recoverable(format!(
            "the worker's reply cannot be read: {error}"
        )))
    };
    Some(serde_json::from_str(task.reply.as_ref()?).unwrap_or_else(unreadable))
}

fn failed(error: DataError) -> Outcome {
    match error {
        DataError::Store(StoreError::Fenced(_)) => Outcome::Cancelled,
        error => Outcome::Failed(error.into()),
    }
}

/// Waits until a task may have changed, or for `pause`.
async fn news_of(id: OperationId, news: &mut broadcast::Receiver<OperationId>, pause: Duration) {
    let announced = async { while news.recv().await.is_ok_and(|other| other != id) {} };
    let _either = tokio::time::timeout(pause, announced).await;
}

impl Executor {
    /// The attempt that a task is, for who is not its execution's owner.
    async fn attempt_of(&self, task: &RemoteTask, token: &str) -> Result<Attempt, StoreError> {
        Ok(Attempt {
            executor: self.clone(),
            claim: self.store().execution_as_claimed(task.execution).await?,
            token: token.to_owned(),
            data: Default::default(),
            id: task.offer.id,
            task: serde_json::from_value(task.offer.task.clone())
                .map_err(|error| StoreError::Internal(error.to_string()))?,
            is_resumed: task.offer.is_resumed,
            is_remote: true,
        })
    }

    async fn reply(&self, offer: &Offer, outcome: &Outcome) -> Result<(), StoreError> {
        self.store()
            .remote_task_reply(&offer.worker, &offer.token_hash, &json!(outcome).to_string())
            .await
    }
}

impl Attempt {
    async fn remote_task(&self) -> Result<Option<RemoteTask>, StoreError> {
        let task = patiently(|| self.executor.store().remote_task_get(self.id)).await?;
        // The code of a plugin's workflow chooses ids itself.
        Ok(task.filter(|task| task.execution == self.claim.id))
    }

    /// Offers it under a token; false when an earlier offer has been taken.
    async fn offer(&self, worker: &str, token: &str, is_resumed: bool) -> Result<bool, StoreError> {
        let offer = Offer {
            id: self.id,
            worker: worker.to_owned(),
            task: json!(self.task),
            is_resumed,
            token_hash: secret_hash(token),
        };
        patiently(|| self.executor.store().remote_task_offer(&self.claim, &offer)).await
    }

    /// When the run stops: cancels the task if the execution ends, and waits a little for what came of it.
    async fn let_go(&self) -> Outcome {
        let (store, mut news) = (self.executor.store(), self.executor.inner.remote_news.subscribe());
        let cancelling = async {
            if !patiently(|| store.remote_task_cancel(&self.claim, self.id)).await? {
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
                        .fleet
                        .ask(&agent, "cancel-operation", execution, POLL)
                        .await
                    {
                        tracing::info!(%error, "failed to notify an agent of a cancellation; its next heartbeat will deliver it");
                    }
                }
                news_of(self.id, &mut news, POLL).await;
            }
            Ok::<_, StoreError>(None)
        };
        match tokio::time::timeout(LAST_WORDS, cancelling).await {
            Ok(Ok(Some(outcome))) => outcome,
            // The next owner decides, or the execution's end does.
            _ => Outcome::Cancelled,
        }
    }
}
