//! Serves the requests of one task that runs in a management worker.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_agent_protocol::{TaskLogLine, TaskRequest};
use conclave_operations::{
    Environments, OperationError, OperationServices, Outcome, ServiceError, SubmittedOperation, WorkflowChannels,
    WorkflowMessage,
};
use conclave_runtime::{Shutdown, Tasks};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::{ManagementWorker, open};
use crate::TaskInfo;
use crate::directory::WorkerDirectory;
use crate::protocol::{Connection, FromManager, FromWorker, OpenRequest, Query, Reader, Writer};

pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);
const REATTACH_DELAY: Duration = Duration::from_millis(20);

/// The services that a manager provides to a task on its own node.
#[async_trait::async_trait]
pub trait LocalServices: OperationServices {
    /// Queues lines for the database, and returns the queue's position after them.
    async fn queue_lines(&self, lines: Vec<TaskLogLine>) -> u64;

    /// Returns the position up to which queued lines are stored.
    fn stored_position(&self) -> u64;

    /// Returns whether this manager has recently renewed the task's lease in the database.
    fn has_current_lease(&self) -> bool;
}

/// The reason why a worker no longer holds a task. It may have delivered the result to another manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskLost {
    /// The worker's process has ended.
    WorkerExited,
    /// The worker does not know the task.
    Unknown,
}

impl TaskLost {
    /// Returns the task's outcome if no result was delivered.
    ///
    /// A crash uses up one retry, so that an operation that causes it is not repeated without limit.
    pub fn outcome(self) -> Outcome {
        match self {
            Self::WorkerExited => Outcome::Failed(OperationError::recoverable(
                "the management worker exited while the operation was running",
            )),
            Self::Unknown => Outcome::Cancelled,
        }
    }
}

/// An operation in a management worker.
pub struct WorkerTask {
    info: TaskInfo,
    directory: Arc<WorkerDirectory>,
    environments: Arc<dyn Environments>,
    connection: Option<Connection>,
    /// Whether the pings continue after the operation's end. Dropping it closes their connection.
    is_storing: watch::Sender<bool>,
}

/// The batches of lines that are not stored yet, each with its position in the log queue and in the task's output.
type Unconfirmed = Mutex<VecDeque<(u64, u64)>>;

type Response = (u64, Result<Bytes, ServiceError>);

impl WorkerTask {
    pub(super) fn new(
        worker: &ManagementWorker,
        directory: Arc<WorkerDirectory>,
        info: TaskInfo,
        connection: Option<Connection>,
    ) -> Self {
        Self {
            info,
            directory,
            environments: Arc::clone(&worker.options.environments),
            connection,
            is_storing: watch::Sender::new(true),
        }
    }

    /// Returns the operation's identity.
    pub fn info(&self) -> &TaskInfo {
        &self.info
    }

    /// Serves the operation until it ends. The worker keeps the result until [`Self::release`].
    ///
    /// # Errors
    /// Returns an error if the worker no longer holds the operation.
    pub async fn finish(&mut self, services: &dyn LocalServices, cancel: &Shutdown) -> Result<Outcome, TaskLost> {
        loop {
            match self.serve(services, cancel, None).await {
                Ok(outcome) => return Ok(outcome),
                Err(Some(lost)) => return Err(lost),
                // The worker disconnects from a manager that was frozen.
                Err(None) => tokio::time::sleep(REATTACH_DELAY).await,
            }
        }
    }

    /// Pings the worker from the operation's end until its release, while `can_store` returns true. Without pings, the
    /// worker would scan the directories too, and deliver the result through another manager.
    pub fn keep_pinging(&mut self, tasks: &Tasks, can_store: impl Fn() -> bool + Send + 'static) {
        let Some(connection) = self.connection.take() else {
            return;
        };
        let pinging = ping_until_released(connection, self.is_storing.subscribe(), can_store);
        tasks.spawn("worker pings", pinging);
    }

