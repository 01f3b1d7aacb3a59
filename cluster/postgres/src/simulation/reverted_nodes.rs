//! Simulations of disks that go back in time and of cloned nodes, with the mutants that they must detect.

use conclave_cluster_state::NodeId;

use super::checks::Checks;
use super::node::{Coordinator, ManagerState, Node};
use super::server::Server;
use super::wal::Record;
use super::world::{Mutant, World, note};
use super::{BOOTSTRAP_TIMEOUT_MS, RECOVERY_TIMEOUT_MS};
use crate::driver::epoch_promise::EpochPromise;

const SEEDS: u64 = 40;
const SKIPPED_TERMS: u64 = 1500;
const TRACE_TAIL: usize = 60;

/// A scenario gets a healthy cluster, with its primary and its standbys.
type Scenario = fn(&mut World, NodeId, &[NodeId]);

impl World {
    /// Lets clients write for longer than the nodes take to store an acknowledged position.
    fn write_for_a_while(&mut self) {
        let duration = self.rng.between(2200, 3000);
        self.run_for(duration);
    }

    fn cut_power_of(&mut self, ids: &[NodeId]) {
        for id in ids {
            self.node(*id).cut_power();
        }
    }

    fn boot(&mut self, ids: &[NodeId]) {
        let now = self.now;
        for id in ids {
            self.node(*id).start_manager(now);
        }
    }

    /// Replaces a node with an image of its disk and its memory. Its connections break, and Raft catches it up.
    fn revert(&mut self, mut image: Node) {
        let id = image.id;
        note!(self, "fault: {id} is replaced with an image");
        image.incarnation = self.peek(id).incarnation + 1;
        image.applied = self.peek(id).applied;
        image.coordinator = Coordinator::idle(self.now);
        if let Server::Recovery(recovery) = &mut image.server {
            recovery.receiver = None;
        }
        *self.node(id) = image;
    }

    fn revert_disk(&mut self, mut image: Node) {
        image.cut_power();
        self.revert(image);
    }

    /// Takes an image of `reverted`, and writes while as many standbys as possible are down. Returns the image and the
    /// standbys that lag. The last standby is never among them.
    fn write_without_minority(&mut self, reverted: NodeId, standbys: &[NodeId]) -> (Node, Vec<NodeId>) {
        let lagging = standbys[..standbys.len() / 2].to_vec();
        self.cut_power_of(&lagging);
        self.run_for(200);
        let image = self.peek(reverted).clone();
        self.write_for_a_while();
        (image, lagging)
    }

    /// Starts the nodes in `early`, and the others after a while.
    fn boot_in_two_groups(&mut self, early: &[NodeId]) {
        self.boot(early);
        self.run_for(8000);
        let mut late = self.members();
        late.retain(|id| self.peek(*id).manager == ManagerState::Down);
        self.boot(&late);
    }

    fn require_recovery(&mut self) {
        if !self.run_until_healthy(RECOVERY_TIMEOUT_MS) || !self.accepts_writes(self.checks.acknowledged) {
            self.checks
                .fail(format!("the cluster does not recover: {}", self.summary()));
        }
    }

    /// Forgets the history so far, and returns the WAL that the cluster may now lose.
    fn permit_loss(&mut self) -> Record {
        let before = std::mem::replace(&mut self.checks, Checks::new());
        self.checks.violation = before.violation;
        self.checks.may_report_loss = true;
        before.required_wal
    }

    fn require_kept(&mut self, lost: Record) {
        self.require_recovery();
        if !self.kept_wal.iter().any(|kept| self.wal.contains(*kept, lost)) {
            self.checks
                .fail(format!("no node keeps {lost:?}, which was acknowledged"));
        }
    }
}

fn any_disk(world: &mut World, _: NodeId, _: &[NodeId]) {
    let members = world.members();
    let id = world.rng.pick(&members).unwrap();
    let image = world.peek(id).clone();
    world.write_for_a_while();
    if world.rng.once_in(2) {
        let primary = world.primary();
        world.node(primary).stop_server();
        world.require_recovery();
    }
    world.revert_disk(image);
    let downtime = world.rng.below(1500);
    world.run_for(downtime);
    world.boot(&[id]);
}

fn primary_and_lagging_standby(world: &mut World, primary: NodeId, standbys: &[NodeId]) {
    let (image, lagging) = world.write_without_minority(primary, standbys);
    world.revert_disk(image);
    world.boot(&[primary]);
    world.boot(&lagging);
}

