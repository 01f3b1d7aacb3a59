//! What the managers do for an operation that runs on a host.

use std::sync::Arc;

use bytes::Bytes;
use conclave_agent_protocol::{Ask, Line};
use conclave_operations::{End, OperationCall, OperationServices, Origin, ServiceError};
use conclave_runtime::clock;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::managers::Managers;
use crate::worker::Agent;
use crate::{AgentError, log_file};

/// Lines that wait for a manager, and that go to it together. A script that writes more waits with them.
const LINES: usize = 500;

pub(crate) struct HostServices {
    managers: Managers,
    token: String,
    /// `None` follows the last.
    lines: mpsc::Sender<Option<Line>>,
}

impl HostServices {
    /// With the work that brings the operation's lines to its log file and to the record; that ends after [`Self::end`].
    pub(crate) fn new<'a>(agent: &'a Agent, call: &OperationCall) -> (Arc<Self>, impl Future<Output = ()> + use<'a>) {
        let (lines, mut waiting) = mpsc::channel::<Option<Line>>(LINES);
        let (token, context) = (call.token.clone(), &call.context);
        let file = agent
            .record
            .agent_dir
            .join(format!("logs/{}.log", call.plugin.deployment.replace('/', "_")));
        let instance = context
            .fields
            .get("node_id")
            .and_then(Value::as_str)
            .unwrap_or_default();
        let whose = format!("[{}] [{instance}]", context.execution_id.as_deref().unwrap_or_default());
        let carrying = async move {
            let mut batch = Vec::new();
            while waiting.recv_many(&mut batch, LINES).await > 0 {
                if batch.iter().any(Option::is_none) {
                    waiting.close();
                }
                let lines: Vec<Line> = batch.drain(..).flatten().collect();
                if lines.is_empty() {
                    continue;
                }
                let level = |line: &Line| line.level.as_deref().unwrap_or("event").to_uppercase();
                let text: String = lines
                    .iter()
                    .map(|line| format!("{:.3}:{}: {whose} {}\n", clock::now(), level(line), line.text))
                    .collect();
                let settings = &agent.record.settings;
                if let Err(error) = log_file::append(&file, &text, settings.log_max_bytes, settings.log_max_history) {
                    tracing::warn!(%error, "{} is missing some lines", file.display());
                }
                if let Err(error) = agent.managers.for_task(&token, &Ask::Lines(lines)).await {
                    tracing::warn!(%error, "failed to deliver some log lines to the manager");
                }
            }
        };
        (
            Arc::new(Self {
                managers: agent.managers.clone(),
                token: call.token.clone(),
                lines,
            }),
            carrying,
        )
    }

    pub(crate) async fn end(&self) {
        let _ended_before = self.lines.send(None).await;
    }

    async fn say(&self, level: Option<&str>, text: &str) {
        let line = Line {
            id: Uuid::now_v7(),
            level: level.map(str::to_owned),
            text: text.to_owned(),
        };
        // What a service writes after its operation's end is no part of it.
        let _too_late = self.lines.send(Some(line)).await;
    }

    async fn ask(&self, about: &str, ask: &Ask) -> Result<Bytes, ServiceError> {
        self.managers
            .for_task(&self.token, ask)
            .await
            .map_err(|error| match error {
                AgentError::Refused { status: 404, .. } => ServiceError::NotFound(about.to_owned()),
                AgentError::Refused { status: 409, .. } => ServiceError::Conflict(about.to_owned()),
                other => ServiceError::Failed(other.to_string()),
            })
    }

    async fn read<T: DeserializeOwned>(&self, about: &str, ask: &Ask) -> Result<T, ServiceError> {
        serde_json::from_slice(&self.ask(about, ask).await?)
            .map_err(|error| ServiceError::Failed(format!("{about}: {error}")))
    }
}

#[async_trait::async_trait]
impl OperationServices for HostServices {
    async fn log(&self, level: &str, text: &str) {
        self.say(Some(level), text).await;
    }

    async fn event(&self, text: &str) {
        self.say(None, text).await;
    }

    async fn resource(&self, path: &str, origin: Origin) -> Result<Bytes, ServiceError> {
        self.ask(path, &Ask::Resource(path.to_owned(), origin)).await
    }

    async fn instances(&self, ids: &[String]) -> Result<Vec<End>, ServiceError> {
        self.read("node instances", &Ask::Instances(ids.to_vec())).await
    }

    async fn update_instance(
        &self,
        id: &str,
        version: i32,
        properties: &Map<String, Value>,
    ) -> Result<i32, ServiceError> {
        let updated = self
            .read(id, &Ask::Update(id.to_owned(), version, properties.clone()))
            .await;
        // A manager that died before its answer may have stored them.
        if matches!(updated, Err(ServiceError::Conflict(_)))
            && let Some(now) = self.instances(&[id.to_owned()]).await?.pop()
            && now.instance.runtime_properties == *properties
        {
            return Ok(now.instance.version);
        }
        updated
    }
}
