//! Decides from the nodes' reports whether the cluster can spare a node's vote, database, files and metrics.

use std::collections::BTreeMap;

use conclave_cluster_state::database::ReplicationConfig;
use conclave_cluster_state::{DataNodes, NodeId, NodeRecord, Quorum};

use super::report::{DatabaseCopy, MemberReport};

/// Whether a removal may discard data that no other node is known to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataLoss {
    Refuse,
    Accept,
}

/// The reason why a node cannot be removed now.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Objection {
    #[error(
        "that would leave no majority, so the cluster would have no quorum: start the nodes that are down, or remove \
         them first"
    )]
    NoMajority,
    #[error("a membership change is still in progress: start the nodes that are down, and retry")]
    MembershipChange,
    #[error(
        "{0}. Retry when `conclave status` shows that the other nodes have caught up. If they never can, run \
         `conclave cluster remove --accept-data-loss` on another node"
    )]
    NeededCopy(String),
}

/// The result of following all files to their chunks on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FileCheck {
    Passed,
    /// The node has no intact copy of these paths.
    Lacks(String),
    Failed(String),
}

/// The state of the cluster before a removal.
pub(crate) struct RemovalFacts {
    pub(crate) leaving: NodeId,
    pub(crate) nodes: Vec<NodeRecord>,
    pub(crate) data_nodes: DataNodes,
    /// The voters, or `None` during a membership change.
    pub(crate) voters: Option<Vec<NodeId>>,
    /// It is absent if the database is external.
    pub(crate) replication: Option<ReplicationConfig>,
    /// The manifest version when the removal was requested. A later write is stored on at least two nodes.
    pub(crate) files_version: u64,
    /// The reports of the nodes that responded.
    pub(crate) reports: BTreeMap<NodeId, MemberReport>,
    pub(crate) file_checks: BTreeMap<NodeId, FileCheck>,
}

impl RemovalFacts {
    /// Returns the evidence that the node can be removed.
    pub(crate) fn decide(&self, data_loss: DataLoss) -> Result<String, Objection> {
        let mut evidence = vec![self.check_majority()?];
        for check in [self.check_database(), self.check_files(), self.check_metrics()] {
            evidence.push(match check {
                Err(Objection::NeededCopy(reason)) if data_loss == DataLoss::Accept => {
                    format!("the operator accepted that {reason}")
                }
                other => other?,
            });
        }
        Ok(evidence.join("; "))
    }

    /// Returns the nodes that stay, count and have responded.
    fn remaining(&self) -> impl Iterator<Item = (&NodeRecord, &MemberReport)> {
        let holders = self
            .nodes
            .iter()
            .filter(|node| self.data_nodes.holders.contains(&node.id));
        let staying = holders.filter(|node| node.id != self.leaving && node.alive);
        staying.filter_map(|node| Some((node, self.reports.get(&node.id)?)))
    }

    /// Returns whether the node stops counting before it is removed, so that no group depends on a node that cannot
    /// return. A database without a working quorum cannot change its members, so an accepted loss skips this step,
    /// unless Raft needs the node's vote for it.
    pub(crate) fn steps_aside(&self) -> bool {
        let needs_vote = self.helps_to_leave() && self.data_nodes.quorum().has_free_seat();
        self.can_step_aside() && (needs_vote || self.check_database().is_ok())
    }

    fn can_step_aside(&self) -> bool {
        let has_begun = self.data_nodes.leaving == Some(self.leaving);
        has_begun || self.data_nodes.holders.contains(&self.leaving)
    }

    fn helps_to_leave(&self) -> bool {
        self.can_step_aside() && self.reports.contains_key(&self.leaving)
    }

