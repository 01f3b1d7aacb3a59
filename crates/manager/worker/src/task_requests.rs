//! The requests that agents and the management worker send on behalf of a task.

use std::time::Duration;

use bytes::Bytes;
use conclave_agent_protocol::{TaskRequest, WORKER_HEADER};
use conclave_net::{ManagerClient, ManagerError, ManagerRequest};
use conclave_operations::{OperationError, Outcome};

/// Adds the task routes to [`ManagerClient`].
#[async_trait::async_trait]
pub trait TaskRequests {
    /// Sends a request on behalf of a task. It retries without limit, so an operation waits through an outage.
    ///
    /// # Errors
    /// [`ManagerError::Rejected`], with status 401 if the task is no longer open.
    async fn send_for_task(&self, token: &str, task_request: &TaskRequest) -> Result<Bytes, ManagerError>;

    /// Sends a request on behalf of a task to one manager.
    ///
    /// # Errors
    /// After [`ManagerError::Unreachable`], the outcome is unknown.
    async fn send_once_for_task(&self, token: &str, task_request: &TaskRequest) -> Result<Bytes, ManagerError>;

    /// Delivers a task's result, or a failure if the managers cannot store that result.
    async fn reply(&self, token: &str, outcome: Outcome);
}

#[async_trait::async_trait]
impl TaskRequests for ManagerClient {
    async fn send_for_task(&self, token: &str, task_request: &TaskRequest) -> Result<Bytes, ManagerError> {
        self.send(&http_request(self, token, task_request)?, Duration::MAX)
            .await
    }

    async fn send_once_for_task(&self, token: &str, task_request: &TaskRequest) -> Result<Bytes, ManagerError> {
        self.send_once(&http_request(self, token, task_request)?).await
    }

    async fn reply(&self, token: &str, outcome: Outcome) {
        let mut delivered = self.send_for_task(token, &TaskRequest::Reply(outcome)).await;
        if let Err(
            error @ ManagerError::Rejected {
                status: 400 | 402.., ..
            },
        ) = &delivered
        {
            let failure = OperationError::non_recoverable(format!("failed to store the operation's result: {error}"));
            delivered = self
                .send_for_task(token, &TaskRequest::Reply(Outcome::Failed(failure)))
                .await;
        }
        if let Err(error) = delivered {
            tracing::info!(%error, "no manager is waiting for this result any more");
        }
    }
}

fn http_request(client: &ManagerClient, token: &str, request: &TaskRequest) -> Result<ManagerRequest, ManagerError> {
    let path = match client.options.secret_header {
        Some((WORKER_HEADER, _)) => "/worker/task",
        _ => "/agent/task",
    };
    Ok(ManagerRequest::post(path, request)?.with_header("execution-token", token))
}
