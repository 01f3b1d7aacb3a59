//! The operations of the interface `cloudify_agent` that managers run. Each can be repeated.

use std::time::{Duration, Instant};

use conclave_agent_protocol::Settings;
use conclave_operations::{Dispatcher, OperationCall, OperationServices, ServiceError, Subject};
use conclave_runtime::{Backoff, clock};
use conclave_store::{AgentChange, AgentRow, patiently};
use serde_json::{Value, json};

use crate::config::PROPERTY;
use crate::ssh::Login;
use crate::{AgentConfig, Fleet, FleetError, script};

/// For one that the manager has just started.
const STARTED: Duration = Duration::from_secs(60);
/// For one whose host has yet to boot.
const BOOTED: Duration = Duration::from_secs(3600);
const REMINDER: Duration = Duration::from_secs(60);
const PING: Duration = Duration::from_secs(5);

/// What is done for an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// It is installed, or expected.
    Create,
    /// Its service is registered.
    Configure,
    /// It is started, or waited for.
    Start,
    /// It is stopped.
    Stop,
    /// It is stopped and started.
    Restart,
    /// It is removed, and shut out.
    Delete,
    /// It is asked whether it is there.
    Validate,
    /// It gets the managers' program, or other managers.
    Renew,
}

impl Step {
    /// What a function of the plugin `agent` means.
    #[must_use]
    pub fn of(function: &str) -> Option<Self> {
        Some(match function.strip_prefix("cloudify_agent.")? {
            "installer.operations.create" => Self::Create,
            "installer.operations.configure" => Self::Configure,
            "installer.operations.start" => Self::Start,
            "installer.operations.stop" => Self::Stop,
            "installer.operations.restart" => Self::Restart,
            "installer.operations.delete" => Self::Delete,
            "operations.validate_agent_amqp" => Self::Validate,
            "operations.create_agent_amqp" => Self::Renew,
            _ => return None,
        })
    }
}

struct Host<'a> {
    fleet: &'a Fleet,
    call: &'a OperationCall,
    services: &'a dyn OperationServices,
    runner: &'a Dispatcher,
    config: AgentConfig,
}

impl Fleet {
    /// Does a step for the host that the call is about. `runner` reads files of keys, with no more rights than a script has.
    ///
    /// # Errors
    /// [`FleetError::Refused`] when another attempt makes no sense.
    pub async fn operate(
        &self,
        step: Step,
        call: &OperationCall,
        services: &dyn OperationServices,
        runner: &Dispatcher,
    ) -> Result<(), FleetError> {
        let Subject::NodeInstance(end) = &call.subject else {
            return Err(FleetError::Refused("an agent must belong to a node instance".into()));
        };
        let config = AgentConfig::of(end, &[call.inputs.get(PROPERTY), call.inputs.get("agent_config")]);
        let agent = patiently(|| self.options.store.agent_get(&call.plugin.tenant, &config.host)).await?;
        let agent = agent.filter(|agent| agent.host == config.host);
        let has_none = config.method()? == "none" || config.proxy().is_some();
        let host = Host {
            fleet: self,
            call,
            services,
            runner,
            config,
        };
        match (step, agent) {
            (Step::Stop | Step::Delete, None) => Ok(()),
            (_, None) if has_none => Ok(()),
            (Step::Create, agent) => host.create(agent).await,
            (Step::Validate, agent) => host.validate(agent.as_ref()).await,
            (Step::Renew, agent) => host.renew(agent).await,
            (_, None) => Err(host.no_agent()),
            (Step::Configure, Some(agent)) => host.command(&agent, "create").await,
            (Step::Start, Some(agent)) if agent.install_method != "remote" => host.wait(&agent, None, BOOTED).await,
            (Step::Start | Step::Restart, Some(agent)) => {
                host.command(&agent, if step == Step::Start { "start" } else { "restart" })
                    .await?;
                host.wait(&agent, None, STARTED).await
            }
            (Step::Stop, Some(agent)) => host.end(&agent, "stop", "stopped").await,
            (Step::Delete, Some(agent)) => {
                host.note(&[(PROPERTY, Value::Null), ("agent_status", Value::Null)])
                    .await?;
                host.end(&agent, "delete", "deleted").await
            }
        }
    }
}