    /// Lets the worker deliver the result, unless it is released within a few seconds.
    pub fn stop_pinging(&self) {
        self.is_storing.send_replace(false);
    }

    /// Notifies the worker that the result is stored.
    pub async fn release(self) {
        // A worker that misses this delivers the result again, which is harmless.
        if let Ok(mut connection) = open(
            &self.directory,
            &OpenRequest::Release(self.info.token.expose().to_owned()),
        )
        .await
        {
            let _closed = connection.reader.receive::<()>().await;
        }
    }

    /// Serves one connection. The error is `None` if another connection may succeed.
    pub(super) async fn serve(
        &mut self,
        services: &dyn LocalServices,
        cancel: &Shutdown,
        channels: Option<WorkflowChannels>,
    ) -> Result<Outcome, Option<TaskLost>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => match open(
                &self.directory,
                &OpenRequest::Attach(self.info.token.expose().to_owned()),
            )
            .await
            {
                Ok(connection) => connection,
                Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {
                    return Err(Some(TaskLost::WorkerExited));
                }
                Err(_) => return Err(None),
            },
        };
        let (operations, workflow_messages) = channels
            .map(|channels| (channels.operations, channels.messages))
            .unzip();
        let (respond, responses) = mpsc::channel(1);
        let session = Session {
            services,
            environments: &*self.environments,
            unconfirmed: Unconfirmed::default(),
        };
        let ended = tokio::select! {
            biased;
            ended = session.receive(&mut connection.reader, respond, operations) => ended,
            never = session.send(&mut connection.writer, responses, workflow_messages, cancel) => match never {},
        };
        match ended {
            Ok(Some(outcome)) => {
                // Keep the connection open, because the worker treats a closed connection as the exit of this manager.
                self.connection = Some(connection);
                Ok(outcome)
            }
            Ok(None) => Err(Some(TaskLost::Unknown)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let message = format!("failed to read a message from the management worker: {error}");
                Ok(Outcome::Failed(OperationError::non_recoverable(message)))
            }
            Err(_) => Err(None),
        }
    }
}

async fn ping_until_released(
    mut connection: Connection,
    mut is_storing: watch::Receiver<bool>,
    can_store: impl Fn() -> bool,
) {
    loop {
        if let Ok(Err(_released)) = tokio::time::timeout(PING_INTERVAL, is_storing.changed()).await {
            return;
        }
        let should_ping = *is_storing.borrow() && can_store();
        if should_ping && let Err(error) = connection.writer.send(&FromManager::Ping(0)).await {
            return tracing::debug!(%error, "failed to ping the management worker");
        }
    }
}

struct Session<'a> {
    services: &'a dyn LocalServices,
    environments: &'a dyn Environments,
    unconfirmed: Unconfirmed,
}