fn primary_with_memory(world: &mut World, primary: NodeId, _: &[NodeId]) {
    let image = world.peek(primary).clone();
    world.write_for_a_while();
    world.checks.stale_epoch = image.gates.serving;
    world.revert(image);
    // The primary may write more WAL than it has forgotten before a standby reaches it.
    world.blocked_ports.insert(primary);
    let timeline = world.peek(primary).observation.timeline;
    for _ in 0..world.rng.below(400) {
        world.append(primary, timeline, true);
    }
    world.run_for(300);
    world.blocked_ports.clear();
}

fn only_acknowledging_standby(world: &mut World, _: NodeId, standbys: &[NodeId]) {
    let (image, _) = world.write_without_minority(standbys[standbys.len() - 1], standbys);
    let members = world.members();
    world.cut_power_of(&members);
    world.revert_disk(image);
    world.boot(&members);
}

fn only_data_directory(world: &mut World, primary: NodeId, standbys: &[NodeId]) {
    let (image, mut early) = world.write_without_minority(primary, standbys);
    world.cut_power_of(&world.members());
    world.node(primary).data = image.data;
    early.push(primary);
    world.boot_in_two_groups(&early);
}

/// A clone takes the place of a node that is suspended, and the original later resumes in its place.
fn clone_and_original(world: &mut World, _: NodeId, _: &[NodeId]) {
    let members = world.members();
    let id = world.rng.pick(&members).unwrap();
    let clone = world.peek(id).clone();
    world.write_for_a_while();
    let original = world.peek(id).clone();
    world.revert_disk(clone);
    world.boot(&[id]);
    world.require_recovery();
    world.write_for_a_while();
    world.checks.stale_epoch = Some(world.raft.latest().last_epoch);
    world.revert(original);
}

/// A standby's disk is replaced with a clone of the primary's, which would start as a second primary.
fn clone_of_another_node(world: &mut World, primary: NodeId, standbys: &[NodeId]) {
    let mut clone = world.peek(primary).clone();
    clone.id = standbys[0];
    world.write_for_a_while();
    world.revert_disk(clone);
    world.boot(&standbys[..1]);
}

/// The deposed primary reaches the standbys again after its successor was chosen. They may have lost their promises.
fn deposed_primary_returns(world: &mut World, primary: NodeId, standbys: &[NodeId]) {
    let leader = standbys[0];
    world.policy.is_paused = false;
    world.elect(leader);
    world.cut_links.extend(standbys.iter().map(|id| (primary, *id)));
    world.cut_links.insert((leader, primary));
    // The replication connections time out.
    world.node(primary).incarnation += 1;
    let deadline = world.now + RECOVERY_TIMEOUT_MS;
    while world.raft.latest().chosen.is_none() && world.now < deadline {
        world.step();
    }
    world.node(leader).coordinator = Coordinator::idle(world.now + 2000);
    let loses_promises = world.rng.once_in(2);
    for id in standbys[1..].iter().copied() {
        world.cut_links.remove(&(primary, id));
        if loses_promises {
            world.node(id).stop_manager();
            world.node(id).promise = EpochPromise::default();
            world.boot(&[id]);
        }
    }
    world.run_for(2000);
    world.cut_links.clear();
}

fn late_node(world: &mut World, primary: NodeId, standbys: &[NodeId]) {
    world.policy.is_paused = false;
    let reverted = world.rng.pick(&[primary, standbys[standbys.len() - 1]]).unwrap();
    let raft_index = world.raft.last_index();
    let (image, mut early) = world.write_without_minority(reverted, standbys);
    // The cluster forgets these elections too, and uses their epochs and timelines again.
    for _ in 0..world.rng.below(3) {
        let primary = world.primary();
        world.node(primary).stop_server();
        world.run_for(6000);
    }
    world.cut_power_of(&world.members());
    world.run_for(100);
    world.revert_disk(image);
    world.raft.truncate(raft_index);
    for node in &mut world.nodes {
        node.applied = raft_index;
    }
    let lost = world.permit_loss();
    early.push(reverted);
    world.boot_in_two_groups(&early);
    world.require_kept(lost);
}