impl Host<'_> {
    fn no_agent(&self) -> FleetError {
        FleetError::Refused(format!(
            "{} has no agent: run the install workflow to create one",
            self.config.host
        ))
    }

    fn input(&self, name: &str) -> &Value {
        self.call.inputs.get(name).unwrap_or(&Value::Null)
    }

    async fn change(&self, agent: &AgentRow, change: AgentChange<'_>) -> Result<(), FleetError> {
        Ok(patiently(|| self.fleet.options.store.agent_update(&agent.queue, change)).await?)
    }

    async fn set_state(&self, agent: &AgentRow, state: &str) -> Result<(), FleetError> {
        self.change(
            agent,
            AgentChange {
                state: Some(state),
                ip: self.config.text("ip"),
                ..AgentChange::default()
            },
        )
        .await
    }

    /// Adds to objects among the host's runtime properties; null removes one.
    async fn note(&self, changes: &[(&str, Value)]) -> Result<(), FleetError> {
        let host = std::slice::from_ref(&self.config.host);
        while let Some(now) = self.services.instances(host).await?.pop() {
            let mut properties = now.instance.runtime_properties;
            for (name, change) in changes {
                let before = properties
                    .shift_remove(*name)
                    .and_then(|before| before.as_object().cloned());
                if let Some(more) = change.as_object().cloned() {
                    properties.insert((*name).to_owned(), before.into_iter().flatten().chain(more).collect());
                }
            }
            match self
                .services
                .update_instance(&host[0], now.instance.version, &properties)
                .await
            {
                Err(ServiceError::Conflict(_)) => {}
                stored => return Ok(stored.map(drop)?),
            }
        }
        Ok(())
    }

    async fn create(&self, before: Option<AgentRow>) -> Result<(), FleetError> {
        let is_remote = self.config.method()? == "remote";
        match before {
            // Its script was made when the host was.
            Some(agent) if !is_remote => {
                self.change(
                    &agent,
                    AgentChange {
                        ip: self.config.text("ip"),
                        ..AgentChange::default()
                    },
                )
                .await?;
                self.describe(&agent, &self.fleet.setup(&agent).await?.settings).await
            }
            Some(agent) if self.ping(&agent).await.is_ok() => self.set_state(&agent, "started").await,
            _ => self.install().await,
        }
    }

    async fn install(&self) -> Result<(), FleetError> {
        let (agent, settings) = self
            .fleet
            .enrol(&self.call.plugin.tenant, &self.call.plugin.deployment, &self.config)
            .await?;
        self.set_state(&agent, "created").await?;
        self.describe(&agent, &settings).await?;
        if agent.install_method == "remote" {
            self.ssh(&agent, &self.fleet.install_script(&settings)).await?;
            self.wait(&agent, None, STARTED).await?;
        }
        Ok(())
    }

    /// What Cloudify's library and its Python agent look for.
    async fn describe(&self, agent: &AgentRow, settings: &Settings) -> Result<(), FleetError> {
        let cluster = self.fleet.cluster();
        let mut described = json!({
            "name": agent.name, "queue": agent.queue, "user": settings.user, "install_method": agent.install_method,
            "rest_host": cluster.rest_host, "rest_port": cluster.rest_port, "min_workers": 0, "max_workers": settings.max_workers,
            "heartbeat": settings.heartbeat, "log_level": settings.log_level, "log_max_bytes": settings.log_max_bytes,
            "log_max_history": settings.log_max_history, "tenant": {"name": agent.tenant, "rabbitmq_vhost": "/"},
        });
        if agent.install_method == "provided" {
            described["install_script_download_link"] = self.fleet.install_link(settings).into();
        }
        self.note(&[(PROPERTY, described)]).await
    }

    async fn ssh(&self, agent: &AgentRow, script: &str) -> Result<(), FleetError> {
        let config = &self.config;
        let missing = |what: &str| {
            FleetError::Refused(format!(
                "SSH to {} needs {what}; for a host without an agent, set agent_config.install_method to none",
                config.host
            ))
        };
        let key = match config.text("key") {
            Some(path) if !path.contains('\n') && path.starts_with(['/', '~']) => {
                let unreadable = |why| {
                    FleetError::Refused(format!(
                        "agent_config.key: {why}; provide the key itself with get_secret"
                    ))
                };
                Some(
                    String::from_utf8_lossy(
                        &self
                            .runner
                            .read_file(&self.call.context, path)
                            .await
                            .map_err(unreadable)?,
                    )
                    .into_owned(),
                )
            }
            text => text.map(str::to_owned),
        };
        let login = Login {
            host: config
                .text("ip")
                .ok_or_else(|| missing("its property or runtime property ip"))?,
            port: config.number("port", 22)?,
            user: config.text("user").ok_or_else(|| missing("agent_config.user"))?,
            key,
            password: config.text("password"),
            host_key: config.text("host_key").or(agent.host_key.as_deref()),
        };
        if login.key.is_none() && login.password.is_none() {
            return Err(missing("agent_config.key or agent_config.password"));
        }
        if login.host_key.is_none() && self.fleet.options.require_host_keys {
            return Err(missing(
                "agent_config.extra.host_key, because agents.require_host_keys is set on the managers",
            ));
        }
        let session = login.open().await?;
        if agent.host_key.as_ref() != Some(&session.host_key) {
            self.services
                .log(
                    "info",
                    &format!("Recorded the SSH host key of {}: {}", login.host, session.host_key),
                )
                .await;
            self.change(
                agent,
                AgentChange {
                    host_key: Some(&session.host_key),
                    ..AgentChange::default()
                },
            )
            .await?;
        }
        session.run(script).await
    }

    async fn command(&self, agent: &AgentRow, command: &str) -> Result<(), FleetError> {
        let settings = Settings {
            name: agent.name.clone(),
            ..self.config.settings("", String::new(), String::new())?
        };
        self.ssh(agent, &script::daemons(&settings, command)).await
    }

    /// A host that is gone holds up neither an uninstall nor a heal. One that was never logged in to has nothing of the agent.
    async fn end(&self, agent: &AgentRow, command: &str, state: &str) -> Result<(), FleetError> {
        if agent.install_method == "remote" && agent.host_key.is_some() {
            match self.command(agent, command).await {
                Err(why @ (FleetError::Unreachable(_) | FleetError::Refused(_))) if self.ping(agent).await.is_err() => {
                    self.services
                        .log(
                            "warning",
                            &format!(
                                "Agent {} is not responding and has been marked as {state}. {why}",
                                agent.name
                            ),
                        )
                        .await;
                }
                done => done?,
            }
        }
        self.set_state(agent, state).await
    }

    async fn ping(&self, agent: &AgentRow) -> Result<(), FleetError> {
        self.fleet.ask(agent, "ping", json!({}), PING).await
    }

    /// Waits until the agent answers, in another life than `former`.
    async fn wait(&self, agent: &AgentRow, former: Option<&str>, limit: Duration) -> Result<(), FleetError> {
        let (name, begun, mut reminder) = (&agent.name, Instant::now(), REMINDER);
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
        loop {
            let now = patiently(|| self.fleet.options.store.agent_get(&agent.tenant, &agent.host)).await?;
            let now = now.ok_or_else(|| self.no_agent())?;
            let why = match self.ping(&now).await {
                Ok(()) if former.is_none() || now.life.as_deref() != former => {
                    return self
                        .change(
                            &now,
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
            let seconds = begun.elapsed().as_secs();
            if begun.elapsed() >= limit {
                let cluster = self.fleet.cluster();
                let text = format!(
                    "Agent {name} did not respond within {seconds} seconds: {why}. Its host must be able to reach \
                     ports {} and {} of the managers; see agent.log in the agent's directory",
                    cluster.broker_port, cluster.rest_port
                );
                return Err(if limit == BOOTED {
                    FleetError::Refused(text)
                } else {
                    FleetError::Failed(text)
                });
            }
            if begun.elapsed() >= reminder {
                reminder += REMINDER;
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

    async fn validate(&self, agent: Option<&AgentRow>) -> Result<(), FleetError> {
        let limit = Duration::from_secs(self.input("validate_agent_timeout").as_u64().unwrap_or(20));
        let error = match agent {
            Some(agent) => self.wait(agent, None, limit).await.err(),
            None => Some(self.no_agent()),
        };
        let (is_alive, why) = (
            error.is_none(),
            error.map(|error| error.to_string()).unwrap_or_default(),
        );
        let status = json!({
            "agent_alive": is_alive, "agent_alive_error": why, "agent_alive_crossbroker": is_alive,
            "agent_alive_crossbroker_error": why, "timestamp": clock::now().as_second(),
        });
        self.note(&[("agent_status", status)]).await?;
        // Before a renewal, which SSH can do without it.
        let is_needed = self.input("current_amqp") != false || self.config.method()? != "remote";
        if !is_alive && is_needed {
            Err(FleetError::Refused(why))
        } else {
            Ok(())
        }
    }

    async fn renew(&self, agent: Option<AgentRow>) -> Result<(), FleetError> {
        let limit = Duration::from_secs(self.input("install_agent_timeout").as_u64().unwrap_or(300));
        let text = |name| self.input(name).as_str().filter(|text| !text.is_empty());
        let elsewhere =
            text("manager_ip").filter(|address| !self.fleet.cluster().rest_host.iter().any(|own| own == address));
        match (agent.filter(|agent| agent.life.is_some()), elsewhere) {
            (Some(agent), Some(address)) => {
                let missing =
                    || FleetError::Refused("manager_certificate: the other cluster's ca.pem is required".into());
                let cluster =
                    json!({"managers": [address], "manager_ca": text("manager_certificate").ok_or_else(missing)?});
                self.fleet
                    .ask(&agent, "cluster-update", cluster, limit)
                    .await
                    .map_err(|why| {
                        FleetError::Refused(format!(
                            "{why}. The cluster at {address} must first restore a snapshot that contains this agent"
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
            (Some(agent), None) if self.ping(&agent).await.is_ok() => {
                self.fleet.ask(&agent, "upgrade", json!({}), limit).await?;
                self.wait(&agent, agent.life.as_deref(), limit).await
            }
            (_, None) if self.config.method()? == "remote" => self.install().await,
            _ => Err(FleetError::Refused(format!(
                "no Conclave agent is responding on {0}: get an install script with `POST \
                 /agents/{0}/install-script`, and run it on the host",
                self.config.host
            ))),
        }
    }
}
