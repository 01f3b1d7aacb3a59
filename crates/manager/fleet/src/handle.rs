//! What the parts share, and the way to an agent.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use conclave_agent_protocol::Cluster;
use conclave_messaging::{Access, AgentRoute, Broker, BrokerAddress, Publisher};
use conclave_runtime::Tasks;
use conclave_secrets::Secrets;
use conclave_store::{AgentRow, Store};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, watch};
use uuid::Uuid;

use crate::FleetError;
use crate::plugins::{Errand, WAITING_MAX};

/// What the fleet needs.
pub struct FleetOptions {
    /// The record.
    pub store: Store,
    /// Seals agents' settings.
    pub secrets: Secrets,
    /// This node's broker.
    pub broker: Broker,
    /// Those of all nodes.
    pub brokers: watch::Receiver<Vec<BrokerAddress>>,
    /// How managers log in there.
    pub access: Access,
    /// The nodes' internal port.
    pub rest_port: u16,
    /// The agent's program, for hosts of this machine's kind.
    pub program: PathBuf,
    /// Whether SSH goes only to hosts whose key the blueprint names.
    pub require_host_keys: bool,
}

/// The agents of the cluster.
pub struct Fleet {
    pub(crate) options: FleetOptions,
    pub(crate) changed: Notify,
    pub(crate) errands: mpsc::Sender<Errand>,
    publisher: Publisher,
    /// Where agents were last found, by their queues.
    routes: Mutex<HashMap<String, AgentRoute>>,
}

impl Fleet {
    /// Begins to keep the accounts of this node's broker, and to take replies from all brokers.
    pub fn start(options: FleetOptions, tasks: &Tasks) -> Arc<Self> {
        let publisher = Publisher::start(options.access.clone(), options.brokers.clone(), tasks);
        let (errands, waiting) = mpsc::channel(WAITING_MAX);
        let fleet = Arc::new(Self {
            errands,
            options,
            changed: Notify::new(),
            publisher,
            routes: Mutex::default(),
        });
        let (this, tasks_of_replies) = (Arc::clone(&fleet), tasks.clone());
        tasks.spawn("agents", async move {
            let all = async {
                tokio::join!(
                    this.run_errands(waiting),
                    this.keep_accounts(),
                    this.take_replies(&tasks_of_replies)
                )
            };
            tasks_of_replies.shutdown().run_until(all).await;
        });
        fleet
    }

    /// Agents may have come or gone.
    pub fn wake(&self) {
        self.changed.notify_one();
    }

    /// The agent's program, for hosts of this machine's kind.
    pub fn program(&self) -> &std::path::Path {
        &self.options.program
    }

    /// What agents are told of the cluster.
    pub fn cluster(&self) -> Cluster {
        Cluster {
            rest_host: self
                .options
                .brokers
                .borrow()
                .iter()
                .map(|broker| broker.host.clone())
                .collect(),
            rest_port: self.options.rest_port,
            broker_port: self.options.broker.address().port,
            authorities: self.options.access.authorities.pem().to_string(),
        }
    }

    pub(crate) fn routes(&self) -> MutexGuard<'_, HashMap<String, AgentRoute>> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The way to the agent of a queue, if it is connected to a broker.
    pub async fn route(&self, queue: &str) -> Option<AgentRoute> {
        let known = self.routes().get(queue).cloned();
        if let Some(known) = known
            && known.holds().await
        {
            return Some(known);
        }
        self.routes().remove(queue);
        let found = self.publisher.route(queue).await?;
        self.routes().insert(queue.to_owned(), found.clone());
        Some(found)
    }

    /// Has an agent do a service task (docs/reference/messages.md#agents).
    ///
    /// # Errors
    /// [`FleetError::Unreachable`] when it does not reply within `limit`; [`FleetError::Failed`] with what it says.
    pub async fn ask(&self, agent: &AgentRow, task: &str, kwargs: Value, limit: Duration) -> Result<(), FleetError> {
        let name = &agent.name;
        let route = self.route(&agent.queue).await;
        let route =
            route.ok_or_else(|| FleetError::Unreachable(format!("agent {name} is not connected to any broker")))?;
        let body = json!({"service_task": {"task_name": task, "kwargs": kwargs}});
        let reply = route
            .ask(&Uuid::new_v4().to_string(), body.to_string().into(), limit)
            .await;
        let reply = reply.map_err(|error| FleetError::Unreachable(format!("agent {name}: {error}")))?;
        let reply: Value = serde_json::from_slice(&reply)
            .map_err(|error| FleetError::Failed(format!("agent {name}'s reply: {error}")))?;
        reply["error"]
            .as_str()
            .map_or(Ok(()), |why| Err(FleetError::Failed(format!("agent {name}: {why}"))))
    }
}
