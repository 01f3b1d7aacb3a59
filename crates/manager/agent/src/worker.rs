//! The agent's main loop: starts its components, and maintains a connection to one of the brokers.

use std::collections::HashMap;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_agent_protocol::ClusterEndpoints;
use conclave_messaging::{AgentLink, BrokerAddress, BrokerCredentials, Message, topology};
use conclave_net::CaBundle;
use conclave_operations::{
    ApiAccess, Dispatcher, ExecutionEnvironmentOptions, PythonOptions, SandboxOptions, Sandboxes, TenantAccounts,
    Worker,
};
use conclave_plugins::{EnvironmentsOptions, PluginEnvironments};
use conclave_runtime::account::Account;
use conclave_runtime::process::Process;
use conclave_runtime::{Backoff, Tasks};
use conclave_worker::ManagerClient;
use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, Semaphore, watch};
use uuid::Uuid;

use crate::daemon_config::{DaemonConfig, find_account};
use crate::heartbeat::StoredDocument;
use crate::monitoring::Monitoring;
use crate::package_source::HostPackageSource;
use crate::task::RunningTask;
use crate::{AgentError, daemon};

/// Shutdown timeout. Operations get 5 s to exit, and some more time to report their results.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why the agent's process exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitReason {
    Stop,
    /// Restart after all operations have finished, with the program and configuration that are on disk at that time.
    Restart,
    /// Remove the agent's service and files from the host.
    Uninstall,
}

/// State that is shared by all components of the agent.
pub(crate) struct Agent {
    /// The configuration that was loaded at startup.
    pub(crate) config: DaemonConfig,
    pub(crate) incarnation: String,
    pub(crate) managers: ManagerClient,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) environments: PluginEnvironments,
    pub(crate) package_source: Arc<HostPackageSource>,
    pub(crate) monitoring: Monitoring,
    pub(crate) worker_permits: Semaphore,
    pub(crate) running: Mutex<HashMap<Uuid, RunningTask>>,
    pub(crate) exit: watch::Sender<Option<ExitReason>>,
    pub(crate) tasks: Tasks,
    pub(crate) started_at: Instant,
    /// The lock is held during a heartbeat, so that a late response from the previous cluster cannot undo a move to a
    /// new one.
    pub(crate) document: tokio::sync::Mutex<StoredDocument>,
    /// The list is empty while this process does not hold the session.
    pub(crate) brokers: watch::Sender<Vec<BrokerAddress>>,
    pub(crate) link: watch::Sender<Option<Arc<AgentLink>>>,
    pub(crate) heartbeat_trigger: Notify,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Runs the agent until it receives SIGTERM or a task stops, restarts or removes it.
pub(crate) async fn run(config: DaemonConfig) -> Result<(), AgentError> {
    conclave_telemetry::init("info,lapin=off", conclave_telemetry::Format::Text).map_err(AgentError::invalid)?;
    let dir = std::fs::File::open(&config.agent_dir).map_err(AgentError::file("open", &config.agent_dir))?;
    dir.try_lock().map_err(|error| match error {
        std::fs::TryLockError::WouldBlock => {
            AgentError::Invalid(format!("agent {} is already running", config.settings.name))
        }
        std::fs::TryLockError::Error(error) => AgentError::file("lock", &config.agent_dir)(error),
    })?;
    let mut terminate = signal(SignalKind::terminate()).map_err(AgentError::invalid)?;
    let file = config.process_file(daemon::WORKER);
    let process = Process::current().ok_or_else(|| AgentError::invalid("/proc is not mounted"))?;
    process
        .write_pid_file(&file)
        .map_err(AgentError::file("write", &file))?;
    let agent = Arc::new(Agent::new(config)?);
    let exit_requested = async {
        let exit = agent
            .exit
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|exit| *exit);
        if exit == Some(ExitReason::Restart) {
            let _all_permits = agent
                .worker_permits
                .acquire_many(agent.config.settings.max_workers.into())
                .await;
            agent.worker_permits.close();
        }
        exit
    };
    let exit = tokio::select! {
        _ = terminate.recv() => None,
        exit = exit_requested => exit,
        result = agent.main_loop() => return result,
    };
    let link = agent.link.send_replace(None);
    if let Some(link) = link {
        link.close().await;
    }
    agent.tasks.stop(STOP_TIMEOUT).await;
    let config = &agent.config;
    let program = agent.config.program();
    match exit.unwrap_or(ExitReason::Stop) {
        ExitReason::Stop => Ok(()),
        ExitReason::Uninstall => daemon::remove(config).await,
        ExitReason::Restart => {
            dir.unlock().map_err(AgentError::file("unlock", &config.agent_dir))?;
            Err(AgentError::file("start", &program)(
                std::process::Command::new(&program).arg("run").arg(&config.file).exec(),
            ))
        }
    }
}

