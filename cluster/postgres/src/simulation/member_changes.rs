//! Simulates joins, removals and replacements, and checks what the cluster must do during a second fault.

use std::collections::BTreeSet;

use conclave_cluster_state::database::ChangeKind;
use conclave_cluster_state::{DataNodes, Members, NodeId};

use super::node::Node;
use super::world::{Mutant, World, note};
use super::{BOOTSTRAP_TIMEOUT_MS, RECOVERY_TIMEOUT_MS};

const SEEDS: u64 = 60;
const MAX_MEMBERS: usize = 6;

impl World {
    /// Returns the members as the replicated state has them.
    pub(super) fn current_members(&self) -> Members {
        let all: BTreeSet<NodeId> = self.members().into_iter().collect();
        let mut members = self.member_changes.clone();
        members
            .replacements
            .retain(|new, old| all.contains(new) && all.contains(old));
        members.leaving.take_if(|id| !all.contains(id));
        Members { all, ..members }
    }

    pub(super) fn data_nodes(&self) -> DataNodes {
        let config = self.raft.latest().replication_config.as_ref();
        self.current_members().data_nodes(config)
    }

    /// Takes the steps that Raft's leader and the new nodes take in the background.
    pub(super) fn advance_member_changes(&mut self) {
        let leader = self.raft.leader;
        if self.raft.latest().replication_config.is_none() || !self.has_majority(leader) {
            return;
        }
        for id in self.member_changes.copying_files.clone() {
            if self.connected(id, leader) && self.rng.once_in(10) {
                self.member_changes.copying_files.remove(&id);
            }
        }
        let data_nodes = self.data_nodes();
        let current = &self.raft.voters & &self.current_members().all;
        let voters = data_nodes.voters(&current, |id| self.connected(id, leader));
        let reachable = voters.iter().copied().filter(|id| self.connected(*id, leader));
        let reachable: Vec<NodeId> = reachable.collect();
        if voters != self.raft.voters && reachable.len() > voters.len() / 2 {
            note!(self, "raft: the voters are {voters:?}");
            if !voters.contains(&leader) {
                self.elect(reachable[0]);
            }
            self.raft.voters = voters;
        }
        for id in self.members() {
            let is_departing = data_nodes.is_replaced(id) || data_nodes.leaving == Some(id);
            if is_departing && !data_nodes.holders.contains(&id) && !self.raft.voters.contains(&id) {
                note!(self, "operator: the removal of {id} is complete");
                self.count("node stepped aside");
                self.remove_node(id);
            }
        }
    }

    /// Starts a random change of the members.
    pub(super) fn change_data_nodes(&mut self) {
        let members = self.members();
        let Some(id) = self.rng.pick(&members) else { return };
        match self.rng.below(4) {
            0 => _ = self.remove(id),
            _ if members.len() >= MAX_MEMBERS => {}
            1 => _ = self.replace(id),
            2 => _ = self.register(),
            _ => self.join(),
        }
    }

    /// Registers a node whose manager does not start.
    pub(super) fn register(&mut self) -> NodeId {
        let id = NodeId(self.nodes.len() as u64 + 1);
        note!(self, "operator: {id} joins");
        let mut node = Node::new(id);
        node.stop_manager();
        self.nodes.push(node);
        self.member_changes.copying_files.insert(id);
        id
    }

    /// Removes a node as `conclave cluster remove` does. Returns `false` if the command refuses.
    fn remove(&mut self, id: NodeId) -> bool {
        let data_nodes = self.data_nodes();
        let state = self.raft.latest();
        let is_electing = state
            .change
            .as_ref()
            .is_some_and(|change| change.kind == ChangeKind::Failover);
        if self.primary() == id || self.raft.leader == id || data_nodes.leaving.is_some() || is_electing {
            return false;
        }
        // An operator who accepts a loss can remove a node that still counts.
        let is_forced = self.faults_enabled && self.rng.once_in(3);
        if data_nodes.holders.contains(&id) && !is_forced {
            note!(self, "operator: {id} leaves");
            self.member_changes.leaving = Some(id);
        } else if self.may_remove(id) {
            note!(self, "operator: {id} is removed");
            self.raft.voters.remove(&id);
            self.remove_node(id);
        } else {
            return false;
        }
        self.checks.given_up.insert(id);
        true
    }

    /// Joins a node in the place of `old`, which is removed first if it is down.
    fn replace(&mut self, old: NodeId) -> Option<NodeId> {
        let data_nodes = self.data_nodes();
        let is_running = self.connected(old, self.raft.leader);
        let is_settled = data_nodes.holders.contains(&old) && data_nodes.replacements.is_empty();
        if !is_settled || (!is_running && !self.remove(old)) {
            return None;
        }
        self.join();
        let new = *self.members().last()?;
        note!(self, "operator: {new} replaces {old}");
        self.member_changes.replacements.insert(new, old);
        self.checks.replaced.insert(new, old);
        Some(new)
    }

