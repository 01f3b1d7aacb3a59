//! Simulations of disks that go back in time, and of cloned machines.

use std::time::Duration;

use conclave_cluster_state::{Command, NodeId};

use super::mutants::check;
use super::node;
use super::scenario::{propose, run_clients_during};
use super::single_faults::leader;
use super::world::{CLONE_OFFSET, World, allow_lost_entries, chance, random_below, random_millis, require};
use crate::Consensus;
use crate::guard::Protection;

async fn pause(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

fn consensus(world: &World, machine: u64) -> Consensus {
    let (member, _) = world.target(machine).expect("the machine runs");
    member.consensus
}

/// Returns whether a write through the machine was acknowledged.
async fn write(world: &World, machine: u64, key: &str) -> bool {
    let Some((member, _)) = world.target(machine) else {
        return false;
    };
    let command = Command::PutSetting {
        key: key.into(),
        value: true.into(),
    };
    propose(&member, command).await.is_ok()
}

fn isolate(world: &World, node: u64) {
    for other in world.nodes() {
        world.conditions(|conditions| conditions.cut.extend([(node, other), (other, node)]));
    }
}

fn restore_links(world: &World) {
    world.conditions(|conditions| conditions.cut.clear());
}

/// Returns the leader and its two followers.
fn roles(world: &World) -> [u64; 3] {
    let (first, _) = leader(world);
    [first, first % 3 + 1, (first + 1) % 3 + 1]
}

/// Requires that the nodes agree on a state with the key, and that exactly `keepers` have kept lost entries.
async fn require_agreement(world: &World, key: &str, keepers: &[u64]) {
    pause(10).await;
    require(write(world, 1, "last").await, "the group accepts writes");
    pause(3).await;
    let expected = consensus(world, 1).state().borrow().clone();
    require(expected.settings().contains_key(key), "the acknowledged write exists");
    for (node, member) in world.members() {
        require(*member.consensus.state().borrow() == expected, "all states are equal");
        let has_kept = !member.consensus.lost_entry_dirs().is_empty();
        require(
            has_kept == keepers.contains(&node),
            "exactly the lost entries are reported",
        );
    }
}

/// Starts a reverted leader and a lagging node. Returns the reverted node and the stopped third node, which alone has
/// the key `recent` and the latest terms.
async fn start_stale_majority(world: &World) -> (u64, u64) {
    let [reverted, lagging, third] = roles(world);
    node::take_image(world, reverted);
    node::crash(world, lagging);
    for (from, to) in [(reverted, third), (third, reverted)] {
        let _may_time_out = consensus(world, from).transfer_leader(NodeId(to)).await;
        require(write(world, to, "recent").await, "two nodes accept writes");
    }
    pause(2).await;
    node::crash(world, third);
    node::revert(world, reverted);
    node::start(world, reverted).await;
    node::start(world, lagging).await;
    (reverted, third)
}

#[test]
fn stale_majority_waits_for_the_third_node() {
    check(&[Protection::StartupWait], async |world| {
        let (_, third) = start_stale_majority(world).await;
        pause(10).await;
        node::start(world, third).await;
        require_agreement(world, "recent", &[]).await;
    });
}

#[test]
fn stale_majority_elects_no_leader_once_it_knows_of_later_entries() {
    check(&[Protection::LogFloor], async |world| {
        let (_, third) = start_stale_majority(world).await;
        // The third node reports its position, but cannot be elected.
        world.node(third, |slot| slot.is_disk_hung = true);
        node::start(world, third).await;
        pause(20).await;
        world.node(third, |slot| slot.is_disk_hung = false);
        require_agreement(world, "recent", &[]).await;
    });
}

async fn return_after_the_wait(world: &World, writes: u64) {
    let (reverted, third) = start_stale_majority(world).await;
    allow_lost_entries();
    pause(20).await;
    for _ in 0..writes {
        require(write(world, reverted, "later").await, "the wait is bounded");
    }
    pause(3).await;
    node::start(world, third).await;
    require_agreement(world, "later", &[third]).await;
}

#[test]
fn late_node_keeps_its_lost_entries_and_rejoins() {
    check(&[Protection::TermSkip], async |world| {
        return_after_the_wait(world, 1).await
    });
}

#[test]
fn lost_entries_are_noticed_after_the_log_was_compacted() {
    check(&[Protection::SkipRecords], async |world| {
        return_after_the_wait(world, 100).await
    });
}

#[test]
fn late_node_keeps_an_entry_whose_commit_it_had_not_stored() {
    check(&[Protection::TermSkip], async |world| {
        let [third, lagging, reverted] = roles(world);
        pause(2).await;
        node::take_image(world, reverted);
        node::crash(world, lagging);
        require(write(world, third, "recent").await, "two nodes accept writes");
        node::crash(world, third);
        node::revert(world, reverted);
        allow_lost_entries();
        // No request of the third node may still be in transit.
        pause(5).await;
        node::start(world, reverted).await;
        node::start(world, lagging).await;
        pause(20).await;
        require(write(world, reverted, "later").await, "the wait is bounded");
        node::start(world, third).await;
        pause(10).await;
        let late = consensus(world, third);
        let is_kept = late.guard.saved_end().is_some() || !late.lost_entry_dirs().is_empty();
        require(is_kept, "the acknowledged entry is kept");
        require(
            late.state().borrow().settings().contains_key("later"),
            "the late node catches up",
        );
    });
}

#[test]
fn late_node_reports_no_loss_if_no_disk_was_reverted() {
    check(&[], async |world| {
        require(write(world, 1, "recent").await, "the group accepts writes");
        for machine in 1..=3 {
            node::crash(world, machine);
        }
        node::start(world, 2).await;
        node::start(world, 3).await;
        pause(20).await;
        require(write(world, 2, "later").await, "the wait is bounded");
        node::start(world, 1).await;
        require_agreement(world, "recent", &[]).await;
    });
}

#[test]
fn reverted_voter_does_not_follow_a_deposed_leader() {
    check(&[Protection::TermFloor], async |world| {
        let [deposed, reverted, third] = roles(world);
        node::take_image(world, reverted);
        isolate(world, deposed);
        require(write(world, third, "recent").await, "two nodes accept writes");
        node::revert(world, reverted);
        // The reverted node hears both positions, but receives entries only from the deposed leader.
        world.conditions(|conditions| {
            conditions.cut = [(deposed, third), (third, deposed)].into();
            conditions.blocked_ports.insert(reverted);
        });
        node::start(world, reverted).await;
        consensus(world, reverted).guard.wait_until_admitted().await;
        isolate(world, third);
        world.conditions(|conditions| conditions.blocked_ports.clear());
        require(
            !write(world, deposed, "stale").await,
            "a deposed leader commits nothing",
        );
        restore_links(world);
        require_agreement(world, "recent", &[]).await;
    });
}

#[test]
fn founder_reverted_to_the_time_before_the_joins_yields_to_the_cluster() {
    check(&[], async |world| {
        require(write(world, 1, "recent").await, "the group accepts writes");
        allow_lost_entries();
        // The bootstrap has taken the image.
        node::revert(world, 1);
        isolate(world, 1);
        node::start(world, 1).await;
        pause(3).await;
        restore_links(world);
        require_agreement(world, "recent", &[1]).await;
    });
}

async fn start_clone(world: &World, original: u64) -> u64 {
    let clone = original + CLONE_OFFSET;
    node::take_image(world, original);
    let image = world.node(original, |slot| slot.image.clone());
    world.node(clone, |slot| slot.disk = image);
    node::start(world, clone).await;
    clone
}

#[test]
fn clone_does_not_count_beside_its_original() {
    check(&[Protection::ProcessCheck], async |world| {
        let before = leader(world);
        let [_, original, _] = roles(world);
        let clone = start_clone(world, original).await;
        require(!write(world, clone, "clone").await, "the clone commits nothing");
        require(write(world, original, "original").await, "the original commits");
        require(consensus(world, clone).is_duplicate(), "the clone reports the cause");
        require(leader(world) == before, "the clone causes no election");
    });
}

#[test]
fn clone_that_takes_the_address_replaces_its_original() {
    check(&[Protection::ProcessCheck], async |world| {
        let (original, term) = leader(world);
        world.conditions(|conditions| conditions.taken_addresses.insert(original));
        let clone = start_clone(world, original).await;
        pause(5).await;
        require(
            !write(world, original, "original").await,
            "the original commits nothing",
        );
        require(write(world, clone, "clone").await, "the clone commits");
        require(leader(world).1 > term, "the old term has ended");
    });
}

/// Reverts a random node while another one may lag. All nodes return within the wait.
async fn revert_random_node(world: &World) {
    let reverted = 1 + random_below(3);
    node::take_image(world, reverted);
    isolate(world, 1 + random_below(3));
    tokio::time::sleep(random_millis(100, 2000)).await;
    node::revert(world, reverted);
    for machine in (1..=3).filter(|_| chance(500)) {
        node::crash(world, machine);
    }
    restore_links(world);
    let first = random_below(3);
    for offset in 0..3 {
        let machine = (first + offset) % 3 + 1;
        if world.target(machine).is_none() {
            node::start(world, machine).await;
            tokio::time::sleep(random_millis(0, 700)).await;
        }
    }
    // Only one disk is behind at a time.
    for _ in 0..100 {
        if consensus(world, reverted).linearizable().await.is_ok() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    require(false, "the reverted node catches up");
}

#[test]
fn history_stays_linearizable_while_random_disks_are_reverted() {
    conclave_testkit_simulation::run_seeds(20, |seed| {
        let scenario = async |world: &World| {
            pause(2).await;
            run_clients_during(world, revert_random_node).await;
        };
        let outcome = super::scenario::run_scenario(seed, false, scenario);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:#?}", outcome.violations);
    });
}
