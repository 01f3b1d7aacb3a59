//! Deterministic simulation that runs the coordinator's and driver's decision logic against a model of PostgreSQL, Raft
//! and the network, with fault injection.
//!
//! The production code under test is `coordinator::decide`, `tracking`, `DatabaseState::apply`, `wal_comparison`,
//! `EpochPromise`, `DriverState::observe` and `step`, and `SyncQuorum::compute`. One seed determines the whole run. A
//! run has two phases. The first injects faults and verifies the invariants in `checks` after every step. The second
//! has no faults, and the cluster must converge to one serving primary, streaming standbys, and identical WAL that
//! contains every acknowledged commit.
//!
//! `CONCLAVE_SIM_SEED=7` replays a seed and prints its trace. `CONCLAVE_SIM_SEEDS=100000` sets the number of seeds to
//! run.

mod checks;
mod comparison;
mod coordinator_task;
mod database;
mod driver_task;
mod faults;
mod member_changes;
mod mutants;
mod node;
mod quorum_probe;
mod raft;
mod reverted_nodes;
mod rng;
mod scenarios;
mod server;
mod tests;
mod wal;
mod world;

use std::collections::BTreeMap;

use server::Server;
use wal::Record;
use world::{Mutant, World};

/// Duration of the fault injection phase, in simulated milliseconds.
const FAULT_PHASE_MS: u64 = 16_000;
/// Timeout for the cluster to recover after the faults end.
const RECOVERY_TIMEOUT_MS: u64 = 120_000;
/// Timeout for the cluster to bootstrap.
const BOOTSTRAP_TIMEOUT_MS: u64 = 60_000;

/// The result of a run.
struct Outcome {
    violation: Option<String>,
    trace: Vec<String>,
    coverage: BTreeMap<&'static str, u64>,
    acknowledged: u64,
}

fn run(seed: u64, mutant: Option<Mutant>, traced: bool) -> Outcome {
    let mut world = match seed % 7 {
        1 => World::with_data_nodes(seed, 2, mutant, traced),
        2 => World::with_data_nodes(seed, 4, mutant, traced),
        _ => World::new(seed, mutant, traced),
    };
    // One node bootstraps the cluster, which then grows either before or during fault injection.
    while world.raft.latest().replication_config.is_none() {
        world.step();
    }
    let grows_before_faults = !world.rng.once_in(5);
    if grows_before_faults && !world.run_until_healthy(BOOTSTRAP_TIMEOUT_MS) {
        world
            .checks
            .fail(format!("the cluster did not bootstrap: {}", world.summary()));
    }
    world.checks.may_report_loss = !grows_before_faults;
    world.faults_enabled = true;
    let end = world.now + FAULT_PHASE_MS;
    let fault_odds = world.rng.between(8, 60);
    while world.now < end && world.checks.violation.is_none() {
        world.inject_scheduled_fault();
        if world.rng.once_in(fault_odds) {
            world.inject_random_fault();
        }
        world.step();
    }
    if world.checks.violation.is_none() {
        world.require_service_from_a_majority();
    }
    world.heal_all();
    let healthy = world.run_until_healthy(RECOVERY_TIMEOUT_MS);
    if !healthy && world.has_lost_majority() {
        world.count("majority lost");
        return world.outcome();
    }
    if !healthy {
        world
            .checks
            .fail(format!("the cluster does not recover: {}", world.summary()));
    }
    let acknowledged = world.checks.acknowledged;
    if world.checks.violation.is_none() && !world.accepts_writes(acknowledged) {
        world
            .checks
            .fail(format!("the cluster takes no writes: {}", world.summary()));
    }
    world.outcome()
}

impl World {
    fn outcome(self) -> Outcome {
        Outcome {
            violation: self.checks.violation,
            trace: self.trace.unwrap_or_default(),
            coverage: self.coverage,
            acknowledged: self.checks.acknowledged,
        }
    }

    /// Returns whether no majority of the quorum members has usable data, because an operator removed one node and a
    /// rewind was interrupted on another. The cluster cannot recover from that and can only report it.
    fn has_lost_majority(&self) -> bool {
        let Some(config) = &self.raft.latest().replication_config else {
            return false;
        };
        let nodes = || config.quorum_members.iter().map(|id| self.peek(*id));
        let with_data = nodes()
            .filter(|node| node.member && node.data.is_some() && !node.rewind_incomplete)
            .count();
        with_data < config.quorum().majority() && nodes().any(|node| !node.member)
    }

    /// Steps until the cluster is healthy or an invariant is violated. Returns `false` on timeout.
    fn run_until_healthy(&mut self, timeout: u64) -> bool {
        let end = self.now + timeout;
        self.writing = false;
        while self.now < end && self.checks.violation.is_none() {
            self.step();
            if self.is_healthy() {
                self.writing = true;
                return true;
            }
        }
        self.writing = true;
        self.checks.violation.is_some()
    }

    fn accepts_writes(&mut self, before: u64) -> bool {
        let end = self.now + 20_000;
        while self.now < end && self.checks.violation.is_none() {
            self.step();
            if self.checks.acknowledged > before + 3 {
                return true;
            }
        }
        self.checks.violation.is_some()
    }

    /// Returns whether the configured primary serves clients, all other nodes stream from it, and all nodes have
    /// identical WAL.
    fn is_healthy(&self) -> bool {
        let state = self.raft.latest();
        let (Some(config), None) = (&state.replication_config, &state.change) else {
            return false;
        };
        if self.raft.voters.contains(&config.primary) && config.quorum_members != self.raft.voters {
            return false;
        }
        if config.quorum_members != self.current_members().all {
            return false;
        }
        let primary = self.peek(config.primary);
        if primary.gates.serving != Some(config.epoch) || !matches!(primary.server, Server::Primary(_)) {
            return false;
        }
        let wal_end = |node: &node::Node| -> Option<Record> { node.data.as_ref().map(|data| data.flushed) };
        let end = wal_end(primary);
        let follows = |node: &node::Node| match &node.server {
            Server::Recovery(recovery) => recovery
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.from == config.primary && !receiver.disconnected),
            _ => false,
        };
        let has_all_commits = end.is_some_and(|end| self.wal.contains(end, self.checks.required_wal));
        let others = self
            .nodes
            .iter()
            .filter(|node| node.member && node.id != config.primary);
        has_all_commits && others.into_iter().all(|node| follows(node) && wal_end(node) == end)
    }

    /// Describes the cluster's state for a failure message.
    fn summary(&self) -> String {
        let state = self.raft.latest();
        let nodes: Vec<String> = self
            .nodes
            .iter()
            .filter(|node| node.member)
            .map(|node| {
                let wal_end = node
                    .data
                    .as_ref()
                    .map(|data| (self.wal.timeline(data.end), self.wal.lsn(data.end)));
                let server = match &node.server {
                    Server::Off => "off",
                    Server::Recovery(_) => "standby",
                    Server::Primary(_) => "primary",
                };
                format!(
                    "{} {:?} {server} log {wal_end:?} gates {:?} pledge {:?} task {:?} half {} {:?}",
                    node.id,
                    node.manager,
                    node.gates,
                    node.promise,
                    node.task,
                    node.rewind_incomplete,
                    node.observation
                )
            })
            .collect();
        format!(
            "rule {:?} change {:?}\n  {}",
            state.replication_config,
            state.change,
            nodes.join("\n  ")
        )
    }
}
