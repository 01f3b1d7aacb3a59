//! One task, from its message to its reply.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use conclave_agent_protocol::{Ask, STOP};
use conclave_messaging::Delivery;
use conclave_operations::{Environments, OperationCall, OperationError, OperationServices, Outcome, PluginNeed};
use conclave_runtime::{Shutdown, ShutdownTrigger};
use serde_json::Value;
use uuid::Uuid;

use crate::AgentError;
use crate::record::{json_files, put};
use crate::services::HostServices;
use crate::worker::{Agent, Exit, lock};

const RESTART: &str = "cloudify_agent.operations.restart";
const INSTALL: &str = "cloudify_agent.operations.install_plugins";
const UNINSTALL: &str = "cloudify_agent.operations.uninstall_plugins";

/// A task that this life has taken.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) execution: Option<String>,
    pub(crate) cancel: Arc<ShutdownTrigger>,
}

impl Agent {
    pub(crate) async fn operate(&self, delivery: &Delivery) -> Result<(), AgentError> {
        let message: Value = serde_json::from_slice(&delivery.body)?;
        let id: Uuid = serde_json::from_value(message["id"].clone())?;
        let token: String = serde_json::from_value(
            message["cloudify_task"]["kwargs"]["__cloudify_context"]["execution_token"].clone(),
        )?;
        let shutdown = self.tasks.shutdown();
        let Some(Ok(_worker)) = shutdown.run_until(self.workers.acquire()).await else {
            // The message comes again once the connection is closed.
            shutdown.requested().await;
            return Ok(());
        };
        // A broker delivers again what it has not heard the acknowledgement of.
        let Some(_once) = self.supplies.hold(&token) else {
            return Ok(());
        };
        let call = match self.managers.for_task(&token, &Ask::Take(self.life.clone())).await {
            Err(AgentError::Refused { status: 401, .. }) => Ok(None),
            answer => answer.and_then(|answer| Ok(serde_json::from_slice::<Option<OperationCall>>(&answer)?)),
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
            STOP if call
                .context
                .fields
                .get("workflow_id")
                .is_some_and(|name| name == "execute_operation") =>
            {
                Some(Exit::Stop)
            }
            STOP => Some(Exit::Leave),
            RESTART => Some(Exit::Restart),
            _ => None,
        };
        self.supplies.serves(&call);
        let cancel = Arc::new(shutdown.child());
        let stop = cancel.signal();
        lock(&self.running).insert(
            id,
            Running {
                execution: call.context.execution_id.clone(),
                cancel,
            },
        );
        let (services, lines) = HostServices::new(self, &call);
        let (outcome, ()) = tokio::join!(
            async {
                let outcome = self.run(call, services.clone(), stop).await;
                services.end().await;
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
        let done = match call.context.task_name.as_str() {
            STOP | RESTART => Ok(()),
            name @ (INSTALL | UNINSTALL) => {
                let plugins = call
                    .inputs
                    .get("plugins")
                    .and_then(Value::as_array)
                    .map(Vec::as_slice)
                    .unwrap_or_default();
                self.change_plugins(plugins, &call.plugin, name == INSTALL, &*services)
                    .await
            }
            name => match name.strip_prefix("diamond_agent.tasks.") {
                Some(function) => self.monitoring.operate(function, &call, &*services).await,
                None => return self.dispatcher.run(call, services, stop).await,
            },
        };
        done.map_or_else(Outcome::Failed, |()| Outcome::Succeeded(Value::Null))
    }

    /// Installs or removes plugins as plans describe them; `beside` says whose they are.
    pub(crate) async fn change_plugins(
        &self,
        plugins: &[Value],
        beside: &PluginNeed,
        install: bool,
        services: &dyn OperationServices,
    ) -> Result<(), OperationError> {
        for plugin in plugins {
            let field = |name: &str| plugin[name].as_str().map(str::to_owned);
            let need = PluginNeed {
                name: field("name").unwrap_or_default(),
                package_name: field("package_name"),
                package_version: field("package_version"),
                source: field("source"),
                install_arguments: field("install_arguments"),
                ..beside.clone()
            };
            match install {
                true => drop(self.environments.provide(&need, services).await?),
                false => self.environments.remove(&need).await?,
            }
        }
        Ok(())
    }

    fn replies(&self) -> PathBuf {
        self.record.agent_dir.join("replies")
    }

    /// The outcome is on disk until a manager has it: a restart meanwhile does not make the operation run again.
    async fn reply(&self, id: Uuid, token: &str, outcome: Outcome) -> Result<(), AgentError> {
        let file = self.replies().join(format!("{id}.json"));
        if let Err(error) = put(&file, &serde_json::to_vec(&(token, &outcome))?, 0o600) {
            tracing::warn!(%error, "failed to save an operation's result; keeping it in memory");
        }
        self.deliver(&file, token, outcome).await;
        Ok(())
    }

    async fn deliver(&self, file: &Path, token: &str, outcome: Outcome) {
        let mut delivered = self.managers.for_task(token, &Ask::Reply(outcome)).await;
        if let Err(
            error @ AgentError::Refused {
                status: 400 | 402.., ..
            },
        ) = &delivered
        {
            let failure = OperationError::non_recoverable(format!("failed to store the operation's result: {error}"));
            delivered = self
                .managers
                .for_task(token, &Ask::Reply(Outcome::Failed(failure)))
                .await;
        }
        if let Err(error) = delivered {
            tracing::info!(%error, "no manager is waiting for this result any more");
        }
        if let Err(error) = std::fs::remove_file(file) {
            tracing::warn!(%error, "failed to remove {}", file.display());
        }
    }

    pub(crate) async fn deliver_left_replies(&self) -> Result<(), AgentError> {
        for file in json_files(&self.replies())? {
            let text = std::fs::read(&file).map_err(AgentError::file("read", &file))?;
            match serde_json::from_slice::<(String, Outcome)>(&text) {
                Ok((token, outcome)) => self.deliver(&file, &token, outcome).await,
                Err(error) => tracing::warn!(%error, "{} is damaged; treating its operation as lost", file.display()),
            }
        }
        Ok(())
    }
}