/// The lost writes are so recent that the primary, which returns late, has not stored their position.
fn late_node_with_recent_writes(world: &mut World, primary: NodeId, standbys: &[NodeId]) {
    world.policy.is_paused = false;
    world.write_for_a_while();
    let reverted = standbys[standbys.len() - 1];
    let mut early = standbys[..standbys.len() / 2].to_vec();
    world.cut_power_of(&early);
    let image = world.peek(reverted).clone();
    let acknowledged = world.checks.acknowledged;
    while world.checks.acknowledged < acknowledged + 5 {
        world.step();
    }
    world.cut_power_of(&world.members());
    world.run_for(100);
    world.revert_disk(image);
    world.raft_term += SKIPPED_TERMS;
    let lost = world.permit_loss();
    early.push(reverted);
    world.boot_in_two_groups(&early);
    assert_ne!(world.primary(), primary);
    let elected = world.peek(world.primary()).data.as_ref().unwrap().end;
    if !world.wal.contains(elected, lost) {
        world.require_kept(lost);
    }
}

fn run(scenario: Scenario, seed: u64, mutant: Option<Mutant>, traced: bool) -> World {
    let mut world = World::new(seed, mutant, traced);
    if world.nodes.len() == 1 {
        return world;
    }
    assert!(world.run_until_healthy(BOOTSTRAP_TIMEOUT_MS), "seed {seed}");
    world.run_for(300);
    world.policy.is_paused = world.rng.once_in(2);
    let primary = world.primary();
    let mut standbys = world.members();
    standbys.retain(|id| *id != primary);
    scenario(&mut world, primary, &standbys);
    world.require_recovery();
    world
}

fn check(scenario: Scenario, mutants: &[Mutant]) {
    conclave_testkit_simulation::run_seeds(SEEDS, |seed| {
        if let Some(violation) = run(scenario, seed, None, false).checks.violation {
            let mut trace = run(scenario, seed, None, true).trace.unwrap_or_default();
            trace.retain(|line| !line.contains(": shows") && !line.contains(": releases"));
            let tail = trace[trace.len().saturating_sub(TRACE_TAIL)..].join("\n");
            panic!("seed {seed}: {violation}\n{tail}");
        }
    });
    for mutant in mutants {
        let mut violations = (0..SEEDS).filter_map(|seed| run(scenario, seed, Some(*mutant), false).checks.violation);
        let is_caught = violations.any(|violation| !violation.starts_with("the cluster"));
        assert!(is_caught, "{mutant:?} is not caught in {SEEDS} seeds");
    }
}

#[test]
fn any_one_disk_can_go_back_in_time() {
    check(any_disk, &[]);
}

#[test]
fn a_reverted_primary_does_not_continue_with_a_lagging_standby() {
    check(primary_and_lagging_standby, &[Mutant::RestartInPlace]);
}

#[test]
fn no_standby_acknowledges_for_a_primary_that_was_reverted_with_its_memory() {
    check(primary_with_memory, &[Mutant::TrustTimeline]);
}

#[test]
fn a_reverted_standby_does_not_outvote_the_node_that_has_its_commits() {
    check(only_acknowledging_standby, &[Mutant::TrustRestartedNodes]);
}

#[test]
fn an_election_waits_for_commits_that_a_reverted_data_directory_lacks() {
    check(only_data_directory, &[Mutant::IgnoreAcknowledged]);
}

#[test]
fn an_epoch_promise_holds_even_if_its_file_goes_back() {
    check(
        deposed_primary_returns,
        &[Mutant::LosePromise, Mutant::StreamAfterPromise],
    );
}

#[test]
fn cloned_nodes_lose_no_commits() {
    check(clone_and_original, &[]);
    check(clone_of_another_node, &[]);
}

#[test]
fn a_late_node_keeps_the_writes_that_the_cluster_has_lost() {
    check(late_node, &[Mutant::DiscardLostWrites]);
    check(late_node_with_recent_writes, &[Mutant::DiscardUncertainWal]);
}

#[test]
fn a_restarted_primary_is_elected_again_while_failover_is_paused() {
    let restart: Scenario = |world, primary, _| {
        let before = world.raft.latest().clone();
        world.policy.is_paused = true;
        world.node(primary).stop_server();
        world.require_recovery();
        assert_eq!(world.primary(), primary);
        assert!(world.raft.latest().last_epoch > before.last_epoch);
        assert!(world.raft.latest().last_timeline > before.last_timeline);
    };
    check(restart, &[]);
}

#[test]
fn a_network_fault_of_any_length_causes_no_clone() {
    let outage: Scenario = |world, _, _| {
        let clones = world.coverage["clone"];
        world.blocked_ports = world.members().into_iter().collect();
        let duration = world.rng.between(5_000, 20_000);
        world.run_for(duration);
        world.blocked_ports.clear();
        world.require_recovery();
        assert_eq!(world.coverage["clone"], clones);
    };
    check(outage, &[]);
}
