//! A node whose log or state is damaged begins anew, where the others hold everything.
//!
//! To forget votes and entries is safe once a majority *without this node* has committed something: every later majority has one of those in
//! it, who knows better. And nobody may be counting on a vote of this node, so all others have to be in that same term.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use conclave_catalog::{Command, NodeId};
use conclave_net::NodeIdentity;
use conclave_runtime::{Shutdown, clock};
use openraft::async_runtime::WatchReceiver;

use crate::{AdminClient, Consensus, ConsensusError};

/// A copy of where the members listen, outside of what may be damaged. It is only used to find one of them.
const MEMBERS_FILE: &str = "members.json";
const SET_ASIDE: &str = "raft.damaged";
const SETTING: &str = "cluster.last_healed";

type Members = BTreeMap<u64, (String, u16)>;

/// Keeps [`MEMBERS_FILE`] up to date.
pub(crate) async fn note_members(consensus: Consensus, data_dir: PathBuf, shutdown: Shutdown) {
    let mut roles = consensus.raft.server_metrics();
    let mut noted = Members::new();
    loop {
        let members: Members = {
            let now = roles.borrow_and_update();
            let nodes = now.membership_config.nodes().filter_map(|(id, node)| {
                let (host, port) = node.addr.rsplit_once(':')?;
                Some((*id, (host.to_owned(), port.parse().ok()?)))
            });
            nodes.collect()
        };
        if members != noted {
            match tokio::fs::write(data_dir.join(MEMBERS_FILE), serde_json::json!(members).to_string()).await {
                Ok(()) => noted = members,
                Err(error) => tracing::warn!(%error, "failed to update {MEMBERS_FILE}"),
            }
        }
        if !matches!(shutdown.run_until(roles.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

/// Sets the damaged folder aside, if that is safe. The node must not be answering its peers.
pub(crate) async fn begin_anew(data_dir: &Path, identity: &NodeIdentity) -> Result<PathBuf, ConsensusError> {
    let reach = |id, host: &str, port| AdminClient::of_member(identity.clone(), NodeId(id), host, port);
    let text = tokio::fs::read(data_dir.join(MEMBERS_FILE)).await;
    let noted = text.and_then(|text| Ok(serde_json::from_slice::<Members>(&text)?));
    let mut noted = noted.map_err(ConsensusError::storage("look up the other nodes"))?;
    noted.remove(&identity.node_id);
    let mut seen = Err(ConsensusError::Setup("this node knows no other nodes".into()));
    for (id, (host, port)) in noted {
        let other = reach(id, &host, port)?;
        let mark = Command::PutSetting {
            key: SETTING.into(),
            value: format!("{} at {}", identity.name, clock::now()).into(),
        };
        seen = match other.propose(mark).await {
            Ok(_) => other.inspect().await,
            Err(error) => Err(error),
        };
        if seen.is_ok() {
            break;
        }
    }
    let seen = seen?;
    for node in seen.nodes.iter().filter(|node| node.id.0 != identity.node_id) {
        if reach(node.id.0, &node.address, node.ports.peer)?.inspect().await?.term != seen.term {
            return Err(ConsensusError::Setup("the other nodes are holding an election".into()));
        }
    }
    let aside = data_dir.join(SET_ASIDE);
    let moved = match tokio::fs::remove_dir_all(&aside).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => tokio::fs::rename(data_dir.join("raft"), &aside).await,
    };
    moved.map_err(ConsensusError::storage("move the damaged state aside"))?;
    Ok(aside)
}
