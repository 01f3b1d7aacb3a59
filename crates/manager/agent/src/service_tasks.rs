//! Service tasks: requests that managers send to the agent itself, such as ping and upgrade
//! (docs/development/messages.md#agents).

use std::time::Duration;

use conclave_agent_protocol::{PingReply, shell_quote};
use conclave_messaging::{Delivery, Message};
use conclave_net::CaBundle;
use conclave_operations::ApiAccess;
use conclave_runtime::clock;
use conclave_runtime::durable::{self, Durability};
use conclave_types::Wagon;
use conclave_worker::{ManagerClient, ManagerRequest};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::daemon_config::write_file;
use crate::worker::{Agent, ExitReason, lock};
use crate::{AgentError, daemon};

/// TTL of a reply, because no caller waits longer for one. It is also the retry timeout for downloading the agent's
/// program.
const SERVICE_TASK_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct Envelope {
    service_task: ServiceTask,
}

#[derive(Deserialize)]
#[serde(tag = "task_name", content = "kwargs", rename_all = "kebab-case")]
enum ServiceTask {
    Ping {},
    CancelOperation {
        execution_id: String,
    },
    ClusterUpdate {
        managers: Vec<String>,
        manager_ca: String,
    },
    ReplaceCaCerts {
        new_manager_ca: Option<String>,
        new_broker_ca: Option<String>,
    },
    InstallPlugin {
        plugin: Wagon,
    },
    UninstallPlugin {
        plugin: Wagon,
    },
    Upgrade {},
}

impl Agent {
    pub(crate) async fn handle_service_task(&self, delivery: &Delivery) -> Result<(), AgentError> {
        let task = serde_json::from_slice::<Envelope>(&delivery.body).map(|envelope| envelope.service_task);
        let needs_restart = matches!(task, Ok(ServiceTask::Upgrade {}));
        let result = async { self.run_service_task(task?).await }.await;
        let reply = result
            .as_ref()
            .map_or_else(|error| json!({"ok": false, "error": error.to_string()}), Value::clone);
        delivery.ack().await;
        if let Some(key) = &delivery.reply_to {
            let message = Message {
                sender: None,
                exchange: delivery.exchange.clone(),
                routing_key: key.clone(),
                id: delivery.correlation_id.clone().unwrap_or_default(),
                reply_to: None,
                ttl: Some(SERVICE_TASK_TIMEOUT),
                body: serde_json::to_vec(&reply)?,
            };
            self.publish(&message).await;
        }
        result?;
        if needs_restart {
            self.exit.send_replace(Some(ExitReason::Restart));
        }
        Ok(())
    }

    async fn run_service_task(&self, task: ServiceTask) -> Result<Value, AgentError> {
        match task {
            ServiceTask::Ping {} => {
                let reply = PingReply {
                    time: clock::now().as_duration().as_secs_f64(),
                    incarnation: Some(self.incarnation.clone()),
                };
                return Ok(json!(reply));
            }
            ServiceTask::CancelOperation { execution_id } => {
                let running = lock(&self.running);
                running
                    .values()
                    .filter(|task| task.execution.as_ref() == Some(&execution_id))
                    .for_each(|task| task.cancel.fire());
            }
            // The heartbeat fails if the new cluster does not know this agent, so the agent never moves to such a
            // cluster.
            ServiceTask::ClusterUpdate { managers, manager_ca } => {
                let access = ApiAccess::new(managers, self.managers.access.port, CaBundle::new(&manager_ca)?);
                self.send_heartbeat(&ManagerClient::new(access)?).await?;
            }
            ServiceTask::ReplaceCaCerts {
                new_manager_ca,
                new_broker_ca,
            } => {
                let mut document = self.document.lock().await;
                let trusted = &self.managers.access.authorities;
                for new_ca in [new_manager_ca, new_broker_ca].iter().flatten() {
                    trusted.replace(&trusted.with_prepended(new_ca)?);
                }
                document.config.cluster.authorities = trusted.pem().to_string();
                document.config.save()?;
            }
            ServiceTask::InstallPlugin { plugin } => self
                .environments
                .install(plugin)
                .await
                .map_err(|error| AgentError::Invalid(error.message))?,
            ServiceTask::UninstallPlugin { plugin } => self
                .environments
                .uninstall(&plugin)
                .map_err(|error| AgentError::Invalid(error.message))?,
            ServiceTask::Upgrade {} => self.replace_program().await?,
        }
        Ok(Value::Null)
    }

    /// Downloads the agent's program from the managers, checks that it runs on this host, and replaces the current
    /// executable with it.
    async fn replace_program(&self) -> Result<(), AgentError> {
        let content = self
            .managers
            .send(
                &ManagerRequest::get(format!("/agent/program/{}", std::env::consts::ARCH)),
                SERVICE_TASK_TIMEOUT,
            )
            .await?;
        let dir = tempfile::tempdir_in(&self.config.agent_dir)
            .map_err(AgentError::file("write in", &self.config.agent_dir))?;
        let new_program = dir.path().join(conclave_agent_protocol::PROGRAM);
        write_file(&new_program, &content, 0o755)?;
        daemon::run_shell(
            &["sh"],
            &format!("{} --version", shell_quote(&new_program.to_string_lossy())),
        )
        .await?;
        durable::publish(&new_program, &self.config.program(), Durability::Synced)
            .map_err(AgentError::file("replace", &self.config.program()))
    }
}
