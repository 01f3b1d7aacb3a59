//! The cluster version, which says what the nodes may write (docs/operations/upgrades.md).
//!
//! It follows the oldest node. Until it rises, a newer node writes only what that one can read, so it can go back.

use conclave_types::{Feature, PREVIOUS_CLUSTER_VERSION};
use serde_json::Value;

use crate::settings::{CLUSTER_VERSION, NODE_VERSION, UPGRADE_HELD};
use crate::{ClusterState, NodeId};

/// The version of a cluster that releases 1 to 3 have created. They store none.
pub const UNVERSIONED: u32 = 3;

impl ClusterState {
    pub fn cluster_version(&self) -> u32 {
        self.setting_or_default(&CLUSTER_VERSION).max(UNVERSIONED)
    }

    /// Returns whether this build has started on the data of a release before the previous one, and the upgrade is not
    /// finalized yet. No other release may run in such a cluster.
    pub fn skips_a_release(&self) -> bool {
        self.facts().is_some() && self.cluster_version() < PREVIOUS_CLUSTER_VERSION
    }

    /// Returns whether the upgrade that introduced a feature has been finalized.
    pub fn supports(&self, feature: Feature) -> bool {
        feature.is_enabled_in(self.cluster_version())
    }

    /// Returns the newest cluster version that a node supports. A node reports it only if it is another one than this
    /// function returns.
    pub fn node_version(&self, node: NodeId) -> u32 {
        let reported = self.setting_or_default(&NODE_VERSION.of(node));
        reported.max(self.cluster_version())
    }

    /// Returns whether an operator keeps the next upgrade from being finalized.
    pub fn is_upgrade_held(&self) -> bool {
        self.setting_or_default(&UPGRADE_HELD)
    }

    /// Returns whether an upgrade has begun that the nodes can still undo.
    pub fn can_roll_back(&self) -> bool {
        let version = self.cluster_version();
        !self.skips_a_release() && self.nodes().keys().any(|node| self.node_version(*node) > version)
    }

    /// Returns the version to which the cluster may be finalized now. An operator may be installing the previous
    /// release on a node that is down, so all nodes must be alive.
    pub fn version_to_finalize(&self) -> Option<u32> {
        let oldest = self.nodes().keys().map(|node| self.node_version(*node)).min()?;
        let are_all_alive = self.nodes().values().all(|node| node.alive);
        (oldest > self.cluster_version() && are_all_alive && !self.is_upgrade_held()).then_some(oldest)
    }

    /// Returns whether a write would change the cluster version without being allowed to. A hold or a rollback may have
    /// been committed after the leader proposed it.
    pub(crate) fn is_premature_finalization(&self, key: &str, value: &Value) -> bool {
        key == CLUSTER_VERSION.key() && self.version_to_finalize().is_none_or(|version| *value != version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, NodePorts, Proposal, RequestId};

    struct Cluster(ClusterState, u64);

    impl Cluster {
        /// Returns a cluster with the nodes 1 and 2.
        fn new(version: Option<u32>) -> Self {
            let mut cluster = Self(ClusterState::default(), 0);
            cluster.apply(Command::Bootstrap {
                cluster_id: "c".into(),
                ca_certificate: String::new(),
                sealed_ca_key: Vec::new(),
                node_name: "node1".into(),
                address: "192.0.2.1".into(),
                ports: NodePorts::default(),
                settings: version.iter().map(|version| CLUSTER_VERSION.entry(version)).collect(),
            });
            let at = jiff::Timestamp::UNIX_EPOCH;
            cluster
                .0
                .add_node(2, "node2".into(), "192.0.2.2".into(), NodePorts::default(), at);
            cluster
        }

        fn apply(&mut self, command: Command) {
            self.1 += 10;
            let request = RequestId(uuid::Uuid::from_u128(self.1.into()));
            self.0
                .apply(self.1, Proposal::new(request, jiff::Timestamp::UNIX_EPOCH, command));
        }

        fn report(&mut self, node: u64, version: u32) {
            self.apply(NODE_VERSION.of(node).put(&version));
        }

        fn finalize(&mut self, version: u32) -> u32 {
            self.apply(CLUSTER_VERSION.put(&version));
            self.0.cluster_version()
        }
    }

    #[test]
    fn a_finalization_has_no_effect_after_anything_that_forbids_it() {
        let node = NodeId(2);
        let [old, new] = [PREVIOUS_CLUSTER_VERSION, PREVIOUS_CLUSTER_VERSION + 1];
        let obstacles = [
            (UPGRADE_HELD.put(&true), UPGRADE_HELD.clear()),
            (NODE_VERSION.of(node).put(&old), NODE_VERSION.of(node).put(&new)),
            (
                Command::DeclareNode { node, alive: false },
                Command::DeclareNode { node, alive: true },
            ),
        ];
        for (obstacle, remedy) in obstacles {
            let mut cluster = Cluster::new(Some(old));
            assert!(!cluster.0.can_roll_back());
            cluster.report(1, new);
            assert_eq!(cluster.finalize(new), old, "one node is not upgraded");
            cluster.report(2, new);
            cluster.apply(obstacle);
            assert_eq!(cluster.finalize(new), old);
            assert!(cluster.0.can_roll_back());
            cluster.apply(remedy);
            assert_eq!(cluster.finalize(new + 1), old);
            assert_eq!(cluster.finalize(new), new);
            assert_eq!(cluster.finalize(old), new, "the version never falls");
            assert!(!cluster.0.can_roll_back());
        }
    }

    #[test]
    fn an_upgrade_that_skips_a_release_has_no_rollback() {
        let new = PREVIOUS_CLUSTER_VERSION + 1;
        for old in [None, Some(PREVIOUS_CLUSTER_VERSION - 1)] {
            let mut cluster = Cluster::new(old);
            cluster.report(1, new);
            assert!(cluster.0.skips_a_release() && !cluster.0.can_roll_back());
            assert_eq!(cluster.0.version_to_finalize(), None);
            cluster.report(2, new);
            assert_eq!(cluster.finalize(new), new);
            assert!(!cluster.0.skips_a_release());
        }
    }

    #[test]
    fn a_node_without_state_skips_no_release() {
        assert!(!ClusterState::default().skips_a_release());
    }
}
