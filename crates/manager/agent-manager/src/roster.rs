//! Keeps a file with the addresses that each agent knows, for commands that run while the database is stopped. The same
//! job finds the agents that have not connected since a restore.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Tasks, durable};
use conclave_store::{AgentEndpoints, HostCache};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::AgentManager;

const FILE_NAME: &str = "agents.json";
const INTERVAL: Duration = Duration::from_secs(30);
const INTERVAL_AFTER_RESTORE: Duration = Duration::from_secs(5);
const MIN_DELAY: Duration = Duration::from_secs(2);

/// The agents of the cluster, as this node last saw them.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentRoster {
    /// The nodes' addresses in the default network, by node name.
    pub nodes: BTreeMap<String, String>,
    pub agents: Vec<AgentEndpoints>,
}

impl AgentRoster {
    /// Reads a node's roster. It is empty if the node has never seen an agent.
    pub fn load(data_dir: &Path) -> io::Result<Self> {
        match std::fs::read(data_dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            content => Ok(serde_json::from_slice(&content?)?),
        }
    }
}

struct RosterWriter {
    manager: Arc<AgentManager>,
    stored: HostCache<AgentEndpoints>,
    written: Option<AgentRoster>,
}

impl Work for RosterWriter {
    async fn round(&mut self) -> RoundResult {
        let options = &self.manager.options;
        options.store.agent_endpoints_refresh(&mut self.stored).await?;
        let mut agents: Vec<AgentEndpoints> = self.stored.items().cloned().collect();
        agents.sort_by_cached_key(|agent| (agent.tenant.clone(), agent.deployment.clone(), agent.name.clone()));
        let restored = agents.iter().filter(|agent| agent.is_restored);
        let names = restored.map(AgentEndpoints::qualified_name).collect();
        self.manager.restored_agents.send_replace(names);
        let brokers = options.brokers.borrow().clone();
        let nodes = brokers.into_iter().map(|broker| (broker.name, broker.host)).collect();
        let roster = AgentRoster { nodes, agents };
        let file = options.data_dir.join(FILE_NAME);
        let is_needed = !roster.agents.is_empty() || file.exists();
        if is_needed && self.written.as_ref() != Some(&roster) {
            let content = serde_json::to_vec(&roster)?;
            tokio::task::spawn_blocking(move || durable::write(&file, &content, 0o600)).await??;
            self.written = Some(roster);
        }
        Ok(Round::Done)
    }

    /// An agent's return wakes only the node that gets its heartbeat.
    fn next_delay(&self) -> Option<Duration> {
        let is_waiting = !self.manager.restored_agents.borrow().is_empty();
        is_waiting.then_some(INTERVAL_AFTER_RESTORE)
    }

    async fn wake(&mut self) {
        self.manager.roster_changed.notified().await;
    }
}

impl AgentManager {
    /// Returns the qualified names of the agents that have not connected since a restore.
    pub fn restored_agents(&self) -> watch::Receiver<Vec<String>> {
        self.restored_agents.subscribe()
    }

    pub(crate) fn start_roster_writer(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("agent roster")
            .every(INTERVAL)
            .min_delay(MIN_DELAY)
            .retry_after(MIN_DELAY)
            .quiet();
        let writer = RosterWriter {
            manager: Arc::clone(self),
            stored: HostCache::default(),
            written: None,
        };
        tasks.spawn_job(job, writer);
    }
}