    /// Ends all faults, except that some nodes stay down. The others are a majority with the data, and must serve.
    pub(super) fn require_service_from_a_majority(&mut self) {
        self.heal_all();
        let state = self.raft.latest();
        let Some(config) = state.replication_config.clone() else {
            return;
        };
        let has_data = |id: &NodeId| {
            let node = self.peek(*id);
            node.member && node.data.is_some() && !node.rewind_incomplete && node.observation.copy.repair.is_none()
        };
        let mut serving: BTreeSet<NodeId> = config.quorum_members.iter().copied().filter(has_data).collect();
        let is_settled = config.quorum_members == self.current_members().wanted(|_| true);
        let is_changing_members = state
            .change
            .as_ref()
            .is_some_and(|change| change.kind != ChangeKind::Failover);
        if !is_settled || is_changing_members || self.raft.voters != config.quorum_members {
            return;
        }
        let majority = config.quorum_members.len() / 2 + 1;
        if serving.len() < majority {
            return;
        }
        while serving.len() > majority {
            let choices = Vec::from_iter(serving.iter().copied());
            let Some(id) = self.rng.pick(&choices) else { return };
            serving.remove(&id);
        }
        note!(self, "fault: only {serving:?} run");
        self.count("bare majority");
        for id in self.members() {
            if !serving.contains(&id) {
                self.node(id).cut_power();
            }
        }
        self.require_service();
    }

