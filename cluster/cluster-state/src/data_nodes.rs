//! Decides which nodes hold the data (docs/operations/nodes.md#which-nodes-count).
//!
//! A node counts from the moment at which it has copied the files and the database, until it is removed or replaced.
//! Only these nodes count for a commit, a file, a promotion and readiness. [`Members`] says which nodes should count.
//! The database coordinator changes its quorum members to match, and [`DataNodes`] follows those, so that no part of
//! the cluster counts a node before the database does.

use std::collections::{BTreeMap, BTreeSet};

use conclave_types::CLUSTER_VERSION;
use serde::{Deserialize, Serialize};

use crate::database::ReplicationConfig;
use crate::settings::{COPYING_FILES, LEAVING_NODE, REPLACED_NODE};
use crate::{ClusterState, NodeId, Quorum};

/// The first cluster version in which a new node counts only after it has copied the data.
pub(crate) const DATA_NODES_SINCE: u32 = 6;

const _: () = assert!(
    CLUSTER_VERSION == 7,
    "only version 0.6 needs `DataNodes::predates_version_6`: compare the cluster version instead"
);

/// The registered nodes, and the changes among them that are in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    pub all: BTreeSet<NodeId>,
    /// The new nodes that have not copied the files yet.
    pub copying_files: BTreeSet<NodeId>,
    /// Each new node that replaces another one, with that node.
    pub replacements: BTreeMap<NodeId, NodeId>,
    /// The node that must stop counting before it is removed.
    pub leaving: Option<NodeId>,
}

impl Members {
    /// Returns the nodes that are being replaced or removed.
    pub fn departing(&self) -> BTreeSet<NodeId> {
        self.replacements.values().chain(&self.leaving).copied().collect()
    }

    /// Returns the nodes that should count. A replacement takes the place of its predecessor in one step.
    pub fn wanted(&self, has_database: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        let with_files = self.all.difference(&self.copying_files).copied();
        let complete: BTreeSet<NodeId> = with_files.filter(|id| has_database(*id)).collect();
        let replaced = complete.iter().filter_map(|id| self.replacements.get(id));
        let departing: BTreeSet<NodeId> = replaced.chain(&self.leaving).copied().collect();
        let staying = &complete - &departing;
        if staying.is_empty() { complete } else { staying }
    }

    /// Returns the nodes that count now. `database` is absent if the nodes store no database.
    pub fn data_nodes(&self, database: Option<&ReplicationConfig>) -> DataNodes {
        let holders = match database {
            Some(config) => &config.quorum_members & &self.all,
            None => self.wanted(|_| true),
        };
        DataNodes {
            joining: &(&self.all - &holders) - &self.departing(),
            holders,
            replacements: self.replacements.clone(),
            leaving: self.leaving,
            predates_version_6: false,
        }
    }
}

/// The nodes that hold the data, and those that are about to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataNodes {
    /// The nodes that count.
    pub holders: BTreeSet<NodeId>,
    /// The nodes that are still copying the data.
    pub joining: BTreeSet<NodeId>,
    /// Each new node that replaces another one, with that node, until it has been removed.
    pub replacements: BTreeMap<NodeId, NodeId>,
    /// The node whose removal has begun.
    pub leaving: Option<NodeId>,
    /// Whether the cluster version is below 6. Version 0.6 requires this field, and shows only through it that its own
    /// upgrade has been finalized.
    #[serde(rename = "has_odd_voters")]
    pub predates_version_6: bool,
}

impl DataNodes {
    pub fn quorum(&self) -> Quorum {
        Quorum::of(self.holders.len())
    }

    /// Returns the nodes that should vote in Raft, given the members that vote now and those that are ready to.
    ///
    /// The holders vote. A joining node votes too if that leaves the majority unchanged, so that it can help to elect
    /// the primary from which it copies. No voter is demoted until all holders can vote.
    pub fn voters(&self, current: &BTreeSet<NodeId>, is_ready: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        let can_vote = |id: &NodeId| current.contains(id) || is_ready(*id);
        let mut voters: BTreeSet<NodeId> = self.holders.iter().copied().filter(can_vote).collect();
        if voters != self.holders {
            return &voters | current;
        }
        if self.quorum().has_free_seat() {
            let candidates = self.joining.iter().copied().filter(can_vote);
            voters.extend(candidates.min_by_key(|id| (!is_ready(*id), !current.contains(id))));
        }
        voters
    }

    /// Returns the node that is taking the place of `old`, or has taken it.
    pub fn replacement_of(&self, old: NodeId) -> Option<NodeId> {
        let found = self.replacements.iter().find(|(_, replaced)| **replaced == old);
        found.map(|(new, _)| *new)
    }

    /// Returns whether another node has taken the place of `node`, which only waits for its removal.
    pub fn is_replaced(&self, node: NodeId) -> bool {
        let has_successor = self.replacement_of(node).is_some_and(|new| self.holders.contains(&new));
        has_successor && !self.holders.contains(&node)
    }

