//! Automatic repair: a node with a corrupt Raft log or snapshot discards its Raft data and fetches it again from the
//! other nodes.
//!
//! Forgetting votes and entries is safe once a majority *that excludes this node* has committed a new entry, because
//! every later majority includes a member of that majority, which has the complete log. No candidate may still depend
//! on a vote from this node either, so all other nodes must be in that same term.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use conclave_cluster_state::NodeId;
use conclave_cluster_state::settings::LAST_REPAIR;
use conclave_net::NodeIdentity;
use conclave_runtime::{Shutdown, clock};

use crate::role_changes::RoleChanges;
use crate::{AdminClient, Consensus, ConsensusError, IrreversibleStep, StepKind};

/// File with a copy of the members' addresses, stored outside the Raft directory, which may be corrupt. It is only used
/// to find one reachable member.
const MEMBERS_FILE: &str = "members.json";
const QUARANTINE_DIR: &str = "raft.damaged";

type Members = BTreeMap<u64, (String, u16)>;

/// Keeps [`MEMBERS_FILE`] up to date.
pub(crate) async fn maintain_members_file(consensus: Consensus, data_dir: PathBuf, shutdown: Shutdown) {
    let mut role = RoleChanges::new(&consensus.raft);
    let mut stored = Members::new();
    loop {
        let members: Members = {
            let metrics = role.current();
            let nodes = metrics.membership_config.nodes().filter_map(|(id, node)| {
                let (host, port) = conclave_net::split_host_port(&node.addr)?;
                Some((*id, (host.to_owned(), port)))
            });
            nodes.collect()
        };
        if members != stored {
            match tokio::fs::write(data_dir.join(MEMBERS_FILE), serde_json::json!(members).to_string()).await {
                Ok(()) => stored = members,
                Err(error) => tracing::warn!(%error, "failed to update {MEMBERS_FILE}"),
            }
        }
        if !matches!(shutdown.run_until(role.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

/// Returns the members that this node last knew. There are none before its first start.
pub(crate) fn stored_members(data_dir: &Path) -> Members {
    let text = std::fs::read(data_dir.join(MEMBERS_FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Returns the addresses of the members that this node last knew, by ID.
pub fn known_members(data_dir: &Path, identity: &NodeIdentity) -> BTreeMap<u64, String> {
    stored_members(data_dir)
        .into_iter()
        .map(|(id, (host, _))| (id, identity.addresses.current(id, &host)))
        .collect()
}

/// Moves the corrupt Raft directory to quarantine, if that is safe, and returns its new path. The node must not be
/// serving its peers during the call.
#[expect(clippy::disallowed_methods, reason = "this is part of the step `RaftStateDiscarded`")]
pub(crate) async fn quarantine_raft_dir(
    data_dir: &Path,
    identity: &NodeIdentity,
    damage: &str,
) -> Result<PathBuf, ConsensusError> {
    let connect = |id, host: &str, port| AdminClient::for_member(identity.clone(), NodeId(id), host, port);
    let text = tokio::fs::read(data_dir.join(MEMBERS_FILE)).await;
    let stored = text.and_then(|text| Ok(serde_json::from_slice::<Members>(&text)?));
    let mut stored = stored.map_err(ConsensusError::storage("look up the other nodes"))?;
    stored.remove(&identity.node_id);
    let mut inspection = Err(ConsensusError::Setup("this node knows no other nodes".into()));
    for (id, (host, port)) in stored {
        let other = connect(id, &host, port)?;
        let command = LAST_REPAIR.put(&format!("{} at {}", identity.name, clock::now()));
        inspection = match other.propose(command).await {
            Ok(_) => other.inspect().await,
            Err(error) => Err(error),
        };
        if inspection.is_ok() {
            break;
        }
    }
    let inspection = inspection?;
    for node in inspection.nodes.iter().filter(|node| node.id.0 != identity.node_id) {
        if connect(node.id.0, &node.address, node.ports.peer)?
            .inspect()
            .await?
            .term
            != inspection.term
        {
            return Err(ConsensusError::Setup("the other nodes are holding an election".into()));
        }
    }
    let action = format!("{} moved its damaged Raft state to {QUARANTINE_DIR}", identity.name);
    let evidence = format!(
        "{damage}; the other nodes committed an entry without it, and were all in term {}",
        inspection.term
    );
    IrreversibleStep::new(StepKind::RaftStateDiscarded, &identity.name, &action, &evidence).queue(data_dir)?;
    let quarantine_dir = data_dir.join(QUARANTINE_DIR);
    let moved = match tokio::fs::remove_dir_all(&quarantine_dir).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => tokio::fs::rename(data_dir.join("raft"), &quarantine_dir).await,
    };
    moved.map_err(ConsensusError::storage("move the damaged state aside"))?;
    Ok(quarantine_dir)
}