    /// Changing the Raft voters or the PostgreSQL quorum members requires a majority of the old set and of the new one.
    fn keeps_majority(&self, group: &[NodeId], working: &[&NodeRecord]) -> bool {
        if group.len() == 1 || !group.contains(&self.leaving) {
            return true;
        }
        let count = working.iter().filter(|node| group.contains(&node.id)).count();
        let has_old_majority = count + usize::from(self.helps_to_leave()) >= Quorum::of(group.len()).majority();
        has_old_majority && count >= Quorum::of(group.len() - 1).majority()
    }

    fn quorum_members(&self) -> Vec<NodeId> {
        self.replication
            .iter()
            .flat_map(|config| &config.quorum_members)
            .copied()
            .collect()
    }

    pub(crate) fn check_majority(&self) -> Result<String, Objection> {
        let is_other = |id: NodeId| id != self.leaving;
        let voters = self
            .voters
            .clone()
            .filter(|_| !self.data_nodes.leaving.is_some_and(is_other));
        let mut voters = voters.ok_or(Objection::MembershipChange)?;
        // A joining node loses its vote when the group shrinks.
        voters.retain(|id| !is_other(*id) || !self.data_nodes.joining.contains(id));
        let responding: Vec<&NodeRecord> = self.remaining().map(|(node, _)| node).collect();
        let keeps_voters = self.keeps_majority(&voters, &responding);
        let keeps_quorum_members = self.keeps_majority(&self.quorum_members(), &responding);
        if responding.is_empty() || !keeps_voters || !keeps_quorum_members {
            return Err(Objection::NoMajority);
        }
        Ok(format!("{} responded", names(&responding)))
    }

    fn check_database(&self) -> Result<String, Objection> {
        let Some(config) = &self.replication else {
            return Ok("the nodes store no database".to_owned());
        };
        let mut working = Vec::new();
        let mut intact = Vec::new();
        for (node, report) in self.remaining() {
            let works = |copy: &&DatabaseCopy| match node.id == config.primary {
                true => copy.serving.is_some(),
                false => copy.streaming,
            };
            let Some(copy) = report.database().filter(works) else {
                continue;
            };
            working.push(node);
            if !copy.is_damaged() {
                intact.push(node);
            }
        }
        let reason = if !working.iter().any(|node| node.id == config.primary) {
            "no primary is serving, so the node may have the only copy of the latest commits"
        } else if intact.is_empty() {
            "no other node has an intact database"
        } else if !self.keeps_majority(&self.quorum_members(), &working) {
            "too few other standbys are streaming to acknowledge commits"
        } else {
            return Ok(format!("the database is intact on {}", names(&intact)));
        };
        Err(Objection::NeededCopy(reason.to_owned()))
    }

    pub(crate) fn check_files(&self) -> Result<String, Objection> {
        let own_files = self.reports.get(&self.leaving).and_then(MemberReport::files);
        if own_files.is_some_and(|files| files.edits > 0) {
            return Err(Objection::NeededCopy(
                "the node has changed files that are not replicated yet".to_owned(),
            ));
        }
        let mut complete = Vec::new();
        let mut gaps = Vec::new();
        for (node, report) in self.remaining() {
            match self.file_gap(node.id, report) {
                Some(gap) => gaps.push(format!("{} {gap}", node.name)),
                None => complete.push(node),
            }
        }
        if !complete.is_empty() {
            return Ok(format!("all files are stored on {}", names(&complete)));
        }
        if gaps.is_empty() {
            return Err(Objection::NoMajority);
        }
        let gaps = gaps.join(", ");
        Err(Objection::NeededCopy(format!(
            "the node may have the only copy of some files ({gaps})"
        )))
    }

    fn check_metrics(&self) -> Result<String, Objection> {
        // A node that does not respond may have the complete history, and the other nodes wait for it.
        let own_report = self.reports.get(&self.leaving);
        let may_be_source = own_report.is_none_or(|report| !report.is_copying_metrics());
        if may_be_source && self.remaining().all(|(_, report)| report.is_copying_metrics()) {
            return Err(Objection::NeededCopy(
                "all other nodes are still copying the metric history".to_owned(),
            ));
        }
        Ok("no copy of the metric history is waiting for this node".to_owned())
    }

