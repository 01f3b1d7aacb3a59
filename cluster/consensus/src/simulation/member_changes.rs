//! Simulations of failures during and after a change of the members.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_cluster_state::settings::COPYING_FILES;
use conclave_cluster_state::{Command, NodeId};

use super::mutants::check;
use super::node;
use super::scenario::{propose, register};
use super::world::{World, require};
use crate::guard::Protection;

/// A time in which any change of the voters finishes.
const SETTLE_TIME: Duration = Duration::from_secs(10);

async fn commit(world: &World, via_node: u64, command: Command) -> bool {
    let (member, _) = world.target(via_node).expect("the node runs");
    propose(&member, command).await.is_ok()
}

async fn join(world: &World, name: &str) -> u64 {
    let (member, _) = world.target(1).expect("the first node runs");
    let id = register(&member, name).await.expect("the group admits the node");
    node::start(world, id).await;
    id
}

async fn require_voters<const N: usize>(world: &World, expected: [u64; N]) {
    tokio::time::sleep(SETTLE_TIME).await;
    let (member, _) = world.target(1).expect("the first node runs");
    let expected: BTreeSet<NodeId> = expected.map(NodeId).into();
    require(
        member.consensus.voters() == Some(expected),
        "the voters follow the data",
    );
}

async fn require_writes(world: &World, via_node: u64) {
    tokio::time::sleep(SETTLE_TIME * 2).await;
    let write = Command::PutSetting {
        key: "later".into(),
        value: true.into(),
    };
    require(commit(world, via_node, write).await, "a majority accepts writes");
}

#[test]
fn node_that_missed_two_joins_forms_a_majority_with_the_new_nodes() {
    check(&[Protection::ReportedMembership], async |world| {
        node::crash(world, 3);
        for name in ["node4", "node5"] {
            let id = join(world, name).await;
            commit(world, 1, COPYING_FILES.of(id).clear()).await;
        }
        require_voters(world, [1, 2, 3, 4, 5]).await;
        node::crash(world, 1);
        node::crash(world, 2);
        node::start(world, 3).await;
        require_writes(world, 4).await;
    });
}

#[test]
fn joining_node_helps_two_others_and_its_failure_does_no_harm() {
    for (victim, survivor) in [(1, 2), (4, 1)] {
        check(&[], async |world| {
            node::crash(world, 3);
            require(
                commit(world, 1, Command::RemoveNode(NodeId(3))).await,
                "the node is removed",
            );
            require_voters(world, [1, 2]).await;
            join(world, "node4").await;
            require_voters(world, [1, 2, 4]).await;
            node::crash(world, victim);
            require_writes(world, survivor).await;
        });
    }
}
