//! Decides which node a machine with a reusable join token replaces (docs/operations/automation.md#replacing-machines).
//!
//! No person checks such a join, so it never replaces a node that is running, and waits whenever it is in doubt.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};

use crate::settings::NODE_DRAINED;
use crate::{ClusterState, NodeId, NodeRecord};

/// A machine that requests to join with a reusable token.
#[derive(Debug, Clone)]
pub struct JoiningMachine<'a> {
    pub name: &'a str,
    pub address: &'a str,
    pub peer_port: u16,
    /// The node that the operator has named with `--replace`.
    pub replaces: Option<NodeId>,
    /// The size beyond which the cluster must not grow.
    pub planned_nodes: Option<usize>,
    /// How long a node at another address must have been down, because it may only be rebooting.
    pub replace_after: SignedDuration,
    /// The members that have just responded to the machine or to another member. The leader also declares a node down
    /// that runs behind a partition.
    pub responding: BTreeSet<NodeId>,
}

/// The reason why a machine cannot join yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinDelay {
    #[error(
        "{0} is running, and a reusable token replaces only a node that is down: stop it, or give this machine its \
         own name and address, or use a one-time token with --replace"
    )]
    Running(String),
    #[error("{name} may only be rebooting, so this machine replaces it if it is still down at {until:.0}")]
    RecentlyDown { name: String, until: Timestamp },
    #[error("{0} is drained for maintenance: undrain or remove it to let this machine take its place")]
    Drained(String),
    #[error("the cluster already has {0} nodes, and none of them is down")]
    Complete(usize),
}

impl JoiningMachine<'_> {
    fn is_running(&self, node: &NodeRecord) -> bool {
        node.alive || self.responding.contains(&node.id)
    }

    /// Returns the node that must be removed first, if any.
    ///
    /// # Errors
    /// Fails if the machine must wait.
    pub fn predecessor<'a>(
        &self,
        state: &'a ClusterState,
        now: Timestamp,
    ) -> Result<Option<&'a NodeRecord>, JoinDelay> {
        let nodes: Vec<&NodeRecord> = state.nodes().values().collect();
        let has_address = |node: &&NodeRecord| node.address == self.address && node.ports.peer == self.peer_port;
        let named = self.replaces.and_then(|id| state.nodes().get(&id));
        if let Some(old) = named.or_else(|| nodes.iter().copied().find(has_address)) {
            self.check_down(old)?;
            if !has_address(&old) {
                self.check_silence(old, now)?;
            }
            return Ok(Some(old));
        }
        if let Some(old) = nodes.iter().copied().find(|node| node.name == self.name) {
            return self.check_lost(state, old, now).map(Some);
        }
        let departing = state.members().departing();
        let mut staying = nodes;
        staying.retain(|node| !departing.contains(&node.id));
        let size = staying.len();
        if self.planned_nodes.is_none_or(|planned| size < planned) {
            return Ok(None);
        }
        let down = staying.into_iter().filter(|node| !self.is_running(node));
        match down.min_by_key(|node| (is_drained(state, node), node.down_since)) {
            Some(old) => self.check_lost(state, old, now).map(Some),
            None => Err(JoinDelay::Complete(size)),
        }
    }

    /// Checks a node whose machine may still exist at its own address.
    fn check_lost<'a>(
        &self,
        state: &ClusterState,
        old: &'a NodeRecord,
        now: Timestamp,
    ) -> Result<&'a NodeRecord, JoinDelay> {
        self.check_down(old)?;
        if is_drained(state, old) {
            return Err(JoinDelay::Drained(old.name.clone()));
        }
        self.check_silence(old, now)?;
        Ok(old)
    }

    fn check_down(&self, old: &NodeRecord) -> Result<(), JoinDelay> {
        if self.is_running(old) {
            return Err(JoinDelay::Running(old.name.clone()));
        }
        Ok(())
    }

    fn check_silence(&self, old: &NodeRecord, now: Timestamp) -> Result<(), JoinDelay> {
        let down_since = old.down_since.unwrap_or(now);
        let until = down_since.checked_add(self.replace_after).unwrap_or(Timestamp::MAX);
        if now < until {
            let name = old.name.clone();
            return Err(JoinDelay::RecentlyDown { name, until });
        }
        Ok(())
    }
}

