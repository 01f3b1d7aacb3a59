//! Simulations of single faults that the group must tolerate while the fault lasts.

use std::time::Duration;

use conclave_cluster_state::Command;

use super::scenario::{propose, run_scenario};
use super::world::{World, require};
use crate::role_changes::RoleChanges;

const SEEDS: u64 = 20;
/// Simulated time in which a fault must have been detected and healed.
const HEALING: Duration = Duration::from_secs(15);

fn for_each_seed(scenario: impl AsyncFn(&World, u64)) {
    for seed in 1..=SEEDS {
        let outcome = run_scenario(seed, false, async |world| {
            // The last changes of the bootstrap are still being replicated.
            tokio::time::sleep(Duration::from_secs(2)).await;
            scenario(world, seed).await;
        });
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
    }
}

/// Returns the leader with the highest term, and that term.
pub(super) fn leader(world: &World) -> (u64, u64) {
    let leaders = world.members().into_iter().filter_map(|(node, member)| {
        let leadership = member.consensus.leadership().borrow().clone();
        leadership.is_leader.then_some((node, leadership.term))
    });
    leaders.max_by_key(|(_, term)| *term).expect("the group has a leader")
}

async fn assert_accepts_writes_except(world: &World, excluded: Option<u64>, seed: u64) {
    for (node, member) in world.members().iter().filter(|(node, _)| Some(*node) != excluded) {
        let command = Command::PutSetting {
            key: "key".into(),
            value: (*node).into(),
        };
        let result = propose(member, command).await;
        assert!(result.is_ok(), "seed {seed}, node {node}: {result:?}");
    }
}

#[test]
fn round_trip_of_83_ms_causes_no_election() {
    for_each_seed(async |world, seed| {
        let before = leader(world);
        // The random delay adds 1 ms on average in each direction.
        world.conditions(|conditions| conditions.latency = Duration::from_millis(41));
        tokio::time::sleep(HEALING).await;
        assert_eq!(leader(world), before, "seed {seed}");
        assert_accepts_writes_except(world, None, seed).await;
    });
}

#[test]
fn leader_with_a_blocked_port_is_replaced() {
    for_each_seed(async |world, seed| {
        let (blocked, _) = leader(world);
        world.conditions(|conditions| conditions.blocked_ports.insert(blocked));
        tokio::time::sleep(HEALING).await;
        assert_ne!(leader(world).0, blocked, "seed {seed}");
        assert_accepts_writes_except(world, Some(blocked), seed).await;
    });
}

#[test]
fn follower_with_a_blocked_port_does_not_depose_the_leader() {
    for_each_seed(async |world, seed| {
        let before = leader(world);
        let blocked = before.0 % 3 + 1;
        world.conditions(|conditions| conditions.blocked_ports.insert(blocked));
        tokio::time::sleep(HEALING).await;
        assert_eq!(leader(world), before, "seed {seed}");
        assert_accepts_writes_except(world, Some(blocked), seed).await;
    });
}

/// Lets every node write once a second for the healing time. A write may fail.
async fn write_while_healing(world: &World) {
    let deadline = world.elapsed() + HEALING;
    while world.elapsed() < deadline {
        for (node, member) in world.members() {
            let command = Command::PutSetting {
                key: "key".into(),
                value: node.into(),
            };
            tokio::spawn(async move { propose(&member, command).await });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[test]
fn leader_with_a_hung_disk_is_replaced() {
    for_each_seed(async |world, seed| {
        let (hung, _) = leader(world);
        world.node(hung, |slot| slot.is_disk_hung = true);
        write_while_healing(world).await;
        assert_ne!(leader(world).0, hung, "seed {seed}");
        assert_accepts_writes_except(world, Some(hung), seed).await;
        world.node(hung, |slot| slot.is_disk_hung = false);
        tokio::time::sleep(HEALING).await;
        assert_accepts_writes_except(world, None, seed).await;
    });
}

#[test]
fn follower_with_a_hung_disk_does_not_depose_the_leader() {
    for_each_seed(async |world, seed| {
        let before = leader(world);
        let hung = before.0 % 3 + 1;
        world.node(hung, |slot| slot.is_disk_hung = true);
        write_while_healing(world).await;
        assert_eq!(leader(world), before, "seed {seed}");
        assert_accepts_writes_except(world, Some(hung), seed).await;
    });
}

#[test]
fn disks_that_are_slow_everywhere_cause_no_election() {
    for delay_ms in [300, 1500, 4000] {
        for_each_seed(async |world, seed| {
            let before = leader(world);
            let set_delay = |delay| {
                for node in world.nodes() {
                    world.node(node, |slot| slot.write_delay = delay);
                }
            };
            set_delay(Duration::from_millis(delay_ms));
            write_while_healing(world).await;
            set_delay(Duration::ZERO);
            tokio::time::sleep(HEALING).await;
            assert_eq!(leader(world), before, "seed {seed}, writes of {delay_ms} ms");
        });
    }
}

#[test]
fn only_a_new_leader_and_no_heartbeat_restarts_a_followers_watch() {
    super::mutants::check(&[], async |world| {
        let (first, _) = leader(world);
        let (follower, _) = world.target(first % 3 + 1).expect("the follower runs");
        let mut role = RoleChanges::new(&follower.raft);
        let limit = Duration::from_secs(5);
        let while_idle = tokio::time::timeout(limit, role.changed()).await;
        require(while_idle.is_err(), "heartbeats are no change");
        super::node::crash(world, first);
        let after_crash = tokio::time::timeout(limit, role.changed()).await;
        require(matches!(after_crash, Ok(Ok(()))), "an election is a change");
    });
}
