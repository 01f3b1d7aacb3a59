//! Makes room for a node that joins to replace another one.
//!
//! A running node keeps counting until its replacement has copied the data. A node that is down is removed at once: it
//! adds no redundancy, and its name, its address and its vote are then free for the new node.

use std::time::Duration;

use conclave_cluster_state::{ClusterState, JoiningMachine, NodeId, NodeRecord};
use conclave_proto::consensus::membership_client::MembershipClient;
use conclave_proto::consensus::{JoinRequest, ReachRequest};
use conclave_runtime::{FailureTimeout, clock};
use futures::future::join_all;
use jiff::SignedDuration;
use tonic::Status;

use crate::Consensus;
use crate::rpc::CALL_TIMEOUT;

/// How long the request waits for the failover from a node that has just failed.
const FAILOVER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(20);
/// How long it waits until the other nodes can spare that node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the node that a join request wants to replace.
pub(crate) fn find<'a>(state: &'a ClusterState, name: &str) -> Result<&'a NodeRecord, Status> {
    let Some(old) = state.nodes().values().find(|node| node.name == name) else {
        let names: Vec<&str> = state.nodes().values().map(|node| node.name.as_str()).collect();
        return Err(Status::not_found(format!(
            "--replace: no node is named {name:?}; the nodes are {}. If it has been removed, join without --replace",
            names.join(", ")
        )));
    };
    let data_nodes = state.data_nodes();
    let successor = data_nodes.replacement_of(old.id);
    if let Some(other) = successor.and_then(|id| state.nodes().get(&id)) {
        return Err(Status::already_exists(format!(
            "--replace: {other} is already replacing {name}: wait for it, or run `conclave cluster remove {other}`",
            other = other.name
        )));
    }
    if old.alive && !data_nodes.holders.contains(&old.id) {
        return Err(Status::failed_precondition(format!(
            "--replace: {name} is still joining or leaving: wait for it, or run `conclave cluster remove {name}`"
        )));
    }
    Ok(old)
}

/// Returns the dead node that a request with a reusable token replaces. `named` is the node in `--replace`.
pub(crate) async fn find_predecessor<'a>(
    consensus: &Consensus,
    state: &'a ClusterState,
    request: &JoinRequest,
    peer_port: u16,
    named: Option<&NodeRecord>,
) -> Result<Option<&'a NodeRecord>, Status> {
    let mut machine = JoiningMachine {
        name: &request.node_name,
        address: &request.address,
        peer_port,
        replaces: named.map(|node| node.id),
        planned_nodes: usize::try_from(request.planned_nodes).ok().filter(|size| *size > 0),
        replace_after: SignedDuration::from_secs(request.replace_after_seconds.into()),
        responding: request.responding_nodes.iter().copied().map(NodeId).collect(),
    };
    loop {
        let decision = machine.predecessor(state, clock::now());
        let Some(old) = decision.map_err(|delay| Status::failed_precondition(delay.to_string()))? else {
            return Ok(None);
        };
        if !responds_to_any_member(consensus, state, old.id).await {
            return Ok(Some(old));
        }
        machine.responding.insert(old.id);
    }
}

/// A partition may leave a node only one member to talk to.
async fn responds_to_any_member(consensus: &Consensus, state: &ClusterState, node: NodeId) -> bool {
    let members = state.nodes().keys().filter(|member| **member != node);
    let attempts = members.map(|member| responds_to(consensus, *member, node));
    join_all(attempts).await.contains(&true)
}

async fn responds_to(consensus: &Consensus, member: NodeId, node: NodeId) -> bool {
    if member == consensus.me() {
        return consensus.report_of(node).await.is_ok();
    }
    let Ok(channel) = consensus.channel(member) else {
        return false;
    };
    let mut client = MembershipClient::new(channel);
    let request = client.reach(ReachRequest { node_id: node.0 });
    // The member's own call may take the whole timeout.
    let response = tokio::time::timeout(CALL_TIMEOUT.get() * 2, request).await;
    matches!(response, Ok(Ok(_)))
}

/// Removes a node that is down, once another one is the primary.
pub(crate) async fn remove_dead(consensus: &Consensus, old: &NodeRecord, successor: &str) -> Result<(), Status> {
    let mut states = consensus.state();
    let state = states.borrow().clone();
    if is_primary(&state, old.id) && crate::is_failover_paused(&state) {
        return Err(Status::failed_precondition(format!(
            "--replace: {} is the primary, and failover is paused: run `conclave cluster failover resume` first",
            old.name
        )));
    }
    let failover = states.wait_for(|state| !is_primary(state, old.id));
    if tokio::time::timeout(FAILOVER_TIMEOUT.get(), failover).await.is_err() {
        return Err(Status::failed_precondition(format!(
            "--replace: {} is down, but no other node has become the primary: see `conclave status`",
            old.name
        )));
    }
    let requester = format!("the joining node {successor}");
    let removed = Box::pin(consensus.remove_node_for(&requester, old, REMOVAL_TIMEOUT)).await;
    removed.map_err(|error| Status::failed_precondition(format!("--replace: {error}")))
}

fn is_primary(state: &ClusterState, node: NodeId) -> bool {
    let config = state.database().replication_config.as_ref();
    config.is_some_and(|config| config.primary == node)
}