impl Session<'_> {
    /// Returns the outcome, or `None` if the worker does not know the task.
    async fn receive(
        &self,
        reader: &mut Reader,
        respond: mpsc::Sender<Response>,
        operations: Option<mpsc::Sender<SubmittedOperation>>,
    ) -> io::Result<Option<Outcome>> {
        let (query_sender, mut queries) = mpsc::channel(16);
        let reading = async {
            loop {
                match reader.receive().await?.0 {
                    FromWorker::Lines(lines, end) => {
                        let position = self.services.queue_lines(lines).await;
                        let mut unconfirmed = self.unconfirmed.lock();
                        unconfirmed.push_back((position, end));
                    }
                    FromWorker::Request(number, query) => drop(query_sender.send((number, query)).await),
                    FromWorker::HandedOver(operation) => {
                        if let Some(operations) = &operations {
                            // The execution may be ending.
                            let _ignored = operations.send(operation).await;
                        }
                    }
                    FromWorker::Finished(outcome) => return Ok(Some(outcome)),
                    FromWorker::Unknown | FromWorker::Tasks(_) | FromWorker::File(_) | FromWorker::Paused => {
                        return Ok(None);
                    }
                }
            }
        };
        // A slow request must not delay the result of a cancelled operation.
        let responding = async {
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some((number, query)) = queries.recv() => running.push(self.respond(number, query)),
                    Some(response) = running.next() => drop(respond.send(response).await),
                }
            }
        };
        tokio::select! {
            ended = reading => ended,
            never = responding => never,
        }
    }

    async fn respond(&self, number: u64, query: Query) -> Response {
        let services = self.services;
        let value = match query {
            Query::Service(TaskRequest::Resource(path, origin)) => {
                return (number, services.resource(&path, origin).await);
            }
            Query::Service(TaskRequest::Instances(ids)) => services.instances(&ids).await.map(|ends| json!(ends)),
            Query::Service(TaskRequest::Update(id, version, properties)) => services
                .update_instance(&id, version, &properties)
                .await
                .map(Into::into),
            Query::Service(_) => Err(ServiceError::Failed(
                "the request is not valid on this connection".into(),
            )),
            Query::Environment(need) => Ok(json!(self.environments.provide(&need, services).await)),
        };
        (number, value.map(|value| value.to_string().into()))
    }

    async fn send(
        &self,
        writer: &mut Writer,
        mut responses: mpsc::Receiver<Response>,
        workflow_messages: Option<mpsc::Receiver<WorkflowMessage>>,
        cancel: &Shutdown,
    ) -> Infallible {
        let is_workflow = workflow_messages.is_some();
        let mut workflow_messages = workflow_messages.unwrap_or_else(|| mpsc::channel(1).1);
        let mut pings = tokio::time::interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_cancelled = false;
        loop {
            let (message, payload) = tokio::select! {
                biased;
                Some((number, result)) = responses.recv() => match result {
                    Ok(body) => (FromManager::Response(number, Ok(())), body),
                    Err(error) => {
                        let failure = (status(&error), error.to_string());
                        (FromManager::Response(number, Err(failure)), Bytes::new())
                    }
                },
                // A workflow receives the reason for a cancellation before the cancellation itself.
                Some(workflow_message) = workflow_messages.recv() => {
                    (FromManager::Word(workflow_message), Bytes::new())
                }
                () = cancel.requested(), if !is_cancelled => {
                    is_cancelled = true;
                    (FromManager::Cancel, Bytes::new())
                }
                _ = pings.tick() => {
                    // Without pings, the worker suspends the code of a workflow.
                    if is_workflow && !self.services.has_current_lease() {
                        continue;
                    }
                    (FromManager::Ping(self.confirm_lines()), Bytes::new())
                }
            };
            if let Err(error) = writer.send_with(&message, &payload).await {
                // The reader still gets the messages that the worker sent before it disconnected.
                tracing::debug!(%error, "failed to write to the management worker");
            }
        }
    }

    /// Returns the number of the task's lines that are stored, or 0 if it has not grown.
    fn confirm_lines(&self) -> u64 {
        let mut unconfirmed = self.unconfirmed.lock();
        let stored = self.services.stored_position();
        let count = unconfirmed.partition_point(|(position, _)| *position <= stored);
        unconfirmed.drain(..count).next_back().map_or(0, |(_, end)| end)
    }
}

fn status(error: &ServiceError) -> u16 {
    match error {
        ServiceError::NotFound(_) => 404,
        ServiceError::Conflict(_) => 409,
        ServiceError::Failed(_) => 500,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pings_continue_until_the_result_is_released() {
        let (manager, worker) = tokio::net::UnixStream::pair().unwrap();
        let mut worker = Connection::new(worker);
        let is_storing = watch::Sender::new(true);
        let pinging = ping_until_released(Connection::new(manager), is_storing.subscribe(), || true);
        let receiving = async {
            for _ in 0..2 {
                let (message, _) = worker.reader.receive::<FromManager>().await.unwrap();
                assert!(matches!(message, FromManager::Ping(0)), "{message:?}");
            }
            drop(is_storing);
        };
        tokio::join!(pinging, receiving);
    }
}
