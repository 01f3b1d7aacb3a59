//! The users' network and the nodes' probes in the simulation, and the tests of the faults that only they can see.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_status::Reachability;
use jiff::Timestamp;
use rand::Rng;

use super::{Fault, NODES, World, id};
use crate::decide::reachability::RETRY_INTERVAL;
use crate::decide::{Admission, PortResult, Ports, ProbeReport, Prober, Probes, ReachabilityTracker};

const REST: u16 = 443;
const AGENTS: u16 = 53333;
const SETTLE_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Network {
    /// For each node, the ports on which the address does not work while it is there.
    blocked: [BTreeSet<u16>; NODES],
    /// The nodes whose own requests do not arrive.
    is_muted: [bool; NODES],
    probers: [Prober; NODES],
    next_probe: [Duration; NODES],
    /// The reports in the cluster state.
    reports: [ProbeReport; NODES],
    pub(super) tracker: ReachabilityTracker,
    pub(super) reachability: Reachability,
    pub(super) has_failed: bool,
}

fn ports() -> Ports {
    Ports {
        rest: REST,
        all: [REST, AGENTS].into(),
    }
}

impl World {
    fn responds(&self, port: u16) -> bool {
        let node = &self.nodes[self.neighbour];
        let is_running = matches!(node.fault, None | Some(Fault::CutOff));
        let is_listening = node.address_until > self.now && node.admission != Admission::Closed;
        is_running && is_listening && !self.network.blocked[self.neighbour].contains(&port)
    }

    fn current_reports(&self) -> Vec<ProbeReport> {
        let live = (0..NODES).filter(|index| self.nodes[*index].fault.is_none());
        let reports = live.map(|index| self.network.reports[index].clone());
        reports.filter(|report| report.epoch == self.committed.epoch).collect()
    }

    pub(super) fn update_reachability(&mut self) {
        let probes = Probes {
            now: self.now,
            clock: Timestamp::UNIX_EPOCH + self.now,
            ports: &ports(),
            assignment: self.committed,
            reports: &self.current_reports(),
        };
        let network = &mut self.network;
        network.reachability = network.tracker.update(&network.reachability, &probes);
        network.has_failed |= network.reachability.failure.is_some();
    }

    pub(super) fn run_prober(&mut self, index: usize) {
        let now = self.now;
        let assignment = self.nodes[index].applied;
        let mut prober = std::mem::take(&mut self.network.probers[index]);
        if !self.has_quorum(index) || prober.report().epoch != assignment.epoch {
            self.network.probers[index] = Prober::new(None, assignment.epoch);
            self.network.next_probe[index] = now;
            return;
        }
        if assignment.holder == Some(id(index)) {
            let unreachable = ProbeReport::ports_with(&self.current_reports(), PortResult::Unreachable);
            let is_user_served = self.neighbour == index && self.responds(REST);
            let connections = BTreeMap::from_iter(is_user_served.then_some((REST, now)));
            prober.answer_failures(
                now,
                &unreachable,
                &connections,
                &self.network.reachability.confirmed_ports,
            );
        } else if assignment.successor.is_none() && now >= self.network.next_probe[index] {
            for port in prober.due_ports(now, &ports()) {
                let is_reached = self.responds(port) && !self.network.is_muted[index];
                let result = if is_reached {
                    PortResult::Reached
                } else {
                    PortResult::Unreachable
                };
                prober.record(port, result, now, now);
            }
            self.network.next_probe[index] = now + prober.next_delay();
        }
        self.network.reports[index] = prober.report().clone();
        self.network.probers[index] = prober;
    }

    /// Runs for a time, and returns how often the address has moved.
    fn count_moves(&mut self, duration: Duration) -> usize {
        let end = self.now + duration;
        let mut moves = 0;
        while self.now < end {
            let holder = self.committed.holder;
            self.run(super::TICK);
            moves += usize::from(self.committed.holder != holder);
        }
        moves
    }
}

#[test]
fn the_virtual_ip_reaches_a_node_on_which_it_works_and_stays_there() {
    conclave_testkit_simulation::run_seeds(20, |seed| {
        let mut world = World::new(seed);
        world.run(SETTLE_TIME);
        let working = world.random.random_range(0..NODES);
        for index in (0..NODES).filter(|index| *index != working) {
            let faults = [vec![], vec![AGENTS], vec![REST], vec![REST, AGENTS]];
            world.network.blocked[index].extend(&faults[world.random.random_range(0..faults.len())]);
        }
        for _ in 0..5 {
            let leader = world.random.random_range(0..NODES);
            world.elect(leader);
            world.run(SETTLE_TIME);
            assert!(world.responds(REST) && world.responds(AGENTS), "{world:#?}");
            assert_eq!(world.network.reachability.failure, None, "seed {seed}");
            assert_eq!(world.count_moves(SETTLE_TIME), 0, "seed {seed}");
        }
    });
}

#[test]
fn the_virtual_ip_does_not_flap_if_it_works_nowhere() {
    conclave_testkit_simulation::run_seeds(5, |seed| {
        let mut world = World::new(seed);
        world.run(SETTLE_TIME);
        world.network.blocked.fill([REST, AGENTS].into());
        assert_eq!(world.count_moves(SETTLE_TIME), NODES, "seed {seed}");
        assert!(world.network.reachability.is_outage());
        world.elect(1);
        assert_eq!(world.count_moves(RETRY_INTERVAL - SETTLE_TIME), 0, "seed {seed}");
        assert_eq!(world.committed.holder, Some(id(0)));

        // A repair of another node is found in the next round of attempts.
        world.network.blocked[2].clear();
        world.run(2 * SETTLE_TIME);
        assert_eq!(
            (world.holders(), world.network.reachability.is_outage()),
            (vec![2], false)
        );
    });
}

#[test]
fn a_port_that_has_never_worked_does_not_move_the_virtual_ip() {
    let mut world = World::new(1);
    world.network = Network::default();
    world.network.blocked.fill([AGENTS].into());
    assert_eq!(world.count_moves(2 * RETRY_INTERVAL), 0);
    assert!(!world.network.has_failed);
}

#[test]
fn a_fault_of_the_probing_nodes_does_not_move_the_virtual_ip_away_from_its_users() {
    let mut world = World::new(1);
    world.run(SETTLE_TIME);
    for muted in [1, 2] {
        world.network.is_muted[muted] = true;
        assert_eq!(world.count_moves(SETTLE_TIME), 0);
        assert!(!world.network.has_failed);
        assert_eq!(world.network.reachability.is_overruled, muted == 2);
    }
}

#[test]
fn after_a_failure_the_virtual_ip_returns_to_a_node_on_which_it_has_worked() {
    let mut world = World::new(1);
    world.elect(2);
    world.run(SETTLE_TIME);
    world.network.reachability.proven = [id(2)].into();
    world.network.blocked[..2].fill([REST, AGENTS].into());
    world.elect(1);
    assert_eq!(world.count_moves(SETTLE_TIME), 2);
    world.elect(0);
    assert_eq!((world.count_moves(SETTLE_TIME), world.holders()), (0, vec![2]));
}
