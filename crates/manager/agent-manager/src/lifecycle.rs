//! The operations of the `cloudify_agent` interface that run on managers. Each one is safe to retry.

use std::time::{Duration, Instant};

use conclave_agent_protocol::AgentSettings;
use conclave_operations::{OperationCall, OperationServices, ServiceError, Subject};
use conclave_runtime::{Backoff, clock};
use conclave_store::{AgentChange, AgentRow, ClaimedExecution, retry_on_unavailable};
use conclave_types::Credential;
use conclave_worker::ManagementWorker;
use serde_json::{Value, json};

use crate::config::AGENT_PROPERTY;
use crate::ssh_connector::SshConnector;
use crate::{AgentConfig, AgentManager, AgentManagerError, script, unreachable_reason};

/// How long to wait for an agent that the manager has just started.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for an agent whose host may still have to boot.
const BOOT_TIMEOUT: Duration = Duration::from_secs(3600);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// A lifecycle operation on an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentLifecycleStep {
    /// Registers the agent, and installs it if the install method is `remote`.
    Create,
    /// Registers the agent's service on its host.
    Configure,
    /// Starts the agent if the install method is `remote`, and waits until it responds.
    Start,
    Stop,
    Restart,
    /// Removes the agent and revokes its credentials.
    Delete,
    /// Checks that the agent responds.
    Validate,
    /// Upgrades the agent to the managers' version, or moves it to another cluster.
    Upgrade,
}

impl AgentLifecycleStep {
    /// Returns the step that implements a function of the `agent` plugin.
    #[must_use]
    pub fn from_function(function: &str) -> Option<Self> {
        Some(match function.strip_prefix("cloudify_agent.")? {
            "installer.operations.create" => Self::Create,
            "installer.operations.configure" => Self::Configure,
            "installer.operations.start" => Self::Start,
            "installer.operations.stop" => Self::Stop,
            "installer.operations.restart" => Self::Restart,
            "installer.operations.delete" => Self::Delete,
            "operations.validate_agent_amqp" => Self::Validate,
            "operations.create_agent_amqp" => Self::Upgrade,
            _ => return None,
        })
    }
}

struct HostOperation<'a> {
    manager: &'a AgentManager,
    claim: &'a ClaimedExecution,
    call: &'a OperationCall,
    services: &'a dyn OperationServices,
    runner: &'a ManagementWorker,
    config: AgentConfig,
}

impl AgentManager {
    /// Runs a lifecycle step for the host that `call` refers to. `runner` reads SSH key files, with no more permissions
    /// than a script has.
    ///
    /// # Errors
    /// [`AgentManagerError::NonRecoverable`] if a retry cannot succeed.
    pub async fn run_lifecycle_step(
        &self,
        claim: &ClaimedExecution,
        step: AgentLifecycleStep,
        call: &OperationCall,
        services: &dyn OperationServices,
        runner: &ManagementWorker,
    ) -> Result<(), AgentManagerError> {
        let Subject::NodeInstance(target) = &call.subject else {
            return Err(AgentManagerError::NonRecoverable(
                "an agent must belong to a node instance".into(),
            ));
        };
        let config = AgentConfig::merge(
            target,
            &[call.inputs.get(AGENT_PROPERTY), call.inputs.get("agent_config")],
        );
        let agent = retry_on_unavailable(|| self.options.store.agent_get(&claim.tenant, &config.host)).await?;
        let agent = agent.filter(|agent| agent.host == config.host);
        let is_agentless = config.install_method()? == "none" || config.proxy().is_some();
        let host = HostOperation {
            manager: self,
            claim,
            call,
            services,
            runner,
            config,
        };
        match (step, agent) {
            (AgentLifecycleStep::Stop | AgentLifecycleStep::Delete, None) => Ok(()),
            (_, None) if is_agentless => Ok(()),
            _ if self.check_claimed().is_err() => Err(AgentManagerError::Unclaimed),
            (AgentLifecycleStep::Create, agent) => host.create(agent).await,
            (AgentLifecycleStep::Validate, agent) => host.validate(agent.as_ref()).await,
            (AgentLifecycleStep::Upgrade, agent) => host.upgrade(agent).await,
            (_, None) => Err(host.no_agent_error()),
            (AgentLifecycleStep::Configure, Some(agent)) => host.run_daemons_command(&agent, "create").await,
            (AgentLifecycleStep::Start, Some(agent)) if agent.install_method != "remote" => {
                host.wait_until_started(&agent, None, BOOT_TIMEOUT).await
            }
            (AgentLifecycleStep::Start | AgentLifecycleStep::Restart, Some(agent)) => {
                host.run_daemons_command(
                    &agent,
                    if step == AgentLifecycleStep::Start {
                        "start"
                    } else {
                        "restart"
                    },
                )
                .await?;
                host.wait_until_started(&agent, None, START_TIMEOUT).await
            }
            (AgentLifecycleStep::Stop, Some(agent)) => host.stop_or_delete(&agent, "stop", "stopped").await,
            (AgentLifecycleStep::Delete, Some(agent)) => {
                host.update_runtime_properties(&[(AGENT_PROPERTY, Value::Null), ("agent_status", Value::Null)])
                    .await?;
                host.stop_or_delete(&agent, "delete", "deleted").await
            }
        }
    }
}

