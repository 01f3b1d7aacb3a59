//! The job that applies the cluster settings on this node, and compares the members' retention settings.

use std::time::Duration;

use anyhow::{Context, Result};
use conclave_cluster_state::settings::NODE_RETENTION;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_config::{ConfigFile, NodeConfig, SettingsCopy};
use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Condition, Job, Round, RoundResult, Work};
use serde_json::Value;

use crate::agreement::{disagreement, effective_retention, node_retention};
use crate::{ClusterSettings, LiveSettings};

/// Interval for restoring a copy that was deleted or damaged.
const INTERVAL: Duration = Duration::from_secs(60);
/// Minimum delay between two looks at the state, which changes a thousand times a second under load.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Checks whether a node could start with a configuration. It may block.
pub type StartCheck = fn(&NodeConfig) -> Result<()>;

impl LiveSettings {
    /// Starts the job. `file` is the configuration file with which the node has started.
    pub fn start_sync(&self, file: ConfigFile, check: StartCheck, consensus: &Consensus, tasks: &Tasks) {
        let has_quorum = Condition::watch(consensus.leadership(), |leadership| leadership.has_quorum);
        let is_bootstrapped = Condition::watch(consensus.state(), |state| state.facts().is_some());
        let job = Job::new("cluster settings")
            .every(INTERVAL)
            .backoff(Duration::from_millis(200), Duration::from_secs(5))
            .only_while(has_quorum)
            .only_while(is_bootstrapped)
            .quiet();
        let sync = SettingsSync {
            live: self.clone(),
            file,
            check,
            consensus: consensus.clone(),
            inputs: Inputs::default(),
        };
        tasks.spawn_job(job, sync);
    }
}

/// The parts of the state whose change makes a round due.
#[derive(Default, PartialEq)]
struct Inputs {
    revision: u64,
    members: Vec<(NodeId, Option<Value>)>,
}

impl Inputs {
    fn read(state: &ClusterState) -> Self {
        let member = |id: &NodeId| (*id, state.settings().get(NODE_RETENTION.of(id).key()).cloned());
        Self {
            revision: state.configuration_revision(),
            members: state.nodes().keys().map(member).collect(),
        }
    }
}

struct SettingsSync {
    live: LiveSettings,
    file: ConfigFile,
    check: StartCheck,
    consensus: Consensus,
    inputs: Inputs,
}

impl Work for SettingsSync {
    async fn round(&mut self) -> RoundResult {
        self.inputs = Inputs::read(&self.consensus.state().borrow());
        let compared = self.apply_and_compare().await;
        let pause = match &compared {
            Ok(disagreement) => disagreement.clone(),
            Err(_) => Some("the node has failed to read or apply the cluster settings".to_owned()),
        };
        self.live.set_retention_pause(pause);
        compared?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        let mut state = self.consensus.state();
        while Inputs::read(&state.borrow_and_update()) == self.inputs {
            tokio::time::sleep(MIN_POLL_INTERVAL).await;
            job::changed(&mut state).await;
        }
    }
}

impl SettingsSync {
    /// Returns the reason why retention must pause, if there is one.
    async fn apply_and_compare(&self) -> Result<Option<String>> {
        // The state of a node that has just started can be older than its copy of the settings.
        let state = self.consensus.linearizable().await?;
        let settings = ClusterSettings::read(&state, &self.live.cluster_key)?;
        self.apply(settings.clone()).await?;

        let own = node_retention(&self.file);
        let me = self.consensus.me();
        if state.setting(&NODE_RETENTION.of(me))?.as_ref() != Some(&own) {
            self.consensus.propose(NODE_RETENTION.of(me).put(&own)).await?;
        }
        let mut others = Vec::new();
        for node in state.nodes().values().filter(|node| node.id != me) {
            let recorded = state.setting(&NODE_RETENTION.of(node.id))?;
            let values = recorded.map(|recorded| effective_retention(&recorded, &settings.values));
            others.push((node.name.clone(), values));
        }
        Ok(disagreement(&effective_retention(&own, &settings.values), &others))
    }

    async fn apply(&self, settings: ClusterSettings) -> Result<()> {
        let revision = settings.revision;
        let file = self.file.clone();
        let running = self.live.current();
        let check = self.check;
        let stored = tokio::task::spawn_blocking(move || check_and_store(&settings, &file, &running, check)).await?;
        let config = stored.inspect_err(|error| {
            // The job is quiet, but an operator is waiting for this reason.
            if self.live.details().failed_revision != Some(revision) {
                tracing::error!(revision, "failed to apply the cluster settings; retrying: {error:#}");
            }
            self.live.record_failure(revision);
        })?;
        self.live.publish(config, revision);
        Ok(())
    }
}

/// Replaces the node's copy only if the node could start with it. This function blocks.
fn check_and_store(
    settings: &ClusterSettings,
    file: &ConfigFile,
    running: &NodeConfig,
    check: StartCheck,
) -> Result<NodeConfig> {
    let dir = SettingsCopy::dir(&running.data_dir);
    let combined = file.combine(&settings.values, &dir).map_err(anyhow::Error::msg);
    let config = combined.context("they do not fit this node's configuration file")?;
    if config != *running {
        settings.write_files(&dir)?;
        check(&config)?;
    }
    settings.write_copy(&running.data_dir)?;
    Ok(config)
}