    /// Returns the remaining nodes that can check their files, each with whether its report lists all of them.
    pub(crate) fn checkable_nodes(&self) -> Vec<(NodeRecord, bool)> {
        let checkable = self.remaining().filter(|(_, report)| report.files().is_some());
        checkable
            .map(|(node, report)| (node.clone(), self.reported_gap(report).is_none()))
            .collect()
    }

    /// Returns the reason why a node is not known to have an intact copy of all files.
    fn file_gap(&self, node: NodeId, report: &MemberReport) -> Option<String> {
        match (self.file_checks.get(&node), self.reported_gap(report)) {
            (Some(FileCheck::Lacks(paths)), _) => Some(format!("lacks an intact copy of {paths}")),
            (_, Some(gap)) => Some(gap),
            (Some(FileCheck::Failed(error)), None) => Some(format!("failed to check its files: {error}")),
            (Some(FileCheck::Passed), None) => None,
            (None, None) => Some("has not checked its files".to_owned()),
        }
    }

    /// Returns the reason why a report does not list all files.
    fn reported_gap(&self, report: &MemberReport) -> Option<String> {
        match report.files() {
            None => Some("has not reported its files".to_owned()),
            Some(files) if files.missing > 0 => Some(format!("lacks {} of them", files.missing)),
            Some(files) if files.seen < self.files_version => Some("lacks the latest changes".to_owned()),
            Some(files) => files.error.as_ref().map(|error| format!("reports: {error}")),
        }
    }
}

