//! The `AgentManager` type: its shared state, background tasks and routing of messages to agents.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_messaging::{AgentRoute, Broker, BrokerAddress, BrokerCredentials, Publisher};
use conclave_runtime::{Live, Tasks};
use conclave_secrets::Secrets;
use conclave_store::{AgentRow, Store};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, watch};
use uuid::Uuid;

use crate::AgentManagerError;
use crate::plugins::{MAX_PENDING_JOBS, PluginJob};

/// The settings and dependencies of an [`AgentManager`].
pub struct AgentManagerOptions {
    pub store: Store,
    /// Encrypts the settings of agents.
    pub secrets: Secrets,
    /// This node's broker.
    pub broker: Broker,
    /// The brokers of all nodes.
    pub brokers: watch::Receiver<Vec<BrokerAddress>>,
    /// The nodes' addresses in each network of agents.
    pub networks: watch::Receiver<crate::AgentNetworks>,
    /// The DNS name of the virtual IP, which is the last address of every agent.
    pub virtual_ip_name: watch::Receiver<Option<String>>,
    /// Whether the agents belong to another cluster, of which this one is an unclaimed copy.
    pub is_copy: watch::Receiver<bool>,
    /// The managers' broker credentials.
    pub access: BrokerCredentials,
    /// The nodes' internal REST port.
    pub rest_port: u16,
    /// The agent's executable, for hosts with the same architecture as this machine.
    pub program: PathBuf,
    /// The directory that holds the [`crate::AgentRoster`].
    pub data_dir: PathBuf,
    /// Whether SSH connections require the blueprint to specify the host key.
    pub require_host_keys: Live<bool>,
}

/// Installs and removes the cluster's agents, and sends messages to them.
pub struct AgentManager {
    pub(crate) options: AgentManagerOptions,
    pub(crate) changed: Notify,
    pub(crate) roster_changed: Notify,
    pub(crate) restored_agents: watch::Sender<Vec<String>>,
    pub(crate) started_at: Instant,
    pub(crate) plugin_jobs: mpsc::Sender<PluginJob>,
    publisher: Publisher,
    /// A cache of the route on which each agent was last found, keyed by queue name.
    routes: Mutex<HashMap<String, AgentRoute>>,
}

impl AgentManager {
    /// Starts the background tasks that synchronize this node's broker accounts, consume replies from all brokers, and
    /// install plugins on agents.
    pub fn start(options: AgentManagerOptions, tasks: &Tasks) -> Arc<Self> {
        let publisher = Publisher::start(options.access.clone(), options.brokers.clone(), tasks);
        let (plugin_jobs, job_receiver) = mpsc::channel(MAX_PENDING_JOBS);
        let manager = Arc::new(Self {
            plugin_jobs,
            options,
            changed: Notify::new(),
            roster_changed: Notify::new(),
            restored_agents: watch::Sender::default(),
            started_at: Instant::now(),
            publisher,
            routes: Mutex::default(),
        });
        let this = Arc::clone(&manager);
        let reply_tasks = tasks.clone();
        tasks.spawn_event_loop("agents", async move {
            let loops = async { tokio::join!(this.run_plugin_jobs(job_receiver), this.consume_replies(&reply_tasks)) };
            reply_tasks.shutdown().run_until(loops).await;
        });
        manager.start_account_sync(tasks);
        manager.start_broker_check(tasks);
        manager.start_roster_writer(tasks);
        manager
    }

    /// Triggers a synchronization of the broker accounts, because agents may have been added or removed.
    pub fn notify_agents_changed(&self) {
        self.changed.notify_one();
        self.roster_changed.notify_one();
    }

    /// Checks that this cluster may serve, install and remove agents.
    ///
    /// # Errors
    /// [`AgentManagerError::Unclaimed`] in a copy, whose original would lose them.
    pub fn check_claimed(&self) -> Result<(), AgentManagerError> {
        if *self.options.is_copy.borrow() {
            return Err(AgentManagerError::Unclaimed);
        }
        Ok(())
    }

    /// Returns the agent's executable, for hosts with the same architecture as this machine.
    pub fn program(&self) -> &std::path::Path {
        &self.options.program
    }

    pub(crate) fn routes(&self) -> MutexGuard<'_, HashMap<String, AgentRoute>> {
        self.routes.lock()
    }

    /// Returns the route to the agent with this queue, if it is connected to a broker.
    pub async fn route(&self, queue: &str) -> Option<AgentRoute> {
        let cached = self.routes().get(queue).cloned();
        if let Some(cached) = cached
            && cached.is_alive().await
        {
            return Some(cached);
        }
        self.routes().remove(queue);
        let found = self.publisher.route(queue).await?;
        self.routes().insert(queue.to_owned(), found.clone());
        Some(found)
    }

    /// Sends a service task to an agent and waits for the reply (docs/development/messages.md#agents).
    ///
    /// # Errors
    /// [`AgentManagerError::Unreachable`] if the agent does not reply within `timeout`, or
    /// [`AgentManagerError::Failed`] with the error that the agent reports.
    pub async fn run_service_task(
        &self,
        agent: &AgentRow,
        task: &str,
        kwargs: Value,
        timeout: Duration,
    ) -> Result<(), AgentManagerError> {
        let name = &agent.name;
        let route = self.route(&agent.queue).await;
        let route = route
            .ok_or_else(|| AgentManagerError::Unreachable(format!("agent {name} is not connected to any broker")))?;
        let body = json!({"service_task": {"task_name": task, "kwargs": kwargs}});
        let reply = route
            .request(&Uuid::new_v4().to_string(), body.to_string().into(), timeout)
            .await;
        let reply = reply.map_err(|error| AgentManagerError::Unreachable(format!("agent {name}: {error}")))?;
        let reply: Value = serde_json::from_slice(&reply)
            .map_err(|error| AgentManagerError::Failed(format!("agent {name}'s reply: {error}")))?;
        reply["error"].as_str().map_or(Ok(()), |reason| {
            Err(AgentManagerError::Failed(format!("agent {name}: {reason}")))
        })
    }
}
