//! Decides which server has the cluster's external database. This module does no I/O.
//!
//! A copy of an idle database has the current token, so the token alone cannot tell the two apart. Each node therefore
//! reports the server that it reaches, and uses it only if the cluster has recorded it. The record changes when a
//! majority reports another server, as after a restart, a failover or a move.

use std::collections::BTreeSet;

use conclave_cluster_state::settings::{DATABASE_SERVER, NODE_DATABASE_SERVER, SettingError};
use conclave_cluster_state::{ClusterState, Command, NodeId};

/// Returns whether the nodes compare their servers. Raft already names the primary of a managed database.
fn is_compared(state: &ClusterState) -> bool {
    state.database().system_id.is_none()
}

pub(crate) fn recorded(state: &ClusterState) -> Result<Option<String>, SettingError> {
    Ok(state.setting(&DATABASE_SERVER)?.filter(|_| is_compared(state)))
}

fn reported_by(state: &ClusterState, node: NodeId) -> String {
    state.setting_or_default(&NODE_DATABASE_SERVER.of(node))
}

/// Returns whether a node has yet to report the recorded server, for example after an upgrade.
pub(crate) fn must_report(state: &ClusterState, me: NodeId) -> bool {
    is_compared(state) && recorded(state) != Ok(Some(reported_by(state, me)))
}

/// Returns the servers other than the recorded one that nodes have reported.
pub(crate) fn other_servers(state: &ClusterState) -> BTreeSet<String> {
    let Ok(Some(recorded)) = recorded(state) else {
        return BTreeSet::new();
    };
    let reports = state.nodes().keys().map(|node| reported_by(state, *node));
    reports
        .filter(|server| !server.is_empty() && *server != recorded)
        .collect()
}

/// Returns the next command of a node that has found the cluster's database on `server`.
pub(crate) fn next_command(state: &ClusterState, me: NodeId, server: &String) -> Result<Option<Command>, SettingError> {
    if !is_compared(state) {
        return Ok(None);
    }
    if reported_by(state, me) != *server {
        return Ok(Some(NODE_DATABASE_SERVER.of(me).put(server)));
    }
    let nodes = state.data_nodes();
    let agreeing = nodes
        .holders
        .iter()
        .filter(|node| reported_by(state, **node) == *server);
    let has_majority = agreeing.count() >= nodes.quorum().majority();
    let is_due = recorded(state)?.is_none_or(|recorded| recorded != *server && has_majority);
    Ok(is_due.then(|| DATABASE_SERVER.put_if_unchanged(state, server)))
}