    fn require_service(&mut self) {
        self.run_for(100);
        let before = self.checks.acknowledged;
        let deadline = self.now + RECOVERY_TIMEOUT_MS;
        while !self.accepts_writes(before) {
            if self.now > deadline {
                let summary = self.summary();
                return self
                    .checks
                    .fail(format!("the cluster's majority does not serve: {summary}"));
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    StalledJoin,
    RemoveRunning,
    RemoveDead,
    ReplaceRunning,
    ReplaceDead,
}

/// Makes a change in a healthy cluster, and lets a random node lose power while the change is in progress.
fn run(change: Change, size: u64, seed: u64, mutant: Option<Mutant>, traced: bool) -> World {
    let mut world = World::with_data_nodes(seed, size, mutant, traced);
    assert!(world.run_until_healthy(BOOTSTRAP_TIMEOUT_MS), "seed {seed}");
    world.checks.may_report_loss = true;
    let mut others = world.members();
    others.retain(|id| change == Change::ReplaceRunning || *id != world.primary());
    let old = world.rng.pick(&others).unwrap_or(world.primary());
    if matches!(change, Change::RemoveDead | Change::ReplaceDead) {
        world.node(old).cut_power();
        world.run_for(1500);
    }
    match change {
        Change::StalledJoin => _ = world.register(),
        Change::ReplaceRunning => assert!(world.replace(old).is_some(), "seed {seed}"),
        Change::RemoveRunning | Change::RemoveDead | Change::ReplaceDead => assert!(world.remove(old), "seed {seed}"),
    }
    // Until its removal is complete, a dead node is the first of two failures.
    let deadline = world.now + RECOVERY_TIMEOUT_MS;
    while world.peek(old).member && !world.peek(old).is_running() {
        assert!(world.now < deadline, "seed {seed}: {}", world.summary());
        world.step();
    }
    if change == Change::ReplaceDead {
        world.join();
    }
    let delay = world.rng.between(20, 1500);
    world.run_for(delay);
    let members = world.members();
    let victim = match world.rng.once_in(2) {
        true => world.primary(),
        false => world.rng.pick(&members).unwrap(),
    };
    note!(world, "fault: {victim} loses power");
    world.node(victim).cut_power();
    let must_serve = match change {
        Change::StalledJoin => size >= 3 || victim.0 > size,
        Change::RemoveRunning | Change::RemoveDead => size >= 4,
        Change::ReplaceRunning | Change::ReplaceDead => size >= 3,
    };
    match must_serve {
        true => world.require_service(),
        false => world.run_for(3000),
    }
    world.heal_all();
    if !world.run_until_healthy(RECOVERY_TIMEOUT_MS) {
        let summary = world.summary();
        world.checks.fail(format!("the cluster does not recover: {summary}"));
    }
    world
}

fn check(change: Change, sizes: std::ops::RangeInclusive<u64>) {
    conclave_testkit_simulation::run_seeds(SEEDS, |seed| {
        for size in sizes.clone() {
            if let Some(violation) = run(change, size, seed, None, false).checks.violation {
                let mut trace = run(change, size, seed, None, true).trace.unwrap_or_default();
                trace.retain(|line| !line.contains(": shows") && !line.contains(": releases"));
                trace.truncate(200);
                panic!("seed {seed}, {size} nodes: {violation}\n{}", trace.join("\n"));
            }
        }
    });
}

fn assert_caught(mutant: Mutant, change: Change, expected: &str) {
    let mut violations = (0..SEEDS).filter_map(|seed| run(change, 3, seed, Some(mutant), false).checks.violation);
    let is_caught = violations.any(|violation| violation.contains(expected));
    assert!(is_caught, "{mutant:?} is not caught in {SEEDS} seeds");
}

#[test]
fn a_node_that_has_not_copied_the_data_affects_nothing() {
    check(Change::StalledJoin, 1..=5);
}

#[test]
fn the_nodes_that_remain_after_a_removal_keep_two_copies() {
    check(Change::RemoveRunning, 2..=5);
    check(Change::RemoveDead, 3..=5);
    assert_caught(Mutant::ShrinkToPrimary, Change::RemoveDead, "single copy");
}

#[test]
fn a_cluster_tolerates_a_failure_while_a_running_node_is_replaced() {
    check(Change::ReplaceRunning, 1..=5);
}

#[test]
fn a_cluster_serves_again_after_a_failure_while_a_dead_node_is_replaced() {
    check(Change::ReplaceDead, 3..=5);
    assert_caught(
        Mutant::WaitForOldMembers,
        Change::ReplaceDead,
        "majority does not serve",
    );
}

/// Cuts the primary and a new node off from the old standbys, just after the primary has begun to count the new node.
fn partition_during_replacement(seed: u64, mutant: Option<Mutant>) -> Option<String> {
    let mut world = World::with_data_nodes(seed, 3, mutant, false);
    assert!(world.run_until_healthy(BOOTSTRAP_TIMEOUT_MS), "seed {seed}");
    world.checks.may_report_loss = true;
    let primary = world.primary();
    let mut standbys = world.members();
    standbys.retain(|id| *id != primary);
    world.elect(standbys[0]);
    let epoch = world.raft.latest().last_epoch;
    let new = world.replace(standbys[1]).unwrap();
    let deadline = world.now + RECOVERY_TIMEOUT_MS;
    while world.peek(primary).promise.epoch <= epoch {
        assert!(world.now < deadline, "seed {seed}: {}", world.summary());
        world.step();
    }
    for standby in standbys {
        world.cut_between(primary, standby, true);
        world.cut_between(new, standby, true);
    }
    world.run_for(5000);
    world.heal_all();
    assert!(
        world.run_until_healthy(RECOVERY_TIMEOUT_MS),
        "seed {seed}: {}",
        world.summary()
    );
    world.checks.violation
}

#[test]
fn a_commit_needs_the_old_members_until_their_change_is_committed() {
    conclave_testkit_simulation::run_seeds(SEEDS, |seed| {
        assert_eq!(partition_during_replacement(seed, None), None, "seed {seed}");
    });
    let is_caught = (0..SEEDS).any(|seed| partition_during_replacement(seed, Some(Mutant::IgnoreOldMembers)).is_some());
    assert!(is_caught, "IgnoreOldMembers is not caught in {SEEDS} seeds");
}

/// Returns a stopped cluster of an even size, as release 5 stored it: its last node streams, but is no quorum member.
fn cluster_with_learner(seed: u64, size: u64) -> World {
    let mut world = World::with_data_nodes(seed, size - 1, None, false);
    assert!(world.run_until_healthy(BOOTSTRAP_TIMEOUT_MS), "seed {seed}");
    world.join();
    let learner = NodeId(size);
    while !world.peek(learner).observation.streaming {
        assert!(world.now < 2 * BOOTSTRAP_TIMEOUT_MS, "seed {seed}: {}", world.summary());
        world.step();
    }
    for id in world.members() {
        world.node(id).cut_power();
    }
    world.member_changes = Members::default();
    world.raft.voters.remove(&learner);
    assert!(!world.data_nodes().holders.contains(&learner), "seed {seed}");
    world
}

#[test]
fn the_learner_of_an_old_cluster_becomes_a_quorum_member() {
    conclave_testkit_simulation::run_seeds(SEEDS, |seed| {
        for size in [2, 4] {
            let mut world = cluster_with_learner(seed, size);
            world.heal_all();
            // Only a quorum member can take over from a damaged primary.
            let primary = world.primary();
            let is_damaged = seed.is_multiple_of(4);
            if is_damaged {
                world.node(primary).damaged = true;
                world.run_for(20_000);
                assert_ne!(world.primary(), primary, "seed {seed}: {}", world.summary());
            }
            assert!(
                world.run_until_healthy(RECOVERY_TIMEOUT_MS),
                "seed {seed}: {}",
                world.summary()
            );
            assert_eq!(world.data_nodes().holders.len() as u64, size, "seed {seed}");
            world.require_service();
            assert_eq!(world.checks.violation, None, "seed {seed}");
        }
    });
}
