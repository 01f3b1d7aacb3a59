//! Simulations of links that deliver heartbeats but lose large messages, as an MTU black hole does.

use std::time::Duration;

use conclave_cluster_state::Command;

use super::mutants::check;
use super::node;
use super::scenario::propose;
use super::single_faults::leader;
use super::world::{World, require};
use crate::guard::Protection;

fn limit_messages(world: &World, node: u64, bytes: usize) {
    world.conditions(|conditions| conditions.max_message_bytes.insert(node, bytes));
}

/// Returns whether a write of this size was acknowledged within the 10 s for which it is retried.
async fn write(world: &World, node: u64, bytes: usize) -> bool {
    let (member, _) = world.target(node).expect("the node runs");
    let command = Command::PutSetting {
        key: "large".into(),
        value: "x".repeat(bytes).into(),
    };
    propose(&member, command).await.is_ok()
}

#[test]
fn leader_behind_a_black_hole_is_replaced_and_not_elected_again() {
    check(&[Protection::FullSizeProbes], async |world| {
        let (faulty, _) = leader(world);
        limit_messages(world, faulty, 1400);
        tokio::time::sleep(Duration::from_secs(5)).await;
        // The faulty node has the whole log, because no entry was large so far.
        for _ in 0..3 {
            require(leader(world).0 != faulty, "the faulty node does not lead");
            let (member, _) = world.target(faulty).expect("the node runs");
            member.raft.trigger().elect(false).await.expect("Raft runs");
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
        require(write(world, faulty % 3 + 1, 3000).await, "the intact nodes commit");
    });
}

#[test]
fn leader_whose_entries_do_not_arrive_is_replaced_although_probes_pass() {
    check(&[Protection::StallCheck], async |world| {
        let (faulty, _) = leader(world);
        limit_messages(world, faulty, 20_000);
        require(!write(world, faulty, 30_000).await, "the large entry is lost");
        require(write(world, faulty % 3 + 1, 10).await, "the intact nodes commit");
    });
}

#[test]
fn black_hole_causes_no_election_if_no_node_can_do_better() {
    for bytes in [1400, 9000] {
        check(&[], async |world| {
            let before = leader(world);
            for machine in world.nodes() {
                limit_messages(world, machine, bytes);
            }
            require(!write(world, before.0, 10_000).await, "the large entry is lost");
            tokio::time::sleep(Duration::from_secs(10)).await;
            require(leader(world) == before, "the leader stays");
        });
    }
}

#[test]
fn follower_behind_a_black_hole_does_not_depose_the_leader() {
    check(&[], async |world| {
        let before = leader(world);
        let faulty = before.0 % 3 + 1;
        limit_messages(world, faulty, 1400);
        require(write(world, before.0, 3000).await, "the intact nodes commit");
        node::crash(world, faulty);
        node::start(world, faulty).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        require(leader(world) == before, "the leader stays");
    });
}
