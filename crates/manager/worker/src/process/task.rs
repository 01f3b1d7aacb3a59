//! The state of one operation in the worker, and its requests to the managers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use conclave_agent_protocol::{TaskLogLine, TaskRequest};
use conclave_operations::{Environment, OperationError, OperationProcesses, Outcome, PluginSpec};
use conclave_runtime::{Shutdown, ShutdownTrigger, clock};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use super::lease::Lease;
use super::output::Output;
use crate::protocol::{Connection, FromWorker, Query};
use crate::{ManagerClient, ManagerError, TaskChannel, TaskInfo, TaskRequests};

pub(super) type Response = Result<Bytes, ManagerError>;

/// Sends requests over the current connection to this node's manager. It closes with that connection.
pub(super) type LocalRequests = mpsc::Sender<(Query, oneshot::Sender<Response>)>;

pub(super) struct Task {
    pub(super) info: TaskInfo,
    pub(super) output: Output,
    pub(super) lease: Mutex<Lease>,
    pub(super) processes: Arc<OperationProcesses>,
    pub(super) cancel: ShutdownTrigger,
    /// Fires when this node's manager reports that the result is stored.
    pub(super) released: ShutdownTrigger,
    pub(super) local: watch::Sender<Option<LocalRequests>>,
    outcome: watch::Sender<Option<Outcome>>,
    attachments: mpsc::Sender<Connection>,
    managers: ManagerClient,
    has_retried: AtomicBool,
}

impl Task {
    /// Creates a task. Also returns a receiver for the connections that managers open to the task later.
    pub(super) fn new(
        info: TaskInfo,
        managers: ManagerClient,
        stop: &Shutdown,
    ) -> (Arc<Self>, mpsc::Receiver<Connection>) {
        let (attachments, attached) = mpsc::channel(1);
        let task = Self {
            info,
            output: Output::default(),
            lease: Mutex::new(Lease::new(Instant::now())),
            processes: Arc::default(),
            cancel: stop.child(),
            released: ShutdownTrigger::new(),
            local: watch::Sender::default(),
            outcome: watch::Sender::default(),
            attachments,
            managers,
            has_retried: AtomicBool::new(false),
        };
        (Arc::new(task), attached)
    }

    pub(super) async fn attach(&self, connection: Connection) {
        if let Err(mut delivered) = self.attachments.send(connection).await {
            // A manager that misses this message attaches again, and receives it then.
            let _closed = delivered.0.writer.send(&FromWorker::Unknown).await;
        }
    }

    pub(super) fn finish(&self, outcome: Outcome) {
        self.outcome.send_replace(Some(outcome));
    }

    pub(super) fn is_finished(&self) -> bool {
        self.outcome.borrow().is_some()
    }

    /// Waits for the end of the operation.
    pub(super) async fn outcome(&self) -> Outcome {
        let mut outcome = self.outcome.subscribe();
        let finished = outcome.wait_for(Option::is_some).await;
        finished
            .ok()
            .and_then(|outcome| outcome.clone())
            .unwrap_or(Outcome::Cancelled)
    }

    /// Sends a query to this node's manager. Returns `None` if the manager is not connected, or disconnects before it
    /// responds.
    async fn query_local_manager(&self, query: Query) -> Option<Response> {
        let requests = self.local.borrow().clone()?;
        let (respond, response) = oneshot::channel();
        requests.send((query, respond)).await.ok()?;
        response.await.ok()
    }
}

#[async_trait::async_trait]
impl TaskChannel for Arc<Task> {
    async fn send_request(&self, request: &TaskRequest) -> Response {
        let mut local = self.local.subscribe();
        loop {
            if let Some(response) = self.query_local_manager(Query::Service(request.clone())).await {
                return response;
            }
            self.has_retried.store(true, Ordering::Relaxed);
            tokio::select! {
                response = self.managers.send_for_task(self.info.token.expose(), request) => return response,
                _ = local.changed() => {}
            }
        }
    }

    fn take_retry_flag(&self) -> bool {
        self.has_retried.swap(false, Ordering::Relaxed)
    }

    async fn queue_line(&self, line: TaskLogLine) {
        let at = Some(clock::now());
        self.output
            .push(TaskLogLine { at, ..line }, &self.cancel.signal())
            .await;
    }

    async fn environment(&self, need: &PluginSpec) -> Option<Result<Environment, OperationError>> {
        let Some(response) = self.query_local_manager(Query::Environment(need.clone())).await else {
            // Only this node's manager can build it. The operation has not started, so it can run elsewhere.
            self.cancel.fire();
            return std::future::pending().await;
        };
        let failed = |error: &dyn std::fmt::Display| {
            Err(OperationError::recoverable(format!(
                "failed to get the plugin's environment: {error}"
            )))
        };
        Some(match response {
            Ok(body) => serde_json::from_slice(&body).unwrap_or_else(|error| failed(&error)),
            Err(error) => failed(&error),
        })
    }

    fn processes(&self) -> Option<&OperationProcesses> {
        Some(&self.processes)
    }
}
