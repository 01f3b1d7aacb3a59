//! The channel between an operation on a host and the managers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use conclave_agent_protocol::{TaskLogLine, TaskRequest};
use conclave_operations::OperationCall;
use conclave_runtime::clock;
use conclave_types::Credential;
use conclave_worker::{ManagerClient, ManagerError, TaskChannel, TaskRequests, TaskServices};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::log_file;
use crate::worker::Agent;

/// Capacity of the log line queue, and the maximum size of a batch. A script that writes more blocks until a manager
/// accepts lines.
const MAX_QUEUED_LINES: usize = 500;

pub(crate) type HostServices = TaskServices<HostChannel>;

pub(crate) struct HostChannel {
    managers: ManagerClient,
    token: Credential,
    /// The log line queue. `None` marks its end.
    lines: mpsc::Sender<Option<TaskLogLine>>,
    has_retried: AtomicBool,
}

impl HostChannel {
    /// Creates an operation's services. Also returns a future that writes the operation's log lines to its log file and
    /// sends them to the managers. That future completes after [`Self::close`].
    pub(crate) fn open<'a>(
        agent: &'a Agent,
        call: &OperationCall,
    ) -> (Arc<HostServices>, impl Future<Output = ()> + use<'a>) {
        let (lines, mut receiver) = mpsc::channel::<Option<TaskLogLine>>(MAX_QUEUED_LINES);
        let token = call.token.clone();
        let context = &call.context;
        let file = agent
            .config
            .agent_dir
            .join(format!("logs/{}.log", call.plugin.deployment.replace('/', "_")));
        let instance = context
            .fields
            .get("node_id")
            .and_then(Value::as_str)
            .unwrap_or_default();
        let prefix = format!("[{}] [{instance}]", context.execution_id.as_deref().unwrap_or_default());
        let forwarding = async move {
            let mut batch = Vec::new();
            while receiver.recv_many(&mut batch, MAX_QUEUED_LINES).await > 0 {
                if batch.iter().any(Option::is_none) {
                    receiver.close();
                }
                let lines: Vec<TaskLogLine> = batch.drain(..).flatten().collect();
                if lines.is_empty() {
                    continue;
                }
                let level = |line: &TaskLogLine| line.level.as_deref().unwrap_or("event").to_uppercase();
                let text: String = lines
                    .iter()
                    .map(|line| format!("{:.3}:{}: {prefix} {}\n", clock::now(), level(line), line.text))
                    .collect();
                let settings = &agent.config.settings;
                if let Err(error) = log_file::append(&file, &text, settings.log_max_bytes, settings.log_max_history) {
                    tracing::warn!(%error, "{} is missing some lines", file.display());
                }
                if let Err(error) = agent
                    .managers
                    .send_for_task(token.expose(), &TaskRequest::Lines(lines))
                    .await
                {
                    tracing::warn!(%error, "failed to deliver some log lines to the manager");
                }
            }
        };
        (
            Arc::new(TaskServices(Self {
                managers: agent.managers.clone(),
                token: call.token.clone(),
                lines,
                has_retried: AtomicBool::new(false),
            })),
            forwarding,
        )
    }

    pub(crate) async fn close(&self) {
        let _already_closed = self.lines.send(None).await;
    }
}

#[async_trait::async_trait]
impl TaskChannel for HostChannel {
    async fn send_request(&self, request: &TaskRequest) -> Result<Bytes, ManagerError> {
        let token = self.token.expose();
        match self.managers.send_once_for_task(token, request).await {
            Err(ManagerError::Unreachable(_) | ManagerError::OutOfSpace(_)) => {
                self.has_retried.store(true, Ordering::Relaxed);
                self.managers.send_for_task(token, request).await
            }
            response => response,
        }
    }

    fn take_retry_flag(&self) -> bool {
        self.has_retried.swap(false, Ordering::Relaxed)
    }

    async fn queue_line(&self, line: TaskLogLine) {
        // The output of a service that outlives its operation is not part of the operation's log.
        let _too_late = self.lines.send(Some(line)).await;
    }
}