    /// Describes what a removal does to the redundancy, unless the cluster tolerates as many failures afterwards.
    pub fn removal_warning(&self, node: NodeId) -> Option<String> {
        let remaining = self.holders.len().checked_sub(1)?;
        let tolerated = |size| Quorum::of(size).spare(size);
        match remaining {
            // The node that it was to replace counts again.
            _ if self.replacements.contains_key(&node) => None,
            _ if !self.holders.contains(&node) => None,
            0 => None,
            1 => Some("one node remains, so every write and file will have a single copy".to_owned()),
            2 => Some("two nodes remain, so writes will stop if one of them fails".to_owned()),
            _ if tolerated(remaining) == tolerated(remaining + 1) => None,
            _ => Some(format!(
                "{remaining} nodes remain, of which only {} can fail without stopping writes",
                tolerated(remaining)
            )),
        }
    }
}

impl ClusterState {
    pub fn members(&self) -> Members {
        let all: BTreeSet<NodeId> = self.nodes().keys().copied().collect();
        let is_copying = |id: &NodeId| self.setting_or_default(&COPYING_FILES.of(id));
        // No node has the ID zero, which an absent setting gives.
        let if_member = |id: NodeId| all.contains(&id).then_some(id);
        let replacement = |new: &NodeId| Some((*new, if_member(self.setting_or_default(&REPLACED_NODE.of(new)))?));
        Members {
            copying_files: all.iter().copied().filter(is_copying).collect(),
            replacements: all.iter().filter_map(replacement).collect(),
            leaving: if_member(self.setting_or_default(&LEAVING_NODE)),
            all,
        }
    }

    /// Returns the nodes that count for commits, files, promotions and readiness.
    pub fn data_nodes(&self) -> DataNodes {
        DataNodes {
            predates_version_6: self.cluster_version() < DATA_NODES_SINCE,
            ..self.members().data_nodes(self.database().replication_config.as_ref())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set<const N: usize>(ids: [u64; N]) -> BTreeSet<NodeId> {
        ids.map(NodeId).into()
    }

    fn replacing_the_third_node() -> Members {
        Members {
            all: set([1, 2, 3, 4]),
            replacements: [(NodeId(4), NodeId(3))].into(),
            ..Members::default()
        }
    }

    #[test]
    fn a_replacement_counts_instead_of_its_predecessor_once_it_has_all_data() {
        let mut members = replacing_the_third_node();
        assert_eq!(members.wanted(|_| true), set([1, 2, 4]));
        assert!(members.data_nodes(None).is_replaced(NodeId(3)));
        assert_eq!(members.wanted(|id| id != NodeId(4)), set([1, 2, 3]));
        members.copying_files = set([4]);
        let data_nodes = members.data_nodes(None);
        assert!(!data_nodes.is_replaced(NodeId(3)));
        assert_eq!((data_nodes.holders, data_nodes.joining), (set([1, 2, 3]), set([4])));
    }

    #[test]
    fn no_node_counts_before_the_database_counts_it() {
        let mut state = ClusterState::default();
        state.database_restored(NodeId(1), "7".into(), 1);
        let mut config = state.database().replication_config.clone().unwrap();
        config.quorum_members = set([1, 2, 3, 9]);
        let data_nodes = replacing_the_third_node().data_nodes(Some(&config));
        assert_eq!((data_nodes.holders, data_nodes.joining), (set([1, 2, 3]), set([4])));
    }

    #[test]
    fn a_joining_node_votes_only_where_its_failure_does_no_harm() {
        for size in 1..=5 {
            let holders: BTreeSet<NodeId> = (1..=size).map(NodeId).collect();
            let data_nodes = DataNodes {
                holders: holders.clone(),
                joining: set([8, 9]),
                ..DataNodes::default()
            };
            let helpers = if size % 2 == 0 { set([9]) } else { set([]) };
            assert_eq!(data_nodes.voters(&holders, |id| id != NodeId(8)), &holders | &helpers);
            assert_eq!(data_nodes.voters(&holders, |_| false), holders);
        }
    }

    #[test]
    fn a_replaced_node_votes_until_its_replacement_can() {
        let data_nodes = replacing_the_third_node().data_nodes(None);
        assert_eq!(data_nodes.voters(&set([1, 2, 3]), |_| false), set([1, 2, 3]));
        assert_eq!(data_nodes.voters(&set([1, 2, 3]), |_| true), set([1, 2, 4]));
    }

    #[test]
    fn the_last_node_with_the_data_keeps_counting() {
        let members = Members {
            all: set([1, 2]),
            copying_files: set([2]),
            leaving: Some(NodeId(1)),
            ..Members::default()
        };
        assert_eq!(members.wanted(|_| true), set([1]));
    }

    #[test]
    fn a_removal_warns_exactly_if_it_lowers_the_redundancy() {
        let warns = |size: u64, node: u64| {
            let data_nodes = DataNodes {
                holders: (1..=size).map(NodeId).collect(),
                ..DataNodes::default()
            };
            data_nodes.removal_warning(NodeId(node)).is_some()
        };
        assert_eq!([2, 3, 4, 5].map(|size| warns(size, 1)), [true, true, false, true]);
        assert!(!warns(3, 4));
    }
}