fn is_drained(state: &ClusterState, node: &NodeRecord) -> bool {
    state.setting_or_default(&NODE_DRAINED.of(node.id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, NodePorts, Proposal, RequestId};

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn apply(state: &mut ClusterState, seconds: i64, command: Command) {
        let request = RequestId(uuid::Uuid::from_u128(seconds.unsigned_abs().into()));
        state.apply(seconds.unsigned_abs(), Proposal::new(request, at(seconds), command));
    }

    /// Returns five nodes, of which node3 has been down since second 10, and node2 since second 20.
    fn cluster() -> ClusterState {
        let mut state = ClusterState::default();
        for number in 1..=5 {
            let address = format!("host{number}");
            state.add_node(number, format!("node{number}"), address, NodePorts::default(), at(0));
        }
        for (id, seconds) in [(3, 10), (2, 20)] {
            let node = NodeId(id);
            apply(&mut state, seconds, Command::DeclareNode { node, alive: false });
        }
        state
    }

    fn machine<'a>(name: &'a str, address: &'a str, planned_nodes: Option<usize>) -> JoiningMachine<'a> {
        JoiningMachine {
            name,
            address,
            peer_port: NodePorts::default().peer,
            replaces: None,
            planned_nodes,
            replace_after: SignedDuration::from_secs(300),
            responding: BTreeSet::new(),
        }
    }

    fn decide(state: &ClusterState, machine: &JoiningMachine, seconds: i64) -> String {
        match machine.predecessor(state, at(seconds)) {
            Ok(Some(old)) => format!("replaces {}", old.name),
            Ok(None) => "joins".to_owned(),
            Err(delay) => delay.to_string(),
        }
    }

    #[test]
    fn predecessor_is_found_by_address_name_or_planned_size() {
        let state = cluster();
        for (name, address, planned_nodes, seconds, expected) in [
            ("node2", "host2", None, 21, "replaces node2"),
            ("new", "host2", Some(9), 21, "replaces node2"),
            ("node2", "new", None, 319, "node2 may only be rebooting"),
            ("node2", "new", None, 320, "replaces node2"),
            ("new", "new", Some(5), 309, "node3 may only be rebooting"),
            ("new", "new", Some(5), 310, "replaces node3"),
            ("new", "new", Some(6), 999, "joins"),
            ("new", "new", None, 999, "joins"),
            ("node1", "new", Some(5), 999, "node1 is running"),
            ("new", "host1", Some(5), 999, "node1 is running"),
        ] {
            let decision = decide(&state, &machine(name, address, planned_nodes), seconds);
            assert!(decision.starts_with(expected), "{name} at {address}: {decision}");
        }
    }

    #[test]
    fn predecessor_is_never_a_node_that_responds() {
        let state = cluster();
        for (name, address, replaces, expected) in [
            ("node2", "new", None, "node2 is running"),
            ("new", "host2", None, "node2 is running"),
            ("new", "new", Some(NodeId(2)), "node2 is running"),
            ("new", "new", Some(NodeId(1)), "node1 is running"),
            ("new", "new", None, "the cluster already has 5 nodes"),
        ] {
            let machine = JoiningMachine {
                replaces,
                responding: [NodeId(2), NodeId(3)].into(),
                ..machine(name, address, Some(5))
            };
            let decision = decide(&state, &machine, 999);
            assert!(decision.starts_with(expected), "{name} at {address}: {decision}");
        }
    }

    #[test]
    fn named_predecessor_at_another_address_must_have_been_silent_long_enough() {
        let machine = JoiningMachine {
            replaces: Some(NodeId(2)),
            ..machine("new", "new", None)
        };
        assert!(decide(&cluster(), &machine, 319).starts_with("node2 may only be rebooting"));
        assert_eq!(decide(&cluster(), &machine, 320), "replaces node2");
    }

    #[test]
    fn drained_predecessor_is_replaced_only_at_its_own_address() {
        let mut state = cluster();
        apply(&mut state, 30, NODE_DRAINED.of(3).put(&true));
        assert_eq!(decide(&state, &machine("new", "new", Some(5)), 999), "replaces node2");
        assert!(decide(&state, &machine("node3", "new", None), 999).starts_with("node3 is drained"));
        assert_eq!(decide(&state, &machine("node3", "host3", None), 999), "replaces node3");
    }
}