impl HostOperation<'_> {
    fn no_agent_error(&self) -> AgentManagerError {
        AgentManagerError::NonRecoverable(format!(
            "{} has no agent: run the install workflow to create one",
            self.config.host
        ))
    }

    fn input(&self, name: &str) -> &Value {
        self.call.inputs.get(name).unwrap_or(&Value::Null)
    }

    async fn update_agent(&self, agent: &AgentRow, change: AgentChange<'_>) -> Result<(), AgentManagerError> {
        Ok(retry_on_unavailable(|| self.manager.options.store.agent_update(&agent.queue, change)).await?)
    }

    async fn set_state(&self, agent: &AgentRow, state: &str) -> Result<(), AgentManagerError> {
        self.update_agent(
            agent,
            AgentChange {
                state: Some(state),
                ip: self.config.get_str("ip"),
                ..AgentChange::default()
            },
        )
        .await
    }

    /// Merges fields into object-valued runtime properties of the host, and retries after a version conflict. A null
    /// value removes the property.
    async fn update_runtime_properties(&self, changes: &[(&str, Value)]) -> Result<(), AgentManagerError> {
        let host = std::slice::from_ref(&self.config.host);
        while let Some(current) = self.services.instances(host).await?.pop() {
            let mut properties = current.instance.runtime_properties;
            for (name, change) in changes {
                let previous = properties
                    .shift_remove(*name)
                    .and_then(|previous| previous.as_object().cloned());
                if let Some(fields) = change.as_object().cloned() {
                    properties.insert(
                        (*name).to_owned(),
                        previous.into_iter().flatten().chain(fields).collect(),
                    );
                }
            }
            match self
                .services
                .update_instance(&host[0], current.instance.version, &properties)
                .await
            {
                Err(ServiceError::Conflict(_)) => {}
                stored => return Ok(stored.map(drop)?),
            }
        }
        Ok(())
    }

    async fn create(&self, previous: Option<AgentRow>) -> Result<(), AgentManagerError> {
        let is_remote = self.config.install_method()? == "remote";
        match previous {
            // The agent's install script was already generated when the host was created.
            Some(agent) if !is_remote => {
                self.update_agent(
                    &agent,
                    AgentChange {
                        ip: self.config.get_str("ip"),
                        ..AgentChange::default()
                    },
                )
                .await?;
                self.store_agent_properties(&agent, &self.manager.setup(&agent).await?.settings)
                    .await
            }
            Some(agent) if self.check_alive(&agent).await.is_ok() => self.set_state(&agent, "started").await,
            _ => self.install().await,
        }
    }

    async fn install(&self) -> Result<(), AgentManagerError> {
        let (agent, settings) = self
            .manager
            .register(self.claim, &self.claim.deployment, &self.config)
            .await?;
        self.set_state(&agent, "created").await?;
        self.store_agent_properties(&agent, &settings).await?;
        if agent.install_method == "remote" {
            self.run_over_ssh(&agent, &self.manager.install_script(&settings))
                .await?;
            self.wait_until_started(&agent, None, START_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Replaces an agent over SSH. Its credentials stay valid until the host has reached the API, because a revoked
    /// agent cannot return after an outage, and a policy would then heal its healthy host.
    async fn reinstall(&self, agent: &AgentRow) -> Result<(), AgentManagerError> {
        self.manager.check_network(&self.config)?;
        let settings = self.config.settings("", String::new(), Credential::default())?;
        let check = self.manager.download_check_script(&settings);
        self.run_over_ssh(agent, &check).await?;
        self.install().await
    }

    /// Stores the runtime properties that Cloudify's library and its Python agent expect.
    async fn store_agent_properties(
        &self,
        agent: &AgentRow,
        settings: &AgentSettings,
    ) -> Result<(), AgentManagerError> {
        let cluster = self.manager.cluster(settings.network.as_deref());
        let mut properties = json!({
            "name": agent.name,
            "queue": agent.queue,
            "user": settings.user,
            "install_method": agent.install_method,
            "rest_host": cluster.rest_host,
            "rest_port": cluster.rest_port,
            "min_workers": 0,
            "max_workers": settings.max_workers,
            "heartbeat": settings.heartbeat,
            "log_level": settings.log_level,
            "log_max_bytes": settings.log_max_bytes,
            "log_max_history": settings.log_max_history,
            "tenant": {"name": agent.tenant, "rabbitmq_vhost": "/"},
        });
        if agent.install_method == "provided" {
            properties["install_script_download_link"] = self.manager.install_link(settings).into();
        }
        self.update_runtime_properties(&[(AGENT_PROPERTY, properties)]).await
    }

    async fn run_over_ssh(&self, agent: &AgentRow, script: &str) -> Result<(), AgentManagerError> {
        let connector = SshConnector {
            options: &self.manager.options,
            call: self.call,
            services: self.services,
            runner: self.runner,
            config: &self.config,
            agent,
        };
        let session = Box::pin(connector.connect()).await?;
        session.run(script).await
    }

    async fn run_daemons_command(&self, agent: &AgentRow, command: &str) -> Result<(), AgentManagerError> {
        let settings = AgentSettings {
            name: agent.name.clone(),
            ..self.config.settings("", String::new(), Credential::default())?
        };
        self.run_over_ssh(agent, &script::daemons_script(&settings, command))
            .await
    }

    /// Stops or deletes the agent. An unreachable host must not block an uninstall or a heal. A host that the manager
    /// never logged in to is skipped, because nothing was installed on it.
    async fn stop_or_delete(&self, agent: &AgentRow, command: &str, state: &str) -> Result<(), AgentManagerError> {
        if agent.install_method == "remote" && agent.host_key.is_some() {
            match self.run_daemons_command(agent, command).await {
                Err(reason @ (AgentManagerError::Unreachable(_) | AgentManagerError::NonRecoverable(_)))
                    if self.ping(agent).await.is_err() =>
                {
                    self.services
                        .log(
                            "warning",
                            &format!(
                                "Agent {} is not responding and has been marked as {state}. {reason}",
                                agent.name
                            ),
                        )
                        .await;
                }
                result => result?,
            }
        }
        self.set_state(agent, state).await
    }

    async fn ping(&self, agent: &AgentRow) -> Result<(), AgentManagerError> {
        self.manager
            .run_service_task(agent, "ping", json!({}), PING_TIMEOUT)
            .await
    }

    /// Checks that the agent responds through a broker now, and that its heartbeats arrive.
    async fn check_alive(&self, agent: &AgentRow) -> Result<(), AgentManagerError> {
        self.ping(agent).await?;
        let queues = std::slice::from_ref(&agent.queue);
        retry_on_unavailable(|| self.manager.options.store.agents_pinged(queues, &[true])).await?;
        if !agent.has_api {
            return Err(AgentManagerError::Unreachable(unreachable_reason(agent).into()));
        }
        Ok(())
    }

    /// Waits until the agent responds with an incarnation other than `previous_incarnation`.
    async fn wait_until_started(
        &self,
        agent: &AgentRow,
        previous_incarnation: Option<&str>,
        timeout: Duration,
    ) -> Result<(), AgentManagerError> {
        let name = &agent.name;
        let start = Instant::now();
        let mut next_warning = WARNING_INTERVAL;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
        loop {
            let current =
                retry_on_unavailable(|| self.manager.options.store.agent_get(&agent.tenant, &agent.host)).await?;
            let current = current.ok_or_else(|| self.no_agent_error())?;
            let reason = match self.check_alive(&current).await {
                Ok(()) if previous_incarnation.is_none() || current.incarnation.as_deref() != previous_incarnation => {
                    return self
                        .update_agent(
                            &current,
                            AgentChange {
                                state: Some("started"),
                                is_seen: true,
                                ..AgentChange::default()
                            },
                        )
                        .await;
                }
                Ok(()) => "its operations are still running".to_owned(),
                Err(error) => error.to_string(),
            };
            let seconds = start.elapsed().as_secs();
            if start.elapsed() >= timeout {
                let cluster = self.manager.cluster(self.config.network());
                let text = format!(
                    "Agent {name} did not respond within {seconds} seconds: {reason}. Its host must be able to reach \
                     ports {} and {} of the managers; see agent.log in the agent's directory",
                    cluster.broker_port, cluster.rest_port
                );
                return Err(if timeout == BOOT_TIMEOUT {
                    AgentManagerError::NonRecoverable(text)
                } else {
                    AgentManagerError::Failed(text)
                });
            }
            if start.elapsed() >= next_warning {
                next_warning += WARNING_INTERVAL;
                self.services
                    .log(
                        "warning",
                        &format!("Agent {name} has not started after {seconds} seconds"),
                    )
                    .await;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn validate(&self, agent: Option<&AgentRow>) -> Result<(), AgentManagerError> {
        let timeout = Duration::from_secs(self.input("validate_agent_timeout").as_u64().unwrap_or(20));
        let error = match agent {
            Some(agent) => self.wait_until_started(agent, None, timeout).await.err(),
            None => Some(self.no_agent_error()),
        };
        let is_alive = error.is_none();
        let reason = error.map(|error| error.to_string()).unwrap_or_default();
        let status = json!({
            "agent_alive": is_alive, "agent_alive_error": reason, "agent_alive_crossbroker": is_alive,
            "agent_alive_crossbroker_error": reason, "timestamp": clock::now().as_second(),
        });
        self.update_runtime_properties(&[("agent_status", status)]).await?;
        // Before an upgrade, an unresponsive `remote` agent is not an error, because the upgrade can reinstall it over
        // SSH.
        let must_be_alive = self.input("current_amqp") != false || self.config.install_method()? != "remote";
        if !is_alive && must_be_alive {
            Err(AgentManagerError::NonRecoverable(reason))
        } else {
            Ok(())
        }
    }

    async fn upgrade(&self, agent: Option<AgentRow>) -> Result<(), AgentManagerError> {
        let timeout = Duration::from_secs(self.input("install_agent_timeout").as_u64().unwrap_or(300));
        let text = |name| self.input(name).as_str().filter(|text| !text.is_empty());
        let other_cluster = text("manager_ip").filter(|address| !self.manager.has_address(address));
        match (agent.filter(|agent| agent.incarnation.is_some()), other_cluster) {
            (Some(agent), Some(address)) => {
                let missing = || {
                    AgentManagerError::NonRecoverable(
                        "manager_certificate: the other cluster's ca.pem is required".into(),
                    )
                };
                let cluster =
                    json!({"managers": [address], "manager_ca": text("manager_certificate").ok_or_else(missing)?});
                self.manager
                    .run_service_task(&agent, "cluster-update", cluster, timeout)
                    .await
                    .map_err(|reason| {
                        AgentManagerError::NonRecoverable(format!(
                            "{reason}. The cluster at {address} must first restore a snapshot that contains this agent"
                        ))
                    })?;
                self.services
                    .log(
                        "info",
                        &format!("Agent {} has moved to the cluster at {address}", agent.name),
                    )
                    .await;
                self.set_state(&agent, "upgraded").await
            }
            (Some(agent), None) if self.check_alive(&agent).await.is_ok() => {
                self.manager.refresh_settings(&agent, &self.config).await?;
                self.manager
                    .run_service_task(&agent, "upgrade", json!({}), timeout)
                    .await?;
                self.wait_until_started(&agent, agent.incarnation.as_deref(), timeout)
                    .await
            }
            (Some(agent), None) if self.config.install_method()? == "remote" => self.reinstall(&agent).await,
            (None, None) if self.config.install_method()? == "remote" => self.install().await,
            _ => Err(AgentManagerError::NonRecoverable(format!(
                "no Conclave agent is responding on {0}: get an install script with `POST \
                 /agents/{0}/install-script`, and run it on the host",
                self.config.host
            ))),
        }
    }
}