fn names(nodes: &[&NodeRecord]) -> String {
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::ClusterState;
    use serde_json::{Value, json};

    use super::*;
    use crate::evidence::presence::tests::node;

    /// Describes the removal of node3 beside the primary node1. The `changed` nodes report `value` at `pointer`.
    fn facts(changed: &[u64], pointer: &str, value: &Value) -> RemovalFacts {
        let report = |id: u64| {
            let mut parts = json!({
                "files": {"details": {"seen": 7, "missing": 0, "edits": 0, "error": null}},
                "metrics": {"details": {"is_copying_history": false}},
                "postgres": {"details": {"serving": 1, "streaming": id != 1, "checksums": {"damaged": false}}},
            });
            if changed.contains(&id) {
                *parts.pointer_mut(pointer).unwrap() = value.clone();
            }
            (NodeId(id), MemberReport::decode(&json!({"parts": parts})))
        };
        let mut state = ClusterState::default();
        state.database_restored(NodeId(1), "7".into(), 1);
        let mut replication = state.database().replication_config.clone().unwrap();
        replication.quorum_members = (1..=3).map(NodeId).collect();
        RemovalFacts {
            leaving: NodeId(3),
            nodes: (1..=3).map(node).collect(),
            data_nodes: DataNodes {
                holders: (1..=3).map(NodeId).collect(),
                ..DataNodes::default()
            },
            voters: Some((1..=3).map(NodeId).collect()),
            replication: Some(replication),
            files_version: 7,
            file_checks: (1..=2).map(|id| (NodeId(id), FileCheck::Passed)).collect(),
            reports: (1..=3).map(report).collect(),
        }
    }

    #[test]
    fn listed_files_count_only_after_a_node_has_checked_them() {
        let mut facts = facts(&[], "", &Value::Null);
        facts.file_checks.clear();
        for (check, reason) in [
            (None, "has not checked"),
            (Some(FileCheck::Failed("timeout".into())), "timeout"),
            (Some(FileCheck::Lacks("terraform.tfstate".into())), "terraform.tfstate"),
        ] {
            facts.file_checks.extend(check.map(|check| (NodeId(1), check)));
            let objection = facts.decide(DataLoss::Refuse).unwrap_err().to_string();
            assert!(objection.contains(reason), "{objection}");
        }
        facts.file_checks.insert(NodeId(1), FileCheck::Passed);
        assert!(facts.decide(DataLoss::Refuse).is_ok());
    }

    #[test]
    fn a_needed_copy_is_removed_only_if_the_operator_accepts_the_loss() {
        let cases: [(&[u64], &str, Value, &str); 9] = [
            (
                &[1, 2],
                "/metrics/details/is_copying_history",
                json!(true),
                "still copying",
            ),
            (&[1, 2], "/files/details/missing", json!(4), "node2 lacks 4"),
            (&[1, 2], "/files/details/seen", json!(6), "the latest changes"),
            (&[1, 2], "/files/details/error", json!("not mounted"), "not mounted"),
            (&[1, 2], "/files", Value::Null, "has not reported"),
            (&[3], "/files/details/edits", json!(1), "not replicated yet"),
            (&[1], "/postgres/details/serving", Value::Null, "no primary"),
            (&[2], "/postgres/details/streaming", json!(false), "too few"),
            (
                &[1, 2],
                "/postgres/details/checksums/damaged",
                json!(true),
                "an intact database",
            ),
        ];
        for (changed, pointer, value, reason) in cases {
            let needed = facts(changed, pointer, &value);
            let objection = needed.decide(DataLoss::Refuse).unwrap_err().to_string();
            assert!(objection.contains(reason), "{objection}");
            let evidence = needed.decide(DataLoss::Accept).unwrap();
            assert!(evidence.contains("accepted") && evidence.contains(reason), "{evidence}");
            let spare = facts(&changed[1..], pointer, &value);
            assert!(spare.decide(DataLoss::Refuse).is_ok(), "{pointer}");
        }
    }

    #[test]
    fn a_silent_node_is_needed_while_all_others_are_copying_metrics() {
        let decide = |copying: &[u64], data_loss| {
            let mut facts = facts(copying, "/metrics/details/is_copying_history", &json!(true));
            facts.reports.remove(&NodeId(3));
            facts.decide(data_loss)
        };
        assert!(matches!(
            decide(&[1, 2], DataLoss::Refuse),
            Err(Objection::NeededCopy(_))
        ));
        assert!(decide(&[1, 2], DataLoss::Accept).is_ok());
        assert!(decide(&[2], DataLoss::Refuse).is_ok());
    }

    #[test]
    fn one_of_two_nodes_is_removed_only_while_it_runs() {
        let mut facts = facts(&[], "", &Value::Null);
        let pair = [NodeId(1), NodeId(3)];
        facts.data_nodes.holders = pair.into();
        facts.replication.as_mut().unwrap().quorum_members = pair.into();
        facts.data_nodes.joining.insert(NodeId(2));
        facts.reports.remove(&NodeId(2));
        assert!(facts.steps_aside() && facts.decide(DataLoss::Refuse).is_ok());
        facts.data_nodes.leaving = Some(NodeId(1));
        assert_eq!(facts.decide(DataLoss::Refuse), Err(Objection::MembershipChange));
        facts.data_nodes.leaving = None;
        facts.reports.remove(&NodeId(3));
        assert_eq!(facts.decide(DataLoss::Accept), Err(Objection::NoMajority));
    }

    #[test]
    fn a_removal_waits_for_a_membership_change() {
        let mut facts = facts(&[], "", &Value::Null);
        facts.voters = None;
        assert_eq!(facts.decide(DataLoss::Accept), Err(Objection::MembershipChange));
    }

    #[test]
    fn a_node_that_is_listed_as_alive_counts_only_if_it_responds() {
        let mut facts = facts(&[], "", &Value::Null);
        facts.reports.remove(&NodeId(3));
        assert!(facts.decide(DataLoss::Refuse).is_ok());
        facts.reports.remove(&NodeId(2));
        assert_eq!(facts.decide(DataLoss::Accept), Err(Objection::NoMajority));
    }
}
