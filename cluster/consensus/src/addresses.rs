//! Moves nodes to new addresses.
//!
//! The operator records a move in the address book of the stopped node. When the node starts, it connects with that
//! address book and proposes the move. Every node copies committed moves into its own address book. Raft's membership
//! keeps the address with which a node joined, and the address book overrides it.
//!
//! Both the command and the proposal check that the node is not running at its old address, because a cloned machine
//! would otherwise take the place of its original.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_cluster_state::{ClusterState, NodeId, NodeMove, Rejection};
use conclave_net::{AddressBook, MovedAddress, NodeIdentity};
use conclave_runtime::{FailureTimeout, Retry};

use crate::certificates::renewed_identity;
use crate::evidence::contact;
use crate::{AdminClient, Consensus, ConsensusError, IrreversibleStep, StepKind, StoppedNode, identity_dir};

/// Minimum time between checks. Under load the state changes a thousand times a second.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for proposing through one member, which may be down or have no leader.
const ATTEMPT_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);
/// How long the cluster may take to notice that a node has stopped.
const LIVENESS_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);
/// Delay after a move was refused because the node still runs at its old address.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);

/// Returns the moves in the address book that the state does not have yet.
fn pending_moves(book: &AddressBook, state: &ClusterState) -> Vec<NodeMove> {
    let entries = book.entries();
    let moves = entries.iter().map(|(id, moved)| NodeMove {
        node: NodeId(*id),
        address: moved.address.clone(),
        revision: moved.revision,
    });
    moves.filter(|next| state.is_new_move(next)).collect()
}

/// Returns the state as it will be once the moves in the address book are committed.
#[expect(clippy::disallowed_methods, reason = "this is part of the step `AddressChanged`")]
pub(crate) fn with_pending_moves(book: &AddressBook, state: &ClusterState, index: u64) -> ClusterState {
    let mut moved = state.clone();
    for next in pending_moves(book, state) {
        moved.move_node(index, &next);
    }
    moved
}

/// Updates the address book to the latest of its own moves and those in the state.
fn update_book(book: &AddressBook, state: &ClusterState, dir: &Path) -> Result<(), ConsensusError> {
    let state = with_pending_moves(book, state, 0);
    let mut entries = (*book.entries()).clone();
    let moves = state.nodes().keys().filter_map(|node| state.last_move(*node));
    entries.extend(moves.map(
        |NodeMove {
             node,
             address,
             revision,
         }| (node.0, MovedAddress { address, revision }),
    ));
    if entries != *book.entries() {
        book.replace(dir, entries)?;
    }
    Ok(())
}

/// Keeps the address book and the replicated state in agreement, until Raft stops.
pub(crate) async fn synchronize(identity: NodeIdentity, dir: PathBuf, consensus: Consensus) {
    let mut changes = consensus.state();
    loop {
        let state = changes.borrow_and_update().clone();
        let updated = update_book(&identity.addresses, &state, &dir);
        if let Err(error) = &updated {
            tracing::warn!(%error, "failed to store a node's new address; retrying");
        }
        let pending = pending_moves(&identity.addresses, &state);
        for next in &pending {
            match verify_move(&identity, &state, next).await {
                Ok(step) => propose(&identity, &state, next, &step).await,
                Err(error) => {
                    tracing::warn!(%error, "refused to commit a node's new address; retrying");
                    tokio::time::sleep(REFUSAL_DELAY).await;
                }
            }
        }
        tokio::time::sleep(MIN_CHECK_INTERVAL).await;
        if updated.is_ok() && pending.is_empty() && changes.changed().await.is_err() {
            return;
        }
    }
}

/// Checks that no other process runs as the node at its old address, and returns the record of the move.
async fn verify_move(
    identity: &NodeIdentity,
    state: &ClusterState,
    next: &NodeMove,
) -> Result<IrreversibleStep, ConsensusError> {
    let old = state.nodes().get(&next.node).ok_or(Rejection::UnknownNode(next.node))?;
    let name = &old.name;
    let mut evidence = "the operator set the address on a stopped node, and the node does not respond at the old one";
    if let Some(at_old_address) = contact::report(identity, old).await? {
        let mut new = old.clone();
        new.address.clone_from(&next.address);
        let at_new_address = contact::report(identity, &new).await?;
        if !at_new_address.is_some_and(|report| report.is_same_process(&at_old_address)) {
            return Err(ConsensusError::Setup(format!(
                "{name} still responds at {}; if the machine at {} is a clone, stop the clone",
                old.address, next.address
            )));
        }
        evidence = "the operator set the address on a stopped node, and one manager responds at both addresses";
    }
    let action = format!("{name} moves from {} to {}", old.address, next.address);
    let step = IrreversibleStep::new(StepKind::AddressChanged, name, &action, evidence);
    Ok(step.with_id(uuid::Uuid::from_u64_pair(next.node.0, next.revision)))
}

