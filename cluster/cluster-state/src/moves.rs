//! Changes of node addresses. A move is stored as a setting, because a node of an earlier release must be able to
//! decode every command.

use serde::{Deserialize, Serialize};

use crate::settings::NODE_MOVE;
use crate::{ClusterState, Command, NodeId};

/// A node's new address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMove {
    pub node: NodeId,
    pub address: String,
    /// A move is ignored unless its revision is higher than that of the node's last move.
    pub revision: u64,
}

impl NodeMove {
    /// Returns the command that moves the node.
    pub fn command(&self) -> Command {
        NODE_MOVE.of(self.node).put(self)
    }

    pub(crate) fn setting(&self) -> (String, serde_json::Value) {
        NODE_MOVE.of(self.node).entry(self)
    }

    pub(crate) fn from_setting(key: &str, value: &serde_json::Value) -> Option<Self> {
        key.starts_with(NODE_MOVE.prefix())
            .then(|| Self::deserialize(value).ok())?
    }
}

impl ClusterState {
    /// Returns a node's last move, if it has moved since it joined.
    pub fn last_move(&self, node: NodeId) -> Option<NodeMove> {
        // The state machine must go on without an undecodable move, which the status reports.
        self.setting(&NODE_MOVE.of(node)).ok().flatten()
    }

    /// Returns whether a move would change this state.
    pub fn is_new_move(&self, next: &NodeMove) -> bool {
        self.nodes().contains_key(&next.node)
            && self
                .last_move(next.node)
                .is_none_or(|last| last.revision < next.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodePorts, Proposal, RequestId};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test has no history")]
    fn only_a_later_revision_moves_a_node() {
        let mut state = ClusterState::default();
        let at = jiff::Timestamp::UNIX_EPOCH;
        let node = state.restore_on_new_node(1, "node1".into(), "first".into(), NodePorts::default(), at);
        let steps = [
            (2, "second", 2, "second"),
            (3, "stale", 1, "second"),
            (4, "same", 2, "second"),
            (5, "first", 3, "first"),
        ];
        for (index, address, revision, expected) in steps {
            let command = NodeMove {
                node,
                address: address.into(),
                revision,
            }
            .command();
            state.apply(
                index,
                Proposal::new(RequestId(uuid::Uuid::from_u128(index.into())), at, command),
            );
            assert_eq!(state.nodes()[&node].address, expected);
        }
    }
}
