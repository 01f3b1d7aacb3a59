//! Runs one task, from the broker message that announces it to the delivery of its result.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_agent_protocol::{STOP_OPERATION, TaskRequest};
use conclave_messaging::Delivery;
use conclave_operations::{Environments, OperationCall, OperationError, OperationServices, Outcome, PluginSpec};
use conclave_runtime::{Shutdown, ShutdownTrigger};
use conclave_worker::{ManagerError, TaskRequests};
use serde_json::Value;
use uuid::Uuid;

use crate::AgentError;
use crate::daemon_config::{json_files, write_file};
use crate::services::{HostChannel, HostServices};
use crate::worker::{Agent, ExitReason, lock};

const RESTART_OPERATION: &str = "cloudify_agent.operations.restart";
const INSTALL_PLUGINS_OPERATION: &str = "cloudify_agent.operations.install_plugins";
const UNINSTALL_PLUGINS_OPERATION: &str = "cloudify_agent.operations.uninstall_plugins";

/// A task that this incarnation of the agent has claimed.
#[derive(Clone)]
pub(crate) struct RunningTask {
    pub(crate) execution: Option<String>,
    pub(crate) cancel: Arc<ShutdownTrigger>,
}

impl Agent {
    pub(crate) async fn handle_operation(&self, delivery: &Delivery) -> Result<(), AgentError> {
        let message: Value = serde_json::from_slice(&delivery.body)?;
        let id: Uuid = serde_json::from_value(message["id"].clone())?;
        let token: String = serde_json::from_value(
            message["cloudify_task"]["kwargs"]["__cloudify_context"]["execution_token"].clone(),
        )?;
        let shutdown = self.tasks.shutdown();
        let Some(Ok(_permit)) = shutdown.run_until(self.worker_permits.acquire()).await else {
            // The broker redelivers the message after the connection is closed.
            shutdown.requested().await;
            return Ok(());
        };
        // Ignore duplicates: a broker redelivers a message if it did not receive the acknowledgement.
        let Some(_token_guard) = self.package_source.acquire_token(&token) else {
            return Ok(());
        };
        let call = match self
            .managers
            .send_for_task(&token, &TaskRequest::Take(self.incarnation.clone()))
            .await
        {
            Err(ManagerError::Rejected { status: 401, .. }) => Ok(None),
            response => response
                .map_err(AgentError::from)
                .and_then(|response| Ok(serde_json::from_slice::<Option<OperationCall>>(&response)?)),
        };
        delivery.ack().await;
        let call = match call {
            Ok(Some(call)) => call,
            Ok(None) => return Ok(()),
            Err(error) => {
                return self
                    .reply(
                        id,
                        &token,
                        Outcome::Failed(OperationError::recoverable(error.to_string())),
                    )
                    .await;
            }
        };
        let exit = match call.context.task_name.as_str() {
            STOP_OPERATION
                if call
                    .context
                    .fields
                    .get("workflow_id")
                    .is_some_and(|name| name == "execute_operation") =>
            {
                Some(ExitReason::Stop)
            }
            STOP_OPERATION => Some(ExitReason::Uninstall),
            RESTART_OPERATION => Some(ExitReason::Restart),
            _ => None,
        };
        conclave_net::set_insecure_hosts(&call.context.insecure_hosts());
        self.package_source.register_task(&call);
        let cancel = Arc::new(shutdown.child());
        let stop = cancel.signal();
        lock(&self.running).insert(
            id,
            RunningTask {
                execution: call.context.execution_id.clone(),
                cancel,
            },
        );
        let (services, lines) = HostChannel::open(self, &call);
        let (outcome, ()) = tokio::join!(
            async {
                let outcome = self.run(call, services.clone(), stop).await;
                services.0.close().await;
                outcome
            },
            lines
        );
        lock(&self.running).remove(&id);
        self.reply(id, &token, outcome).await?;
        if exit.is_some() {
            self.exit.send_replace(exit);
        }
        Ok(())
    }

    async fn run(&self, call: OperationCall, services: Arc<HostServices>, stop: Shutdown) -> Outcome {
        let result = match call.context.task_name.as_str() {
            STOP_OPERATION | RESTART_OPERATION => Ok(()),
            name @ (INSTALL_PLUGINS_OPERATION | UNINSTALL_PLUGINS_OPERATION) => {
                let plugins = call
                    .inputs
                    .get("plugins")
                    .and_then(Value::as_array)
                    .map(Vec::as_slice)
                    .unwrap_or_default();
                self.change_plugins(plugins, &call.plugin, name == INSTALL_PLUGINS_OPERATION, &*services)
                    .await
            }
            name => match name.strip_prefix("diamond_agent.tasks.") {
                Some(function) => self.monitoring.run_operation(function, &call, &*services).await,
                None => return self.dispatcher.run(call, services, stop).await,
            },
        };
        result.map_or_else(Outcome::Failed, |()| Outcome::Succeeded(Value::Null))
    }

    /// Installs or removes plugins, given in the format of a blueprint plan. `base` provides their tenant and
    /// deployment.
    pub(crate) async fn change_plugins(
        &self,
        plugins: &[Value],
        base: &PluginSpec,
        install: bool,
        services: &dyn OperationServices,
    ) -> Result<(), OperationError> {
        for plugin in plugins {
            let field = |name: &str| plugin[name].as_str().map(str::to_owned);
            let need = PluginSpec {
                name: field("name").unwrap_or_default(),
                package_name: field("package_name"),
                package_version: field("package_version"),
                source: field("source"),
                install_arguments: field("install_arguments"),
                ..base.clone()
            };
            match install {
                true => drop(self.environments.provide(&need, services).await?),
                false => self.environments.remove(&need).await?,
            }
        }
        Ok(())
    }

    fn replies_dir(&self) -> PathBuf {
        self.config.agent_dir.join("replies")
    }

    /// Delivers a task's outcome. The outcome stays on disk until a manager has stored it, so that an agent restart
    /// does not make the operation run again.
    async fn reply(&self, id: Uuid, token: &str, outcome: Outcome) -> Result<(), AgentError> {
        let file = self.replies_dir().join(format!("{id}.json"));
        if let Err(error) = write_file(&file, &serde_json::to_vec(&(token, &outcome))?, 0o600) {
            tracing::warn!(%error, "failed to save an operation's result; keeping it in memory");
        }
        self.deliver(&file, token, outcome).await;
        Ok(())
    }

    async fn deliver(&self, file: &Path, token: &str, outcome: Outcome) {
        self.managers.reply(token, outcome).await;
        if let Err(error) = std::fs::remove_file(file) {
            tracing::warn!(%error, "failed to remove {}", file.display());
        }
    }

    pub(crate) async fn deliver_saved_replies(&self) -> Result<(), AgentError> {
        for file in json_files(&self.replies_dir())? {
            let text = std::fs::read(&file).map_err(AgentError::file("read", &file))?;
            match serde_json::from_slice::<(String, Outcome)>(&text) {
                Ok((token, outcome)) => self.deliver(&file, &token, outcome).await,
                Err(error) => tracing::warn!(%error, "{} is damaged; treating its operation as lost", file.display()),
            }
        }
        Ok(())
    }
}
