//! Handles the first message of each connection from the manager.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_agent_protocol::ClusterEndpoints;
use conclave_operations::{OperationCall, OperationError, Outcome, WorkflowChannels};
use tokio::net::UnixListener;
use tokio::sync::mpsc;

use super::Worker;
use super::delivery::{Attachment, WorkflowLink};
use super::spool::SpooledResult;
use super::task::Task;
use crate::protocol::{Connection, FromWorker, OpenRequest};
use crate::{TaskInfo, TaskServices};

/// The capacity of the queues between a workflow's code and the manager.
const WORKFLOW_QUEUE_CAPACITY: usize = 256;

impl Worker {
    #[expect(clippy::disallowed_methods, reason = "the connection stays on this machine")]
    pub(super) async fn accept(self: Arc<Self>, listener: UnixListener) {
        let shutdown = self.tasks.shutdown();
        let mut busy = self.busy.subscribe();
        let mut stopped = std::pin::pin!(async {
            shutdown.requested().await;
            drop(busy.wait_for(|count| *count == 0).await);
        });
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = &mut stopped => return,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection from the manager; retrying");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let worker = Arc::clone(&self);
            let busy = self.busy();
            self.tasks.spawn("worker connection", async move {
                if let Err(error) = worker.serve(Connection::new(stream)).await {
                    tracing::debug!(%error, "a connection from the manager ended early");
                }
                drop(busy);
            });
        }
    }

    async fn serve(&self, mut connection: Connection) -> io::Result<()> {
        let open = match connection.reader.receive::<OpenRequest>().await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let message = format!("the management worker failed to read the operation: {error}");
                let outcome = Outcome::Failed(OperationError::non_recoverable(message));
                return connection.writer.send(&FromWorker::Finished(outcome)).await;
            }
            received => received?.0,
        };
        match open {
            OpenRequest::Operation(call, cluster) => self.run_operation(*call, cluster, connection).await,
            OpenRequest::Workflow(call, cluster) => self.run_workflow(*call, cluster, connection).await,
            OpenRequest::Hook(call, cluster) => self.run_hook(*call, cluster, connection).await,
            OpenRequest::Attach(token) => match self.find(&token) {
                Some(task) => task.attach(connection).await,
                None => connection.writer.send(&FromWorker::Unknown).await?,
            },
            OpenRequest::Release(token) => {
                if let Some(task) = self.find(&token) {
                    task.released.fire();
                }
            }
            OpenRequest::Pause(deployment) => self.pauses.serve(deployment, connection).await?,
            OpenRequest::List => {
                *self.probed_at.lock() = Instant::now();
                let tasks = self
                    .operations
                    .borrow()
                    .values()
                    .map(|task| task.info.clone())
                    .collect();
                connection.writer.send(&FromWorker::Tasks(tasks)).await?;
            }
            OpenRequest::Probe => {
                let result = self.dispatcher.probe().await.map_err(|error| error.to_string());
                connection.writer.send_with(&FromWorker::File(result), &[]).await?;
            }
            OpenRequest::ReadFile(context, path) => {
                let (result, content) = match self.dispatcher.read_file(&context, &path).await {
                    Ok(content) => (Ok(()), content),
                    Err(error) => (Err(error.to_string()), Vec::new()),
                };
                connection.writer.send_with(&FromWorker::File(result), &content).await?;
            }
        }
        Ok(())
    }

    fn find(&self, token: &str) -> Option<Arc<Task>> {
        self.operations.borrow().get(token).cloned()
    }

    fn create_task(&self, info: TaskInfo) -> (Arc<Task>, mpsc::Receiver<Connection>) {
        Task::new(info, self.managers.clone(), &self.tasks.shutdown())
    }

    fn register(&self, task: &Arc<Task>) {
        self.operations
            .send_modify(|all| drop(all.insert(task.info.token.expose().to_owned(), Arc::clone(task))));
    }

    fn prepare_call(&self, cluster: ClusterEndpoints) {
        self.api.replace_hosts(cluster.rest_host.clone());
        self.update_cluster(cluster);
    }

    async fn run_operation(&self, call: OperationCall, cluster: ClusterEndpoints, connection: Connection) {
        let Some(_admitted) = self.gate.admit(Some(call.token.clone())) else {
            return;
        };
        self.prepare_call(cluster);
        let (task, attachments) = self.create_task(TaskInfo::of(&call));
        self.register(&task);
        let attachment = Attachment::new(&task, connection);
        let running = async {
            self.guard(&task);
            let _pausable = self.pauses.register(&task).await;
            let services = Arc::new(TaskServices(Arc::clone(&task)));
            task.finish(self.dispatcher.run(call, services, task.cancel.signal()).await);
        };
        tokio::join!(running, self.deliver(&task, Some(attachment), attachments));
    }

    async fn run_hook(&self, call: OperationCall, cluster: ClusterEndpoints, connection: Connection) {
        self.prepare_call(cluster);
        let (task, _attachments) = self.create_task(TaskInfo::of(&call));
        let attachment = Attachment::new(&task, connection);
        let running = async {
            let services = Arc::new(TaskServices(Arc::clone(&task)));
            task.finish(self.dispatcher.run(call, services, task.cancel.signal()).await);
        };
        let serving = async {
            attachment.serve(&task, None).await;
            task.cancel.fire();
        };
        tokio::join!(running, serving);
    }

    async fn run_workflow(&self, mut call: OperationCall, cluster: ClusterEndpoints, connection: Connection) {
        let Some(_admitted) = self.gate.admit(None) else {
            return;
        };
        call.context
            .fields
            .insert("rest_host".into(), cluster.rest_host.first().cloned().into());
        self.prepare_call(cluster);
        let (task, _attachments) = self.create_task(TaskInfo::of(&call));
        let attachment = Attachment::new(&task, connection);
        let (operations, handed_over) = mpsc::channel(WORKFLOW_QUEUE_CAPACITY);
        let (message_sender, workflow_messages) = mpsc::channel(WORKFLOW_QUEUE_CAPACITY);
        let running = async {
            self.guard(&task);
            let _pausable = self.pauses.register(&task).await;
            let services = Arc::new(TaskServices(Arc::clone(&task)));
            let channels = WorkflowChannels {
                operations,
                messages: workflow_messages,
            };
            task.finish(
                self.dispatcher
                    .run_workflow(call, services, channels, task.cancel.signal())
                    .await,
            );
        };
        let serving = async {
            let link = WorkflowLink {
                handed_over,
                workflow_messages: message_sender,
            };
            tokio::select! {
                () = attachment.serve(&task, Some(link)) => {}
                never = self.enforce_workflow_lease(&task) => match never {},
            }
            task.cancel.fire();
        };
        tokio::join!(running, serving);
    }

    /// Delivers a result that an earlier worker left on disk.
    pub(super) fn deliver_spooled(self: &Arc<Self>, result: SpooledResult) {
        let (task, attachments) = self.create_task(result.task);
        task.output.restore(result.lines);
        task.finish(result.outcome);
        self.register(&task);
        let worker = Arc::clone(self);
        let busy = self.busy();
        self.tasks.spawn("spooled result", async move {
            worker.deliver(&task, None, attachments).await;
            drop(busy);
        });
    }
}