/// Returns the managers' addresses in an order that is specific to this agent, which spreads agents across the nodes.
/// The fallback comes last.
pub(crate) fn ordered_hosts(queue: &str, cluster: &ClusterEndpoints) -> Vec<String> {
    let mut ordered_hosts = cluster.rest_host.clone();
    ordered_hosts.sort_by_cached_key(|host| {
        let is_fallback = cluster.fallback_host.as_ref() == Some(host);
        (
            is_fallback,
            conclave_net::sha256_hex(format!("{queue}{host}").as_bytes()),
        )
    });
    ordered_hosts
}

impl Agent {
    fn new(config: DaemonConfig) -> Result<Self, AgentError> {
        let settings = &config.settings;
        let cluster = &config.cluster;
        let tasks = Tasks::new("agent");
        let api = ApiAccess::new(
            ordered_hosts(&settings.queue, cluster),
            cluster.rest_port,
            CaBundle::new(&cluster.authorities)?,
        );
        let managers = ManagerClient::new(api.clone())?;
        let user = find_account(None)?;
        let account = Account::for_children(&user.name).map_err(AgentError::invalid)?;
        let sandboxes = Arc::new(Sandboxes::detect(SandboxOptions {
            launcher: "/proc/self/exe".into(),
            accounts: Arc::new(TenantAccounts::single(account)),
            hidden_dir: None,
            limits: None,
            fixed_paths: None,
            temporary_dirs: None,
        }));
        let root = config.agent_dir.join("environments");
        let options = EnvironmentsOptions {
            root: root.clone(),
            sandboxes: Arc::clone(&sandboxes),
            python: settings.python.clone(),
            interpreters: settings.system_python.iter().cloned().collect(),
            wheels: None,
            node_name: settings.name.clone(),
        };
        let package_source = Arc::new(HostPackageSource::new(managers.clone(), settings));
        let environments = PluginEnvironments::start(options, package_source.clone(), &tasks)
            .map_err(AgentError::file("prepare", &root))?;
        let mut environment = settings.extra_env.clone();
        for (name, value) in [
            ("HOME", user.dir.to_string_lossy()),
            ("CFY_PLUGINS_ROOT", environments.root().to_string_lossy()),
            ("AGENT_NAME", settings.name.as_str().into()),
            ("AGENT_LOG_LEVEL", settings.log_level.as_str().into()),
        ] {
            environment.entry(name.into()).or_insert_with(|| value.into_owned());
        }
        let environment_options = ExecutionEnvironmentOptions {
            work_dir: config.work_dir(),
            program: config.program(),
            sandboxes,
            environment,
            is_in_use: false,
        };
        let python = PythonOptions {
            environments: Arc::new(environments.clone()),
            api,
            worker: Worker::Agent,
            files: config.agent_dir.join("python"),
            tasks: tasks.clone(),
        };
        Ok(Self {
            incarnation: Uuid::new_v4().to_string(),
            managers,
            dispatcher: Dispatcher::new(environment_options, python).map_err(AgentError::invalid)?,
            environments,
            package_source,
            monitoring: Monitoring::load(config.agent_dir.join("monitoring.json"))?,
            worker_permits: Semaphore::new(settings.max_workers.into()),
            running: Mutex::default(),
            exit: watch::Sender::default(),
            tasks,
            started_at: Instant::now(),
            document: tokio::sync::Mutex::new(StoredDocument {
                config: config.clone(),
                version: None,
            }),
            brokers: watch::Sender::default(),
            link: watch::Sender::default(),
            heartbeat_trigger: Notify::new(),
            config,
        })
    }

    async fn main_loop(self: &Arc<Self>) -> Result<(), AgentError> {
        // Saved results go first, because after the first heartbeat the managers treat all other tasks of earlier
        // incarnations as lost.
        self.deliver_saved_replies().await?;
        tokio::join!(
            self.upgrade_service(),
            self.heartbeat_loop(),
            self.connection_loop(),
            self.monitoring.collect_loop(self),
            self.monitoring.publish_loop(self)
        );
        Ok(())
    }

