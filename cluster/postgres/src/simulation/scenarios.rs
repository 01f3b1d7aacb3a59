//! Simulations of single faults that the cluster must heal while the fault lasts.

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::DatabaseCommand;

use super::BOOTSTRAP_TIMEOUT_MS;
use super::world::{Mutant, World};
use crate::coordinator::{Action, CoordinatorView, NodeObservation, decide};

const SEEDS: u64 = 25;
/// Simulated time in which a fault must have been detected and healed.
const HEALING_MS: u64 = 25_000;

/// Runs `scenario` on a healthy cluster of three or five nodes, for each seed.
fn for_each_cluster(scenario: impl Fn(&mut World, u64)) {
    conclave_testkit_simulation::run_seeds(SEEDS, |seed| {
        let mut world = World::new(seed, None, false);
        if world.nodes.len() > 1 {
            assert!(world.run_until_healthy(BOOTSTRAP_TIMEOUT_MS), "seed {seed}");
            scenario(&mut world, seed);
            assert_eq!(world.checks.violation, None, "seed {seed}");
        }
    });
}

impl World {
    pub(super) fn primary(&self) -> NodeId {
        self.raft.latest().replication_config.as_ref().unwrap().primary
    }

    pub(super) fn run_for(&mut self, duration_ms: u64) {
        let end = self.now + duration_ms;
        while self.now < end {
            self.step();
        }
    }

    /// Returns whether the coordinator would fail over if no standby received WAL and all were `lag` bytes behind.
    fn fails_over_with_stalled_standbys(&self, lag: u64) -> bool {
        let observe = |id: NodeId| {
            let mut last = self.peek(id).observation.clone();
            let is_primary = id == self.primary();
            last.streaming = false;
            last.lsn.0 += if is_primary { lag } else { 0 };
            let observation = NodeObservation {
                last: Some(last),
                unresponsive_ms: 0,
                not_running: false,
                down_ms: 0,
                stalled_ms: if is_primary { 0 } else { HEALING_MS },
            };
            (id, observation)
        };
        let actions = decide(&CoordinatorView {
            me: self.primary(),
            database: self.raft.latest(),
            members: &self.current_members(),
            nodes: &self.members().into_iter().map(observe).collect(),
            change_age_ms: HEALING_MS,
            policy: &self.policy,
        });
        matches!(actions[..], [Action::Propose(DatabaseCommand::Claim { .. })])
    }

    /// Returns whether a stall of some servers leads to a new epoch.
    fn does_stall_change_epoch(&mut self, stalled: &[NodeId], duration_ms: u64) -> bool {
        let epoch = self.raft.latest().last_epoch;
        self.stall_servers(stalled, duration_ms);
        self.run_for(duration_ms + 2_000);
        self.raft.latest().last_epoch != epoch
    }

    fn assert_accepts_writes(&mut self, seed: u64) {
        assert!(
            self.accepts_writes(self.checks.acknowledged),
            "seed {seed}: {}",
            self.summary()
        );
    }
}

#[test]
fn healthy_cluster_keeps_its_primary() {
    for_each_cluster(|world, seed| {
        let epoch = world.raft.latest().last_epoch;
        world.run_for(HEALING_MS);
        assert_eq!(world.raft.latest().last_epoch, epoch, "seed {seed}");
    });
}

/// The election then needs the promise of the former primary, whose server restarts as a standby.
#[test]
fn switchover_without_a_spare_node_does_not_become_a_failover() {
    for_each_cluster(|world, seed| {
        let primary = world.primary();
        let mut standbys = world.members();
        standbys.retain(|id| *id != primary);
        let to = standbys.remove(0);
        for stopped in standbys.iter().take(standbys.len().div_ceil(2)) {
            world.node(*stopped).stop_manager();
        }
        world.run_for(HEALING_MS);
        let epoch = world.raft.latest().last_epoch;
        world.operator_command(DatabaseCommand::Switchover { to });
        world.run_for(HEALING_MS);
        assert_ne!(world.primary(), primary, "seed {seed}");
        assert_eq!(world.raft.latest().last_epoch, epoch + 1, "seed {seed}");
        world.assert_accepts_writes(seed);
    });
}

#[test]
fn primary_with_a_blocked_port_is_replaced() {
    for_each_cluster(|world, seed| {
        let blocked = world.primary();
        world.blocked_ports.insert(blocked);
        world.run_for(HEALING_MS);
        assert_ne!(world.primary(), blocked, "seed {seed}");
        world.assert_accepts_writes(seed);
    });
}

/// Such standbys need WAL that the primary has removed. A failover would stop writes until one of them was cloned
/// again.
#[test]
fn stalled_standbys_that_are_far_behind_cause_no_failover() {
    for_each_cluster(|world, seed| {
        assert!(world.fails_over_with_stalled_standbys(1 << 20), "seed {seed}");
        assert!(!world.fails_over_with_stalled_standbys(600 << 20), "seed {seed}");
    });
}

#[test]
fn avoided_nodes_do_not_stay_primary() {
    for_each_cluster(|world, seed| {
        let first = world.primary();
        world.policy.avoided.insert(first);
        world.run_for(HEALING_MS);
        let second = world.primary();
        assert_ne!(second, first, "seed {seed}");
        world.node(second).cut_power();
        world.run_for(HEALING_MS);
        assert!(![first, second].contains(&world.primary()), "seed {seed}");
        world.assert_accepts_writes(seed);
    });
}

