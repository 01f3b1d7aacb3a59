//! Delivers a task's log lines and result: to this node's manager while it is connected, and otherwise to any manager.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_agent_protocol::TaskRequest;
use conclave_operations::{Outcome, SubmittedOperation, WorkflowMessage};
use conclave_runtime::FailureTimeout;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::lease::{RENEWAL_INTERVAL, renew_workflow};
use super::spool::{self, SpooledResult};
use super::task::{Response, Task};
use super::{FinishedOperation, Worker};
use crate::protocol::{Connection, FromManager, FromWorker, Query, Reader, Writer};
use crate::{ManagerError, TaskRequests, TaskServices};

/// A manager pings every second. After this long without a message, the worker treats it as frozen.
pub(super) const PING_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(4);
/// A manager probes its workers every 3 s, also while it stores files.
const PROBE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);

type Pending = Mutex<HashMap<u64, oneshot::Sender<Response>>>;

/// A connection from this node's manager to a task.
pub(super) struct Attachment {
    connection: Connection,
    requests: mpsc::Receiver<(Query, oneshot::Sender<Response>)>,
}

/// The worker's ends of the queues of a workflow's code.
pub(super) struct WorkflowLink {
    pub(super) handed_over: mpsc::Receiver<SubmittedOperation>,
    pub(super) workflow_messages: mpsc::Sender<WorkflowMessage>,
}

impl Attachment {
    /// Routes the task's requests through the connection.
    pub(super) fn new(task: &Task, connection: Connection) -> Self {
        let (sender, requests) = mpsc::channel(1);
        task.local.send_replace(Some(sender));
        Self { connection, requests }
    }

    /// Exchanges messages until the connection is lost.
    pub(super) async fn serve(self, task: &Task, workflow: Option<WorkflowLink>) {
        let Connection { reader, writer } = self.connection;
        let (handed_over, workflow_messages) = workflow.map(|link| (link.handed_over, link.workflow_messages)).unzip();
        let pending = Pending::default();
        let Err(error) = tokio::select! {
            ended = send(task, writer, self.requests, handed_over, &pending) => ended,
            ended = receive(task, reader, workflow_messages, &pending) => ended,
        };
        tracing::debug!(%error, "a task's connection to the manager has ended");
    }
}

async fn send(
    task: &Task,
    mut writer: Writer,
    mut requests: mpsc::Receiver<(Query, oneshot::Sender<Response>)>,
    handed_over: Option<mpsc::Receiver<SubmittedOperation>>,
    pending: &Pending,
) -> io::Result<Infallible> {
    let mut handed_over = handed_over.unwrap_or_else(|| mpsc::channel(1).1);
    let mut sent = 0;
    let mut number = 0;
    let outcome = loop {
        let message = tokio::select! {
            biased;
            Some((query, respond)) = requests.recv() => {
                number += 1;
                pending.lock().insert(number, respond);
                FromWorker::Request(number, query)
            }
            Some(operation) = handed_over.recv() => FromWorker::HandedOver(operation),
            (lines, end) = task.output.next_batch(sent) => {
                sent = end;
                FromWorker::Lines(lines, end)
            }
            outcome = task.outcome() => break outcome,
        };
        writer.send(&message).await?;
    };
    while let (lines, end) = task.output.batch(sent)
        && !lines.is_empty()
    {
        sent = end;
        writer.send(&FromWorker::Lines(lines, end)).await?;
    }
    writer.send(&FromWorker::Finished(outcome)).await?;
    // The result is not stored yet, so the end of the connection still matters.
    std::future::pending().await
}

