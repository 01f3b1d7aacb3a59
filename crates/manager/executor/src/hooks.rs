//! Event hooks: Python functions that run when an execution is queued, starts or ends
//! (docs/applications/workflows.md#event-hooks).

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
use conclave_store::{NewToken, StoreError, TenantScope};
use conclave_types::{ExecutionId, ExecutionStatus};
use conclave_worker::LocalServices;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::handle::Executor;

/// Maximum number of hooks that run concurrently on a node.
pub(crate) const MAX_RUNNING_HOOKS: usize = 15;
pub(crate) const MAX_RUNNING_HOOKS_PER_TENANT: usize = 5;
/// A hook is stopped, and its token expires, after this time.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The function that imports and calls a hook.
const ENTRY_POINT: &str = "conclave_hook.run";

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What has happened to an execution.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Transition {
    Queued,
    Started,
    /// The status is read from the database, because a plugin's workflow stores it itself.
    Ended,
}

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
struct Hook {
    event_type: HookEvent,
    /// `module.function`, optionally preceded by the package name of an uploaded plugin.
    implementation: String,
    inputs: Option<Map<String, Value>>,
    #[serde(rename = "description")]
    _description: Option<String>,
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

fn read_hooks(file: &Path) -> Result<Vec<Hook>, HooksFileError> {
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
    /// Runs the hook for an execution that this manager has just queued.
    pub fn notify_queued(&self, execution: ExecutionId) {
        self.fire_hook(Transition::Queued, execution);
    }

    /// Runs the first hook for an event in the background. A hook that fails does not affect the execution.
    pub(crate) fn fire_hook(&self, event: Transition, execution: ExecutionId) {
        let Some(file) = self.inner.options.hooks_file.clone() else {
            return;
        };
        let executor = self.clone();
        self.inner.tasks.spawn("hook", async move {
            let shutdown = executor.inner.tasks.shutdown();
            if let Some(Err(error)) = shutdown
                .run_until(Box::pin(executor.run_hook(&file, event, execution)))
                .await
            {
                tracing::warn!(%execution, ?event, file = %file.display(), %error, "a hook failed");
            }
        });
    }

    async fn run_hook(&self, file: &Path, transition: Transition, id: ExecutionId) -> Result<(), BoxError> {
        let timestamp = clock::now();
        let store = self.store();
        let file = file.to_owned();
        if store.hold_exists().await? {
            return Ok(());
        }
        let hooks = tokio::task::spawn_blocking(move || read_hooks(&file)).await??;
        let execution: conclave_model::Execution = store.get(&TenantScope::All, &id.to_string()).await?;
        let event = match (transition, execution.status) {
            (Transition::Queued, _) => HookEvent::Queued,
            (Transition::Started, _) => HookEvent::Started,
            (Transition::Ended, ExecutionStatus::Terminated) => HookEvent::Succeeded,
            (Transition::Ended, ExecutionStatus::Cancelled) => HookEvent::Cancelled,
            (Transition::Ended, ExecutionStatus::Failed) => HookEvent::Failed,
            // A user has already resumed it.
            (Transition::Ended, _) => return Ok(()),
        };
        let Some(hook) = hooks.into_iter().find(|hook| hook.event_type == event) else {
            return Ok(());
        };
        let tenant = execution.owner.tenant_name.clone();
        let creator = execution.owner.created_by.as_ref();
        let creator = creator.ok_or("the user who started the execution no longer exists")?;
        let (first, rest) = hook.implementation.split_once('.').unwrap_or_default();
        let package = Some(first.to_owned()).filter(|_| rest.contains('.'));
        // A tenant's own upload must not replace the operator's code.
        let uploads = match &package {
            Some(name) => store.plugins_of_administrators(&tenant, name).await?,
            None => Vec::new(),
        };
        let package = package.filter(|_| !uploads.is_empty());
        let user = store
            .user_find(creator)
            .await?
            .ok_or_else(|| StoreError::not_found("User", creator))?;
        let _permit = self.inner.hook_permits.acquire(&tenant).await?;
        let token = ApiToken::random();
        let new = NewToken {
            id: token.id().into(),
            secret_hash: token.secret_hash(),
            description: Some(format!("hook {} of execution {id}", hook.implementation)),
            expires_at: Some(clock::now() + TIMEOUT),
        };
        store.hook_token_create(user.id, id, &tenant, &new).await?;
        let hook_context = json!({
            "message_type": "hook",
            "event_type": event,
            "timestamp": timestamp,
            "arguments": null,
            "rest_token": token.value(),
            "is_system_workflow": execution.is_system_workflow,
            "blueprint_id": execution.blueprint_id,
            "deployment_id": execution.deployment_id,
            "execution_id": id,
            "workflow_id": execution.workflow_id,
            "tenant_name": tenant,
            "tenant": {"name": tenant},
            "execution_parameters": execution.parameters,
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
        store.hook_token_delete(&new.id).await?;
        match outcome {
            Outcome::Failed(error) => {
                Err(format!("{}: {}: {}", hook.implementation, error.type_name, error.message).into())
            }
            Outcome::Succeeded(log) => {
                tracing::info!(execution = %id, hook = hook.implementation, log = log.as_str(), "a hook has run");
                Ok(())
            }
            Outcome::Cancelled => Ok(()),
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
