//! Stores this node's `agents.networks` in the cluster state.

use std::collections::BTreeMap;

use conclave_cluster_state::settings::NODE_NETWORKS;
use conclave_config::NodeConfig;
use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};

struct NetworkReport {
    consensus: Consensus,
    networks: BTreeMap<String, String>,
}

impl Work for NetworkReport {
    async fn round(&mut self) -> RoundResult {
        let state = self.consensus.state().borrow().clone();
        let setting = NODE_NETWORKS.of(self.consensus.me());
        let stored = state.setting(&setting)?.unwrap_or_default();
        if stored != self.networks {
            self.consensus.propose(setting.put(&self.networks)).await?;
        }
        Ok(Round::Done)
    }
}

pub(crate) fn start(config: &NodeConfig, consensus: &Consensus, tasks: &Tasks) {
    let configured = config.agents.networks.iter();
    let report = NetworkReport {
        consensus: consensus.clone(),
        networks: configured
            .map(|(name, host)| (name.clone(), host.to_string()))
            .collect(),
    };
    let has_quorum = Condition::watch(consensus.leadership(), |leadership| leadership.has_quorum);
    let job = Job::new("agent networks")
        .every(std::time::Duration::from_secs(5))
        .only_while(has_quorum);
    tasks.spawn_job(job, report);
}