async fn receive(
    task: &Task,
    mut reader: Reader,
    workflow_messages: Option<mpsc::Sender<WorkflowMessage>>,
    pending: &Pending,
) -> io::Result<Infallible> {
    // The code of a workflow cannot use another manager.
    let timeout = if workflow_messages.is_some() {
        Duration::MAX
    } else {
        PING_TIMEOUT.get()
    };
    let mut previous_ping = Instant::now();
    loop {
        let (message, payload) = tokio::time::timeout(timeout, reader.receive()).await??;
        match message {
            FromManager::Ping(stored) => {
                task.output.confirm(stored);
                if workflow_messages.is_some() {
                    // At its first ping after a hang, a manager does not know yet whether it still owns the execution.
                    renew_workflow(task, std::mem::replace(&mut previous_ping, Instant::now()));
                }
            }
            FromManager::Cancel => task.cancel.fire(),
            FromManager::Response(number, result) => {
                let respond = pending.lock().remove(&number);
                let result = result.map_err(|(status, message)| ManagerError::Rejected { status, message });
                if let Some(respond) = respond {
                    // The operation may have been cancelled meanwhile.
                    let _ignored = respond.send(result.map(|()| payload));
                }
            }
            FromManager::Word(workflow_message) => {
                if let Some(workflow_messages) = &workflow_messages {
                    // The workflow's process may have exited; its result follows.
                    let mut sending = std::pin::pin!(workflow_messages.send(workflow_message));
                    // A full queue holds up the pings, and a suspended process would never empty it.
                    while tokio::time::timeout(RENEWAL_INTERVAL, &mut sending).await.is_err() {
                        renew_workflow(task, Instant::now());
                    }
                }
            }
        }
    }
}

impl Worker {
    /// Returns when a manager has stored the operation's result, or when no manager needs it any more.
    pub(super) async fn deliver(
        &self,
        task: &Arc<Task>,
        mut attachment: Option<Attachment>,
        mut attachments: mpsc::Receiver<Connection>,
    ) {
        let released = task.released.signal();
        loop {
            let current = attachment.take();
            let delivering = async {
                if let Some(attachment) = current {
                    tokio::select! {
                        () = attachment.serve(task, None) => {}
                        never = self.spool_if_slow(task) => match never {},
                    }
                }
                self.deliver_remotely(task).await;
            };
            tokio::select! {
                biased;
                () = released.requested() => break,
                Some(connection) = attachments.recv() => attachment = Some(Attachment::new(task, connection)),
                () = delivering => break,
            }
        }
        self.operations
            .send_modify(|all| drop(all.remove(task.info.token.expose())));
        let file = spool::path(&self.directory, &task.info);
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %file.display(), %error, "failed to remove a delivered result");
            }
            _ => {}
        }
    }

    async fn deliver_remotely(&self, task: &Arc<Task>) {
        let token = &task.info.token;
        let forwarding = async {
            loop {
                let (lines, end) = task.output.next_batch(0).await;
                if let Err(error) = self
                    .managers
                    .send_for_task(token.expose(), &TaskRequest::Lines(lines))
                    .await
                {
                    tracing::info!(%error, "failed to deliver some log lines to the managers");
                }
                task.output.confirm(end);
            }
        };
        let replying = async {
            let outcome = task.outcome().await;
            self.spool(task, &outcome).await;
            let finished = FinishedOperation {
                task: &task.info,
                outcome,
                directories: self.dispatcher.directories(),
                managers: &self.managers,
                services: &TaskServices(Arc::clone(task)),
                flush_log: &|| Box::pin(task.output.all_confirmed()),
                is_manager_silent: &|| self.probed_at.lock().elapsed() > PROBE_TIMEOUT.get(),
            };
            self.files.deliver(finished).await;
        };
        tokio::select! {
            () = forwarding => {}
            () = replying => {}
        }
    }

    /// Saves a result that a responsive manager takes long to store, so that it survives a reboot.
    async fn spool_if_slow(&self, task: &Task) -> Infallible {
        let outcome = task.outcome().await;
        // Without pings, the connection ends before this delay does.
        tokio::time::sleep(PING_TIMEOUT.get() + RENEWAL_INTERVAL).await;
        self.spool(task, &outcome).await;
        std::future::pending().await
    }

    async fn spool(&self, task: &Task, outcome: &Outcome) {
        let result = SpooledResult {
            task: task.info.clone(),
            outcome: outcome.clone(),
            lines: task.output.unconfirmed(),
        };
        let path = spool::path(&self.directory, &task.info);
        let directories = self.dispatcher.directories();
        let writing = tokio::task::spawn_blocking(move || spool::write(&path, &result, directories.root()));
        if let Err(error) = writing.await.unwrap_or_else(|panic| Err(panic.into())) {
            tracing::warn!(%error, "failed to save an operation's result; keeping it in memory");
        }
    }
}
