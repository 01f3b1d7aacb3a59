//! The services of an operation that runs outside the manager. Each call becomes a request to a manager.

use bytes::Bytes;
use conclave_agent_protocol::{TaskLogLine, TaskRequest};
use conclave_operations::{
    Environment, NodeWithInstance, OperationError, OperationProcesses, OperationServices, Origin, PluginSpec,
    ServiceError,
};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::ManagerError;

/// The transport between one task and the managers.
#[async_trait::async_trait]
pub trait TaskChannel: Send + Sync {
    /// Sends a request, and retries until a manager responds.
    async fn send_request(&self, request: &TaskRequest) -> Result<Bytes, ManagerError>;

    /// Queues a log line. It waits while the queue is full.
    async fn queue_line(&self, line: TaskLogLine);

    /// Returns whether a request since the previous call may have reached the managers more than once.
    fn take_retry_flag(&self) -> bool;

    /// See [`OperationServices::environment`].
    async fn environment(&self, _need: &PluginSpec) -> Option<Result<Environment, OperationError>> {
        None
    }

    /// See [`OperationServices::processes`].
    fn processes(&self) -> Option<&OperationProcesses> {
        None
    }
}

/// Implements [`OperationServices`] on top of a channel.
pub struct TaskServices<C>(pub C);

impl<C: TaskChannel> TaskServices<C> {
    async fn queue(&self, level: Option<&str>, text: &str) {
        let line = TaskLogLine {
            id: Uuid::now_v7(),
            level: level.map(str::to_owned),
            text: text.to_owned(),
            at: None,
        };
        self.0.queue_line(line).await;
    }

    async fn request_bytes(&self, subject: &str, request: &TaskRequest) -> Result<Bytes, ServiceError> {
        self.0.send_request(request).await.map_err(|error| match error {
            ManagerError::Rejected { status: 404, .. } => ServiceError::NotFound(subject.to_owned()),
            ManagerError::Rejected { status: 409, .. } => ServiceError::Conflict(subject.to_owned()),
            other => ServiceError::Failed(other.to_string()),
        })
    }

    async fn request_json<T: DeserializeOwned>(&self, subject: &str, request: &TaskRequest) -> Result<T, ServiceError> {
        serde_json::from_slice(&self.request_bytes(subject, request).await?)
            .map_err(|error| ServiceError::Failed(format!("{subject}: {error}")))
    }
}

#[async_trait::async_trait]
impl<C: TaskChannel> OperationServices for TaskServices<C> {
    async fn log(&self, level: &str, text: &str) {
        self.queue(Some(level), text).await;
    }

    async fn event(&self, text: &str) {
        self.queue(None, text).await;
    }

    async fn resource(&self, path: &str, origin: Origin) -> Result<Bytes, ServiceError> {
        self.request_bytes(path, &TaskRequest::Resource(path.to_owned(), origin))
            .await
    }

    async fn instances(&self, ids: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError> {
        self.request_json("node instances", &TaskRequest::Instances(ids.to_vec()))
            .await
    }

    async fn update_instance(
        &self,
        id: &str,
        version: i32,
        properties: &Map<String, Value>,
    ) -> Result<i32, ServiceError> {
        let updated = self
            .request_json(id, &TaskRequest::Update(id.to_owned(), version, properties.clone()))
            .await;
        let was_retried = self.0.take_retry_flag();
        // A manager may have stored the properties and died before it responded. Without a retry, equal values were
        // written by another operation, which is a real conflict.
        if matches!(updated, Err(ServiceError::Conflict(_)))
            && was_retried
            && let Some(current) = self.instances(&[id.to_owned()]).await?.pop()
            && current.instance.runtime_properties == *properties
        {
            return Ok(current.instance.version);
        }
        updated
    }

    async fn environment(&self, need: &PluginSpec) -> Option<Result<Environment, OperationError>> {
        self.0.environment(need).await
    }

    fn processes(&self) -> Option<&OperationProcesses> {
        self.0.processes()
    }
}
