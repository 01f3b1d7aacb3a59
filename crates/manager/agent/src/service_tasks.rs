//! What managers ask of the agent itself (docs/reference/messages.md#agents).

use std::time::Duration;

use conclave_agent_protocol::quoted;
use conclave_messaging::{Delivery, Message};
use conclave_net::Authorities;
use conclave_operations::ApiAccess;
use conclave_runtime::clock;
use conclave_types::Wagon;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::managers::{Managers, Request};
use crate::record::{Record, put};
use crate::worker::{Agent, Exit, lock};
use crate::{AgentError, daemon};

/// Nobody waits longer for a reply.
const PATIENCE: Duration = Duration::from_secs(60);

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
    pub(crate) async fn serve(&self, delivery: &Delivery) -> Result<(), AgentError> {
        let task = serde_json::from_slice::<Envelope>(&delivery.body).map(|envelope| envelope.service_task);
        let restarts = matches!(task, Ok(ServiceTask::Upgrade {}));
        let done = async { self.carry_out(task?).await }.await;
        let reply = done
            .as_ref()
            .map_or_else(|error| json!({"ok": false, "error": error.to_string()}), Value::clone);
        delivery.ack().await;
        if let Some(key) = &delivery.reply_to {
            let message = Message {
                exchange: delivery.exchange.clone(),
                routing_key: key.clone(),
                id: delivery.correlation_id.clone().unwrap_or_default(),
                reply_to: None,
                lifetime: Some(PATIENCE),
                body: serde_json::to_vec(&reply)?,
            };
            self.publish(&message).await;
        }
        done?;
        if restarts {
            self.exit.send_replace(Some(Exit::Restart));
        }
        Ok(())
    }

    async fn carry_out(&self, task: ServiceTask) -> Result<Value, AgentError> {
        match task {
            ServiceTask::Ping {} => return Ok(json!({"time": clock::now().as_duration().as_secs_f64()})),
            ServiceTask::CancelOperation { execution_id } => {
                let running = lock(&self.running);
                running
                    .values()
                    .filter(|task| task.execution.as_ref() == Some(&execution_id))
                    .for_each(|task| task.cancel.fire());
            }
            // It goes to no cluster that does not know it.
            ServiceTask::ClusterUpdate { managers, manager_ca } => {
                let access = ApiAccess::new(managers, self.managers.access.port, Authorities::new(&manager_ca)?);
                self.beat(&Managers::new(access)?).await?;
            }
            ServiceTask::ReplaceCaCerts {
                new_manager_ca,
                new_broker_ca,
            } => {
                let mut cluster = self.cluster.lock().await;
                let trusted = &self.managers.access.authorities;
                for more in [new_manager_ca, new_broker_ca].iter().flatten() {
                    trusted.replace(&trusted.behind(more)?);
                }
                cluster.authorities = trusted.pem().to_string();
                Record {
                    cluster: cluster.clone(),
                    ..self.record.clone()
                }
                .save()?;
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

    /// The managers' program takes this one's place, once it has shown that it runs here.
    async fn replace_program(&self) -> Result<(), AgentError> {
        let content = self
            .managers
            .ask(
                &Request::get(format!("/agent/program/{}", std::env::consts::ARCH)),
                PATIENCE,
            )
            .await?;
        let folder = tempfile::tempdir_in(&self.record.agent_dir)
            .map_err(AgentError::file("write in", &self.record.agent_dir))?;
        let new = folder.path().join(conclave_agent_protocol::PROGRAM);
        put(&new, &content, 0o755)?;
        daemon::shell(&["sh"], &format!("{} --version", quoted(&new.to_string_lossy()))).await?;
        std::fs::rename(&new, self.record.program()).map_err(AgentError::file("replace", &self.record.program()))
    }
}
