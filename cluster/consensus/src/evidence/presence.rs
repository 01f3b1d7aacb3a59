//! Decides from the members' responses whether a command may change the membership without a quorum.
//!
//! Silence never justifies such a command: the operator's statement does. A response can disprove that statement.

use conclave_cluster_state::{NodeId, NodeRecord};

use crate::ConsensusError;

/// The result of contacting a member's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Presence {
    Silent,
    /// A node of this cluster responds, but the two sides have not authenticated each other as members.
    Unauthenticated,
    WithoutQuorum,
    /// The member responds, and a quorum has confirmed these nodes.
    InQuorum(Vec<NodeRecord>),
}

/// The responses of all members that a stopped node or a backup knows.
#[derive(Debug, Clone)]
pub struct MemberResponses(pub(crate) Vec<(NodeRecord, Presence)>);

fn refuse(reason: String) -> Result<(), ConsensusError> {
    Err(ConsensusError::Setup(format!("{reason}. Nothing was changed")))
}

impl MemberResponses {
    /// Lists the members whose presence matches, with their addresses.
    fn list(&self, matches: impl Fn(&Presence) -> bool) -> Option<String> {
        let members = self.0.iter().filter(|(_, presence)| matches(presence));
        let names: Vec<String> = members
            .map(|(node, _)| format!("{} at {}", node.name, node.address))
            .collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Returns the names and addresses of the members that responded, if any did.
    pub fn running(&self) -> Option<String> {
        self.list(|presence| *presence != Presence::Silent)
    }

    /// Describes the responses for the history.
    pub fn describe(&self) -> String {
        let silent = self.list(|presence| *presence == Presence::Silent);
        let silent = silent.map(|names| format!("{names} did not respond"));
        let running = self.running().map(|names| format!("{names} responded"));
        let clauses: Vec<String> = silent.into_iter().chain(running).collect();
        clauses.join(", and ")
    }

    /// Checks that no member is running, as a restore requires.
    ///
    /// # Errors
    /// Fails if a member responded. The message ends with `remedy`.
    pub fn check_all_stopped(&self, remedy: &str) -> Result<(), ConsensusError> {
        match self.running() {
            Some(names) => refuse(format!("the cluster is still running: {names} responded. {remedy}")),
            None => Ok(()),
        }
    }

    /// Checks that the responses agree with the operator's statement that the majority is lost.
    pub(crate) fn check_majority_lost(&self) -> Result<(), ConsensusError> {
        let Some(running) = self.running() else { return Ok(()) };
        if let Some(names) = self.list(|presence| matches!(presence, Presence::InQuorum(_))) {
            return refuse(format!(
                "the majority is not lost: {names} responded with a quorum, so a recovery would create a second \
                 cluster. Start this node's manager instead"
            ));
        }
        if let Some(names) = self.list(|presence| *presence == Presence::Unauthenticated) {
            return refuse(format!(
                "the cluster may have continued without this node: {names} responded, but did not accept this node as \
                 a member. Run `conclave status` there. To recover from this node anyway, stop the other nodes first"
            ));
        }
        let others = self.0.iter().filter(|(_, presence)| *presence != Presence::Silent);
        let survivors = others.count() + 1;
        // Half of an even number of members can be a majority, because one of the members does not vote.
        if survivors * 2 >= self.0.len() {
            return refuse(format!(
                "the majority may not be lost: {running} responded. Start this node's manager, so that the nodes can \
                 form a quorum. If they cannot, stop the other nodes and repeat this command"
            ));
        }
        Ok(())
    }

    /// Checks that a node is not running anywhere but at the address that it is about to get.
    pub(crate) fn check_move(&self, id: NodeId, new_address: &str) -> Result<(), ConsensusError> {
        let Some((known, presence)) = self.0.iter().find(|(node, _)| node.id == id) else {
            return refuse(format!("node {id} is not a member"));
        };
        let confirmed_nodes = self.0.iter().find_map(|(_, presence)| match presence {
            Presence::InQuorum(nodes) => Some(nodes),
            _ => None,
        });
        let name = &known.name;
        let responds = matches!(presence, Presence::WithoutQuorum | Presence::InQuorum(_));
        let running_at = match confirmed_nodes.map(|nodes| nodes.iter().find(|node| node.id == id)) {
            Some(None) => return refuse(format!("{name} has been removed from the cluster")),
            Some(Some(current)) if current.address == new_address => return Ok(()),
            Some(Some(current)) if current.alive => &current.address,
            _ if responds => &known.address,
            _ => return Ok(()),
        };
        refuse(format!(
            "{name} is still running at {running_at}: stop it before you change its address. To add a cloned machine \
             as another node, wipe its data_dir and join it under a new name"
        ))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use conclave_cluster_state::NodePorts;

    use super::Presence::{InQuorum, Silent, Unauthenticated, WithoutQuorum};
    use super::*;

    pub(crate) fn node(id: u64) -> NodeRecord {
        NodeRecord {
            id: NodeId(id),
            name: format!("node{id}"),
            address: format!("host{id}"),
            ports: NodePorts::default(),
            joined_at: jiff::Timestamp::UNIX_EPOCH,
            alive: true,
            down_since: None,
        }
    }

    /// The first member is the stopped node.
    fn responses(presences: &[Presence]) -> MemberResponses {
        MemberResponses((1..).map(node).zip(presences.iter().cloned()).collect())
    }

    #[test]
    fn recovery_is_refused_while_a_majority_may_exist() {
        let cases: [(&[Presence], bool); 9] = [
            (&[Silent], true),
            (&[Silent, Silent], true),
            (&[Silent, Silent, Silent], true),
            (&[Silent, WithoutQuorum, Silent], false),
            (&[Silent, WithoutQuorum, Silent, Silent], false),
            (&[Silent, WithoutQuorum, Silent, Silent, Silent], true),
            (&[Silent, WithoutQuorum, WithoutQuorum, Silent, Silent], false),
            (&[Silent, InQuorum(Vec::new()), Silent, Silent, Silent], false),
            (&[Silent, Unauthenticated, Silent, Silent, Silent], false),
        ];
        for (presences, is_allowed) in cases {
            let result = responses(presences).check_majority_lost();
            assert_eq!(result.is_ok(), is_allowed, "{presences:?}: {result:?}");
        }
    }

    #[test]
    fn a_node_moves_only_if_nothing_shows_it_running_elsewhere() {
        let seen = |address: &str, alive| {
            InQuorum(vec![NodeRecord {
                address: address.into(),
                alive,
                ..node(1)
            }])
        };
        let cases = [
            ([Silent, Silent], true),
            ([Silent, seen("host1", false)], true),
            ([Silent, seen("new", true)], true),
            // Another node has taken over the old address.
            ([Unauthenticated, Silent], true),
            ([WithoutQuorum, Silent], false),
            ([WithoutQuorum, seen("host1", false)], false),
            ([Silent, seen("host1", true)], false),
            ([Silent, seen("elsewhere", true)], false),
            ([Silent, InQuorum(vec![node(2)])], false),
        ];
        for (presences, is_allowed) in cases {
            let result = responses(&presences).check_move(NodeId(1), "new");
            assert_eq!(result.is_ok(), is_allowed, "{presences:?}: {result:?}");
        }
    }
}