    async fn upgrade_service(&self) {
        if let Err(error) = daemon::upgrade_service(&self.config).await {
            tracing::warn!(%error, "failed to exempt the agent from needrestart; run `daemons create` as root");
        }
    }

    /// Restarts an idle agent whose libraries an update has replaced. The packaged agent is static, and has none.
    pub(crate) fn restart_after_update(&self) {
        let is_idle = self.worker_permits.available_permits() == usize::from(self.config.settings.max_workers);
        let Some(process) = Process::current().filter(|_| is_idle) else {
            return;
        };
        // An upgrade or a new installation of the agent's own program includes the restart.
        let is_library = |file: &PathBuf| !file.ends_with(conclave_agent_protocol::PROGRAM);
        match process.replaced_files() {
            Ok(files) if files.iter().any(is_library) => {
                tracing::info!(?files, "an update has replaced the agent's libraries; restarting");
                self.exit.send_modify(|exit| *exit = exit.or(Some(ExitReason::Restart)));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "failed to check the agent's libraries"),
        }
    }

    async fn connection_loop(self: &Arc<Self>) {
        let settings = &self.config.settings;
        let password = settings.broker_pass.clone();
        let access = BrokerCredentials {
            username: settings.queue.clone(),
            passwords: Arc::new(move || vec![password.expose().to_owned()]),
            authorities: self.managers.access.authorities.clone(),
        };
        let mut backoff = Backoff::new(
            Duration::from_millis(100),
            Duration::from_secs(settings.heartbeat.min(30).into()),
        );
        let mut brokers = self.brokers.subscribe();
        let mut failures = 0_u64;
        while let Ok(addresses) = brokers
            .wait_for(|addresses| !addresses.is_empty())
            .await
            .map(|addresses| addresses.clone())
        {
            for broker in addresses {
                if !brokers.borrow().contains(&broker) {
                    continue;
                }
                match AgentLink::open(&broker, &access, settings.max_workers).await {
                    Ok((link, deliveries)) => {
                        tracing::info!(broker = broker.host, "connected");
                        backoff.reset();
                        failures = 0;
                        let link = Arc::new(link);
                        self.link.send_replace(Some(Arc::clone(&link)));
                        self.heartbeat_trigger.notify_one();
                        let removed = async {
                            drop(brokers.wait_for(|addresses| !addresses.contains(&broker)).await);
                            // Wait before disconnecting, so that the manager that requested the move receives the
                            // reply.
                            tokio::time::sleep(Duration::from_secs(1)).await;
                        };
                        deliveries
                            .take_until(removed)
                            .for_each(async |delivery| self.spawn_handler(delivery))
                            .await;
                        self.link.send_replace(None);
                        link.close().await;
                        self.heartbeat_trigger.notify_one();
                    }
                    Err(error) => {
                        failures += 1;
                        if failures.is_power_of_two() {
                            tracing::warn!(broker = broker.host, %error, failures, "not connected");
                        }
                    }
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Spawns a task that handles a message. The prefetch limit bounds the number of waiting tasks, because an
    /// operation's message is acknowledged only after it has a worker permit.
    fn spawn_handler(self: &Arc<Self>, delivery: conclave_messaging::Delivery) {
        let agent = Arc::clone(self);
        self.tasks.spawn("message", async move {
            let handled = match delivery.routing_key.as_str() {
                topology::SERVICE => agent.handle_service_task(&delivery).await,
                _ => Box::pin(agent.handle_operation(&delivery)).await,
            };
            if let Err(error) = handled {
                tracing::warn!(%error, "failed to handle a message");
            }
            delivery.ack().await;
        });
    }

    /// Publishes a message on a best-effort basis.
    pub(crate) async fn publish(&self, message: &Message) {
        let link = self.link.borrow().clone();
        if let Some(link) = link
            && let Err(error) = link.publish(message).await
        {
            tracing::info!(%error, exchange = message.exchange, "failed to publish a message");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn agents_spread_across_the_nodes_and_try_the_fallback_last() {
        let cluster = ClusterEndpoints {
            rest_host: ["node1", "node2", "manager.test"].map(str::to_owned).into(),
            fallback_host: Some("manager.test".into()),
            rest_port: 53333,
            broker_port: 5671,
            authorities: String::new(),
        };
        let mut first_hosts = BTreeSet::new();
        for number in 0..20 {
            let mut hosts = ordered_hosts(&format!("agent{number}"), &cluster);
            assert_eq!(hosts[2], "manager.test");
            first_hosts.insert(hosts.remove(0));
        }
        assert_eq!(first_hosts.len(), 2);
    }
}