/// Proposes a move through any member. This node comes last, because a leader cannot reach it before the move.
async fn propose(identity: &NodeIdentity, state: &ClusterState, next: &NodeMove, step: &IrreversibleStep) {
    let mut members: Vec<_> = state.nodes().values().collect();
    members.sort_by_key(|member| member.id.0 == identity.node_id);
    for member in members {
        let attempt = async {
            let client = AdminClient::for_member(identity.clone(), member.id, &member.address, member.ports.peer)?;
            client.propose(step.command()).await?;
            client.propose(next.command()).await
        };
        match tokio::time::timeout(ATTEMPT_TIMEOUT.get(), attempt).await {
            Ok(Ok(_)) => {
                return tracing::info!(node = %next.node, address = next.address, "committed a node's new address");
            }
            Ok(Err(error)) => {
                tracing::info!(through = member.name, %error, "failed to commit a node's new address; retrying")
            }
            Err(_) => tracing::info!(
                through = member.name,
                "timed out committing a node's new address; retrying"
            ),
        }
    }
}

/// Records new addresses by node name on a stopped node, and signs its certificates for `own_address`.
///
/// # Errors
/// Fails without changing anything if a name is unknown, two nodes would share an address, this node would not be at
/// `own_address`, or a node that moves is still running.
#[expect(clippy::disallowed_methods, reason = "this is part of the step `AddressChanged`")]
pub async fn set_addresses(
    data_dir: &Path,
    own_address: &str,
    addresses: &[(String, String)],
) -> Result<(), ConsensusError> {
    let dir = identity_dir(data_dir);
    let identity = NodeIdentity::load(&dir)?;
    let before = StoppedNode::open(data_dir).await?.state().clone();
    let mut state = before.clone();
    for (name, address) in addresses {
        let Some(record) = state.nodes().values().find(|node| node.name == *name) else {
            let names: Vec<&str> = state.nodes().values().map(|node| node.name.as_str()).collect();
            return Err(ConsensusError::Setup(format!(
                "there is no node {name}; the nodes are {}",
                names.join(", ")
            )));
        };
        if record.address != *address {
            let revision = state.last_move(record.id).map_or(0, |last| last.revision) + 1;
            state.move_node(
                0,
                &NodeMove {
                    node: record.id,
                    address: address.clone(),
                    revision,
                },
            );
        }
    }
    for node in state.nodes().values() {
        let name = &node.name;
        let address = &node.address;
        let mut others = state.nodes().values().filter(|other| other.id != node.id);
        if let Some(other) = others.find(|other| other.address == *address && other.ports.peer == node.ports.peer) {
            return Err(ConsensusError::Setup(format!(
                "{name} and {} would both be at {address}",
                other.name
            )));
        }
        if node.id.0 == identity.node_id && address != own_address {
            return Err(ConsensusError::Setup(format!(
                "{name} would be at {address}, but node.address is {own_address}: give both the new address"
            )));
        }
    }
    let retry = Retry::with_interval(MIN_CHECK_INTERVAL).give_up_after(LIVENESS_TIMEOUT.get());
    retry.run(|| check_moves(&identity, &before, &state), |_| true).await?;
    update_book(&identity.addresses, &state, &dir)?;
    Ok(renewed_identity(identity, &state)?.store_credentials(&dir)?)
}

/// Asks the members whether the nodes that move have stopped.
async fn check_moves(
    identity: &NodeIdentity,
    before: &ClusterState,
    after: &ClusterState,
) -> Result<(), ConsensusError> {
    let responses = contact::members(identity, before).await?;
    for (old, new) in before.nodes().values().zip(after.nodes().values()) {
        if old.address != new.address {
            responses.check_move(new.id, &new.address)?;
        }
    }
    Ok(())
}
