//! Keeps the removal of a node from stranding agents.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use conclave_agent_manager::AgentRoster;
use conclave_cluster_state::{ClusterState, NodeId};
use conclave_consensus::Consensus;
use conclave_consul_api::RemovalCheck;
use conclave_store::AgentEndpoints;

/// Returns the names of the agents that know no node except `removed`.
pub(crate) fn stranded(state: &ClusterState, removed: NodeId, mut agents: Vec<AgentEndpoints>) -> Vec<String> {
    let mut retired = BTreeSet::new();
    let mut remaining = BTreeSet::new();
    for node in state.nodes().values() {
        let addresses = if node.id == removed {
            &mut retired
        } else {
            &mut remaining
        };
        addresses.extend(state.node_networks(node).into_values());
    }
    // The removal itself rejects the last node.
    agents.retain(|agent| !remaining.is_empty() && agent.known.loses_last_address(&retired, &remaining));
    agents.iter().map(AgentEndpoints::qualified_name).collect()
}

/// Returns the check of the Consul API. That API works without the database, so the check reads this node's roster.
pub(crate) fn check(consensus: &Consensus, data_dir: &Path) -> RemovalCheck {
    let state = consensus.state();
    let data_dir = data_dir.to_owned();
    Arc::new(move |removed| {
        let state = Arc::clone(&state.borrow());
        let roster = AgentRoster::load(&data_dir).map_err(|error| format!("failed to read agents.json: {error}"))?;
        let names = stranded(&state, removed, roster.agents);
        if names.is_empty() {
            return Ok(());
        }
        Err(format!(
            "nothing was changed, because these agents know no other node: {}. Bring them online, or use `conclave \
             cluster remove --strand-agents`",
            names.join(", ")
        ))
    })
}
