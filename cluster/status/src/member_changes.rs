//! Describes the joins, replacements and removals that are in progress. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::{DataNodes, NodeId};

use crate::agents::replacement_waits;
use crate::{Cause, CauseCode, ClusterStatus, Health, NodeStatus};

/// Adds a cause to each responsive node that does not count yet, or no longer does.
pub(crate) fn mark_changing_nodes(
    status: &mut ClusterStatus,
    data_nodes: &DataNodes,
    voters: Option<&BTreeSet<NodeId>>,
) {
    let steps: Vec<Option<String>> = status
        .nodes
        .iter()
        .map(|node| current_step(status, data_nodes, voters, node.id))
        .collect();
    let waits: Vec<Option<Cause>> = status
        .nodes
        .iter()
        .map(|node| wait_for_agents(status, data_nodes, node))
        .collect();
    for ((node, step), wait) in status.nodes.iter_mut().zip(steps).zip(waits) {
        if let Some(why) = step.filter(|_| node.report.is_some()) {
            node.causes
                .push(Cause::new(CauseCode::MembershipChange, &node.name, why, None));
            node.causes.extend(wait);
            node.status = Health::Degraded;
        }
    }
}

fn wait_for_agents(status: &ClusterStatus, data_nodes: &DataNodes, old: &NodeStatus) -> Option<Cause> {
    let new = data_nodes.replacement_of(old.id)?;
    let report = status.reports().find(|report| report.node == new)?;
    replacement_waits(&old.name, &report.missing_agents.in_replacement)
}

impl ClusterStatus {
    /// Returns whether writes would continue without a running node.
    pub fn can_spare(&self, node: NodeId) -> bool {
        let voters = self.own_report().and_then(|report| report.raft()?.voters.as_ref());
        self.failure_tolerance > 0 || voters.is_some_and(|voters| !voters.contains(&node.0))
    }
}

fn current_step(
    status: &ClusterStatus,
    data_nodes: &DataNodes,
    voters: Option<&BTreeSet<NodeId>>,
    node: NodeId,
) -> Option<String> {
    let name = |id: NodeId| Some(status.nodes.iter().find(|node| node.id == id)?.name.as_str());
    if data_nodes.leaving == Some(node) {
        let command = format!("conclave cluster remove {}", name(node)?);
        return Some(format!(
            "it is being removed; if that was interrupted, run `{command}` on another node"
        ));
    }
    if let Some(new) = data_nodes.replacement_of(node) {
        let new_name = name(new)?;
        return Some(match data_nodes.holders.contains(&new) {
            false => format!("it counts until its replacement, {new_name}, has copied the data"),
            true if data_nodes.holders.contains(&node) && status.failover_paused => {
                format!("it cannot hand over to {new_name} until you run `conclave cluster failover resume`")
            }
            true if data_nodes.holders.contains(&node) => format!("it is handing over to {new_name}"),
            true => format!(
                "{new_name} has taken its place, and removes it when its operations have finished and all agents know \
                 another node"
            ),
        });
    }
    if data_nodes.joining.contains(&node) {
        return Some("it is copying the files and the database, and does not count yet".to_owned());
    }
    let lacks_vote = voters.is_some_and(|voters| !voters.contains(&node));
    lacks_vote.then(|| "it has copied the data, and is about to get its vote".to_owned())
}

/// The remedy for an unreachable node if this node has no majority, and so cannot tell which side has the fault.
const REMEDY_IN_MINORITY: &str = "Check that its manager is running, and that TCP port 8300 is open. Then run \
    `conclave status` on it. If it has a majority, follow that status: this node is cut off, was removed, or has \
    outdated keys.";

/// Puts the command that replaces a node, with its name, into the remedy for each node that is down.
pub(crate) fn name_replacement_command(status: &mut ClusterStatus, data_nodes: &DataNodes) {
    let Some(member) = status.nodes.iter().find(|node| node.report.is_some()) else {
        return;
    };
    let address = member.address.clone();
    let running = status.nodes.iter().filter(|node| node.report.is_some());
    let running: BTreeMap<NodeId, String> = running.map(|node| (node.id, node.name.clone())).collect();
    let has_spare_node = data_nodes.quorum().spare(data_nodes.holders.len()) > 0;
    let helper = data_nodes.joining.iter().find_map(|id| running.get(id));
    // In a cluster of two nodes, neither side can have a majority alone.
    let may_be_excluded = status.minority && has_spare_node;
    for node in &mut status.nodes {
        let name = &node.name;
        let successor = data_nodes.replacement_of(node.id).and_then(|id| running.get(&id));
        let action = if let Some(successor) = successor {
            format!("wait: {successor} is replacing it, and removes it when it has copied the data")
        } else if data_nodes.predates_version_6 || !data_nodes.holders.contains(&node.id) {
            format!("run `conclave cluster remove {name}`")
        } else if let Some(helper) = helper.filter(|_| !has_spare_node && !status.minority) {
            format!("wait until {helper} has copied the data, and then run `conclave cluster remove {name}`")
        } else if !has_spare_node {
            "stop the other node's manager, and run `conclave cluster recover` there to continue alone".to_owned()
        } else {
            format!("create a join token, and run `conclave setup --join {address} --replace {name}` on a new machine")
        };
        let remedy = if may_be_excluded {
            REMEDY_IN_MINORITY.to_owned()
        } else {
            format!(
                "Check that its manager is running, and that TCP port 8300 is open. If the node is permanently lost, \
                 {action}."
            )
        };
        for cause in &mut node.causes {
            // A node whose heartbeats arrive is not lost, and has another remedy.
            if cause.remedy == CauseCode::NodeUnreachable.remedy() {
                cause.remedy.clone_from(&remedy);
            }
        }
    }
}
