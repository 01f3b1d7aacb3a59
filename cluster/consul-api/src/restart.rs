//! Keeps this node's services in discovery while it restarts (docs/reference/consul.md#restarts-and-failures).
//!
//! The restart ends when the leader declares the node alive again, or when the leader's timer expires.

use std::time::Duration;

use conclave_cluster_state::consul::{ConsulCommand, Liveness};
use conclave_cluster_state::{ClusterState, Command, NodeId};
use conclave_consensus::{Consensus, ConsensusError};
use conclave_runtime::FailureTimeout;

/// The other nodes may be stopping too, so a stop does not wait long for a quorum.
const ANNOUNCE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the cluster that this node is about to stop on purpose.
pub async fn announce_restart(consensus: &Consensus) {
    let state = consensus.latest_state();
    let has_quorum = consensus.leadership().borrow().has_quorum;
    let Some(record) = state.nodes().get(&consensus.me()).filter(|_| has_quorum) else {
        return;
    };
    let node = record.name.clone();
    let command = Command::Consul(ConsulCommand::BeginRestart { node });
    if let Err(error) = consensus.propose_within(command, ANNOUNCE_TIMEOUT.get()).await {
        tracing::info!(%error, "failed to announce the restart; this node's services count as failed");
    }
}

/// Ends a restart that was so quick that no leader noticed it. A later failure would otherwise count as that restart.
pub(crate) async fn end_unnoticed_restart(consensus: Consensus) {
    while let Err(error) = try_to_end_restart(&consensus).await {
        tracing::debug!(%error, "failed to check for an unfinished restart; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn try_to_end_restart(consensus: &Consensus) -> Result<(), ConsensusError> {
    let state = consensus.linearizable().await?;
    if let Some(node) = name_if_stopping(&state, consensus.me()) {
        consensus
            .propose(Command::Consul(ConsulCommand::EndRestart { node }))
            .await?;
    }
    Ok(())
}

fn name_if_stopping(state: &ClusterState, node: NodeId) -> Option<String> {
    let name = &state.nodes().get(&node)?.name;
    (state.consul().liveness(name)? == Liveness::Stopping).then(|| name.clone())
}
