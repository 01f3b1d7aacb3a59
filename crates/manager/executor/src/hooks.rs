//! Event hooks: Python functions that run when an execution is queued, starts or ends
//! (docs/applications/automation.md#event-hooks).

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conclave_agent_protocol::TaskLogLine;
use conclave_auth::ApiToken;
use conclave_operations::{
    NodeWithInstance, OperationCall, OperationContext, OperationServices, Origin, Outcome, PluginSpec, ServiceError,
    Subject,
};
use conclave_runtime::clock;
use conclave_store::{ClaimedHookEvent, NewToken};
use conclave_worker::LocalServices;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::handle::Executor;

/// A hook is stopped, and its token expires, after this time.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The function that imports and calls a hook.
const ENTRY_POINT: &str = "conclave_hook.run";

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, serde::Serialize)]
enum HookEvent {
    #[serde(rename = "workflow_queued")]
    Queued,
    #[serde(rename = "workflow_started")]
    Started,
    #[serde(rename = "workflow_succeeded")]
    Succeeded,
    #[serde(rename = "workflow_failed")]
    Failed,
    #[serde(rename = "workflow_cancelled")]
    Cancelled,
}

/// Cloudify's `hooks.conf`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HooksFile {
    hooks: Option<Vec<Hook>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Hook {
    event_type: HookEvent,
    /// `module.function`, optionally preceded by the package name of an uploaded plugin.
    implementation: String,
    inputs: Option<Map<String, Value>>,
    #[serde(rename = "description")]
    _description: Option<String>,
}

impl Hook {
    pub(crate) fn matches(&self, event: &ClaimedHookEvent) -> bool {
        json!(self.event_type) == event.event_type.as_str()
    }
}

/// Error from loading a hooks file.
#[derive(Debug, thiserror::Error)]
pub enum HooksFileError {
    /// The file cannot be read, or its text encoding is invalid.
    #[error(transparent)]
    Read(#[from] std::io::Error),
    /// The file is not valid YAML.
    #[error(transparent)]
    Syntax(#[from] conclave_yaml::YamlError),
    /// A field is missing, unknown or of the wrong type.
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
}

pub(crate) fn read_hooks(file: &Path) -> Result<Vec<Hook>, HooksFileError> {
    let text = std::fs::read(file).and_then(conclave_yaml::decode)?;
    let parsed: Option<HooksFile> = serde_json::from_value(conclave_yaml::to_json(&text)?)?;
    Ok(parsed.and_then(|file| file.hooks).unwrap_or_default())
}

/// Checks a hooks file.
///
/// # Errors
/// Fails if the file cannot be read or is invalid.
pub fn check_hooks_file(file: &Path) -> Result<(), HooksFileError> {
    read_hooks(file).map(drop)
}

impl Executor {
    /// Runs the hook of an event. A failure of the hook's own code is only logged.
    ///
    /// # Errors
    /// Fails if the hook did not run to its end, and must be repeated.
    pub(crate) async fn run_hook(&self, hook: Hook, event: &ClaimedHookEvent) -> Result<(), BoxError> {
        let store = self.store();
        let id = event.execution_id;
        let tenant = event.tenant_name.clone();
        let Some(user) = event.user_id else {
            tracing::warn!(execution = %id, "a hook failed, because the execution's user or tenant no longer exists");
            return Ok(());
        };
        self.inner.options.workdirs.admit_tenant(&tenant).await?;
        let (first, rest) = hook.implementation.split_once('.').unwrap_or_default();
        let package = Some(first.to_owned()).filter(|_| rest.contains('.'));
        // A tenant's own upload must not replace the operator's code.
        let uploads = match &package {
            Some(name) => store.plugins_of_administrators(&tenant, name).await?,
            None => Vec::new(),
        };
        let package = package.filter(|_| !uploads.is_empty());
        let token = ApiToken::random();
        let new = NewToken {
            id: token.id().into(),
            secret_hash: token.secret_hash(),
            description: Some(format!("hook {} of execution {id}", hook.implementation)),
            expires_at: Some(clock::now() + TIMEOUT),
        };
        store.hook_token_create(user, id, &tenant, &new).await?;
        let hook_context = json!({
            "message_type": "hook",
            "event_type": event.event_type,
            "timestamp": event.created_at,
            "arguments": null,
            "rest_token": token.value(),
            "is_system_workflow": event.is_system_workflow,
            "blueprint_id": event.blueprint_id,
            "deployment_id": event.deployment_id,
            "execution_id": id,
            "workflow_id": event.workflow_id,
            "tenant_name": tenant,
            "tenant": {"name": tenant},
            "execution_parameters": event.parameters,
        });
        let function = if package.is_some() { rest } else { &hook.implementation };
        let fields = json!({
            "task_name": ENTRY_POINT,
            "task_id": new.id,
            "tenant": {"name": tenant},
            "timeout": TIMEOUT.as_secs(),
        });
        let call = OperationCall {
            context: OperationContext::parse(&fields)?,
            inputs: Map::from_iter([
                ("function".to_owned(), function.into()),
                ("context".to_owned(), hook_context),
                ("inputs".to_owned(), hook.inputs.unwrap_or_default().into()),
            ]),
            subject: Subject::Deployment,
            plugin: PluginSpec {
                tenant: tenant.0,
                package_name: package,
                allowed_uploads: Some(uploads),
                ..PluginSpec::default()
            },
            token: token.value().into(),
        };
        let outcome = self
            .worker()
            .run_hook(call, &HookLog, &self.inner.tasks.shutdown())
            .await;
        if let Err(error) = store.hook_token_delete(&new.id).await {
            tracing::warn!(execution = %id, %error, "failed to delete the token of a hook; it expires by itself");
        }
        match outcome.map_err(|error| error.message)? {
            Outcome::Failed(_) if self.inner.tasks.shutdown().is_requested() => Err("the manager is stopping".into()),
            Outcome::Failed(error) => {
                let error = format!("{}: {}", error.type_name, error.message);
                tracing::warn!(execution = %id, hook = hook.implementation, error, "a hook failed");
                Ok(())
            }
            Outcome::Succeeded(log) => {
                tracing::info!(execution = %id, hook = hook.implementation, log = log.as_str(), "a hook has run");
                Ok(())
            }
            Outcome::Cancelled => Err("it was interrupted".into()),
        }
    }
}

/// Writes what the worker reports about a hook to the manager's log. A hook has no deployment.
struct HookLog;

#[async_trait::async_trait]
impl OperationServices for HookLog {
    async fn log(&self, level: &str, text: &str) {
        tracing::info!(level, text, "output of a hook");
    }

    async fn event(&self, text: &str) {
        self.log("info", text).await;
    }

    async fn resource(&self, path: &str, _: Origin) -> Result<Bytes, ServiceError> {
        Err(ServiceError::NotFound(path.to_owned()))
    }

    async fn instances(&self, _: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError> {
        Ok(Vec::new())
    }

    async fn update_instance(&self, id: &str, _: i32, _: &Map<String, Value>) -> Result<i32, ServiceError> {
        Err(ServiceError::NotFound(id.to_owned()))
    }
}

#[async_trait::async_trait]
impl LocalServices for HookLog {
    async fn queue_lines(&self, lines: Vec<TaskLogLine>) -> u64 {
        for line in lines {
            self.event(&line.text).await;
        }
        0
    }

    fn stored_position(&self) -> u64 {
        0
    }

    /// A hook has no directories, and so no lease.
    fn has_current_lease(&self) -> bool {
        false
    }
}