#[test]
fn paused_cluster_fails_over_only_after_it_is_resumed() {
    for_each_cluster(|world, seed| {
        let lost = world.primary();
        let epoch = world.raft.latest().last_epoch;
        world.policy.is_paused = true;
        world.node(lost).cut_power();
        world.run_for(HEALING_MS);
        assert_eq!(world.raft.latest().last_epoch, epoch, "seed {seed}");
        world.policy.is_paused = false;
        world.run_for(HEALING_MS);
        assert_ne!(world.primary(), lost, "seed {seed}");
        world.assert_accepts_writes(seed);
    });
}

#[test]
fn writes_resume_within_ten_seconds_of_a_hung_disk() {
    for_each_cluster(|world, seed| {
        let hung = world.primary();
        world.node(hung).disk_hung_since = Some(world.now);
        world.run_for(1_000);
        let acknowledged = world.checks.acknowledged;
        world.run_for(9_000);
        assert!(
            world.checks.acknowledged > acknowledged,
            "seed {seed}: {}",
            world.summary()
        );
        assert_ne!(world.primary(), hung, "seed {seed}");
        world.node(hung).disk_hung_since = None;
        assert!(world.run_until_healthy(HEALING_MS), "seed {seed}: {}", world.summary());
    });
}

#[test]
fn a_standby_with_a_hung_disk_is_never_promoted() {
    for_each_cluster(|world, seed| {
        let lost = world.primary();
        let standbys: Vec<NodeId> = world.members().into_iter().filter(|id| *id != lost).collect();
        world.node(standbys[0]).disk_hung_since = Some(world.now);
        world.run_for(HEALING_MS);
        assert_eq!(world.primary(), lost, "seed {seed}");
        world.node(lost).stop_server();
        world.run_for(HEALING_MS);
        assert_ne!(world.primary(), standbys[0], "seed {seed}");
        world.assert_accepts_writes(seed);
    });
}

#[test]
fn a_short_stall_of_one_server_causes_no_failover() {
    for_each_cluster(|world, seed| {
        for id in world.members() {
            assert!(!world.does_stall_change_epoch(&[id], 3_500), "seed {seed}, node {id}");
        }
        world.assert_accepts_writes(seed);
        world.mutant = Some(Mutant::TimeoutIsExit);
        assert!(world.does_stall_change_epoch(&[world.primary()], 3_500), "seed {seed}");
    });
}

#[test]
fn a_stall_of_all_servers_causes_no_failover() {
    for_each_cluster(|world, seed| {
        for duration_ms in [1_500, 12_000] {
            assert!(
                !world.does_stall_change_epoch(&world.members(), duration_ms),
                "seed {seed}"
            );
        }
        world.assert_accepts_writes(seed);
    });
}

#[test]
fn a_primary_that_stays_stalled_is_replaced() {
    for_each_cluster(|world, seed| {
        let stalled = world.primary();
        world.stall_servers(&[stalled], 10_000);
        world.run_for(6_000);
        assert_ne!(world.primary(), stalled, "seed {seed}");
        world.assert_accepts_writes(seed);
        assert!(world.run_until_healthy(HEALING_MS), "seed {seed}: {}", world.summary());
    });
}

#[test]
fn a_primary_that_exits_during_a_stall_is_replaced_without_the_wait_for_a_hang() {
    for_each_cluster(|world, seed| {
        let killed = world.primary();
        let epoch = world.raft.latest().last_epoch;
        world.stall_servers(&[killed], HEALING_MS);
        world.run_for(500);
        world.node(killed).stop_server();
        world.run_for(700);
        assert!(world.raft.latest().last_epoch > epoch, "seed {seed}");
        world.assert_accepts_writes(seed);
    });
}

#[test]
fn a_cluster_that_is_slow_everywhere_keeps_its_primary() {
    for_each_cluster(|world, seed| {
        let epoch = world.raft.latest().last_epoch;
        // Each sync takes between 3 and 9 s, and the disks are not in step.
        let mut sync_ends = vec![0; world.nodes.len()];
        let acknowledged = world.checks.acknowledged;
        for _ in 0..600 {
            let now = world.now;
            for (index, sync_end) in sync_ends.iter_mut().enumerate() {
                let duration = world.rng.between(3_000, 9_000);
                let node = &mut world.nodes[index];
                match node.disk_hung_since {
                    Some(since) if now >= *sync_end => {
                        node.slowest_seconds = node.slowest_seconds.max((now - since) / 1000);
                        node.disk_hung_since = None;
                    }
                    Some(_) => {}
                    None => (node.disk_hung_since, *sync_end) = (Some(now), now + duration),
                }
            }
            world.run_for(200);
        }
        assert_eq!(world.raft.latest().last_epoch, epoch, "seed {seed}");
        assert!(world.checks.acknowledged > acknowledged, "seed {seed}");
    });
}

#[test]
fn damaged_nodes_are_rebuilt_from_an_intact_one() {
    for_each_cluster(|world, seed| {
        let intact = world.members().into_iter().rfind(|id| *id != world.primary()).unwrap();
        for id in world.members() {
            world.node(id).damaged = id != intact;
        }
        world.run_for(2 * HEALING_MS);
        assert_eq!(world.primary(), intact, "seed {seed}");
        assert!(world.damaged_nodes().is_empty(), "seed {seed}: {}", world.summary());
        world.assert_accepts_writes(seed);
    });
}
