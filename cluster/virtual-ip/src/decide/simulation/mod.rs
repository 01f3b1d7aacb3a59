//! Runs the assigner, the holders and the probers against a model of Raft, of the kernels, of the users' network and of
//! one client's neighbour cache.

mod probes;

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_status::Reachability;
use conclave_status::details::Eligibility;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{Action, Admission, Assigner, Assignment, CONFIRMATION_TIMEOUT, Holder, LIFETIME, Observation, Responses};
use probes::Network;

const NODES: usize = 3;
const TICK: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Killed,
    Frozen,
    CutOff,
}

#[derive(Debug)]
struct Node {
    holder: Holder,
    fault: Option<Fault>,
    eligibility: Eligibility,
    applied: Assignment,
    /// A read whose step runs one tick later, so that a fault can come between the two.
    read: Option<(Assignment, Option<Duration>)>,
    next_step: Duration,
    /// The time at which the kernel removes the address.
    address_until: Duration,
    /// The last time at which the node had the assignment and a quorum.
    entitled_at: Duration,
    admission: Admission,
    /// The start and the end of each running request.
    requests: Vec<(Duration, Duration)>,
}

#[derive(Debug)]
struct World {
    seed: u64,
    random: StdRng,
    now: Duration,
    nodes: Vec<Node>,
    leader: usize,
    assigner: Assigner,
    committed: Assignment,
    /// The expected and the next assignment of each proposal that is on its way.
    proposals: Vec<(Assignment, Assignment)>,
    /// The node to which the client sends its packets.
    neighbour: usize,
    cut_requests: usize,
    has_overlapped: bool,
    network: Network,
}

fn id(index: usize) -> NodeId {
    NodeId(index as u64)
}

impl World {
    fn new(seed: u64) -> Self {
        let node = |index| Node {
            holder: Holder::new(id(index)),
            fault: None,
            eligibility: Eligibility::Ready,
            applied: Assignment::default(),
            read: None,
            next_step: Duration::ZERO,
            address_until: Duration::ZERO,
            entitled_at: Duration::ZERO,
            admission: Admission::Open,
            requests: Vec::new(),
        };
        let mut world = Self {
            seed,
            random: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            nodes: (0..NODES).map(node).collect(),
            leader: 0,
            assigner: Assigner::new(id(0)),
            committed: Assignment::default(),
            proposals: Vec::new(),
            neighbour: 0,
            cut_requests: 0,
            has_overlapped: false,
            network: Network::default(),
        };
        world.run(Duration::from_secs(2));
        world
    }

    fn has_quorum(&self, index: usize) -> bool {
        let working = self.nodes.iter().filter(|node| node.fault.is_none()).count();
        working > NODES / 2 && self.nodes[index].fault.is_none() && self.nodes[self.leader].fault.is_none()
    }

    fn holders(&self) -> Vec<usize> {
        (0..NODES)
            .filter(|index| self.nodes[*index].address_until > self.now)
            .collect()
    }

    fn elect(&mut self, leader: usize) {
        self.leader = leader;
        self.assigner = Assigner::new(id(leader));
        self.network.tracker = Default::default();
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += TICK;
            self.run_leader();
            for index in 0..NODES {
                self.run_node(index);
                self.run_prober(index);
            }
            self.run_client();
            let holders = self.holders();
            self.has_overlapped |= holders.len() > 1;
            for index in holders {
                let limit = self.nodes[index].entitled_at + CONFIRMATION_TIMEOUT.get() + LIFETIME.get();
                assert!(self.now <= limit, "seed {}: a deposed node has the address", self.seed);
            }
        }
    }

    fn run_leader(&mut self) {
        if !self.has_quorum(self.leader) {
            let candidate = self.random.random_range(0..NODES);
            self.elect(candidate);
            return;
        }
        for (expected, next) in std::mem::take(&mut self.proposals) {
            match self.random.random_range(0..10) {
                0..2 => self.proposals.push((expected, next)),
                2..9 if self.committed == expected => self.committed = next,
                _lost_or_rejected => {}
            }
        }
        self.update_reachability();
        let reachability = &self.network.reachability;
        let own = self.nodes[self.leader].eligibility;
        let mut responses = Responses::from([(id(self.leader), own)]);
        for (index, node) in self.nodes.iter().enumerate() {
            if node.fault.is_none()
                && self
                    .assigner
                    .needs_response(id(index), own, self.committed, reachability)
            {
                responses.insert(id(index), node.eligibility);
            }
        }
        if let Some(next) = self.assigner.decide(self.now, self.committed, &responses, reachability) {
            self.proposals.push((self.committed, next));
        }
    }

    fn run_node(&mut self, index: usize) {
        let now = self.now;
        let has_quorum = self.has_quorum(index);
        let node = &mut self.nodes[index];
        node.requests.retain(|(_, end)| *end > now);
        if node.fault == Some(Fault::Killed) {
            node.holder = Holder::new(id(index));
            node.read = None;
            node.requests.clear();
        }
        if matches!(node.fault, Some(Fault::Killed | Fault::Frozen)) {
            return;
        }
        if has_quorum && self.committed.holder == Some(id(index)) {
            node.entitled_at = now;
        }
        let Some((assignment, confirmed_at)) = node.read.take() else {
            if has_quorum && node.applied != self.committed {
                node.applied = self.committed;
                node.next_step = now;
            }
            node.read = (now >= node.next_step).then_some((node.applied, has_quorum.then_some(now)));
            return;
        };
        let actions = node.holder.step(&Observation {
            now,
            assignment,
            confirmed_at,
            eligibility: node.eligibility,
            oldest_connection: node.requests.first().map(|(start, _)| now - *start),
        });
        node.next_step = now + node.holder.next_delay(now, assignment);
        for action in actions {
            match action {
                Action::Renew => node.address_until = now + LIFETIME.get(),
                Action::Announce if self.random.random_bool(0.1) => {}
                Action::Announce => self.neighbour = index,
                Action::SetAdmission(admission) => node.admission = admission,
                Action::Release => {
                    node.address_until = now;
                    node.admission = Admission::Open;
                    self.cut_requests += std::mem::take(&mut node.requests).len();
                }
                Action::HandOver(next) => self.proposals.push((assignment, next)),
            }
        }
    }

    /// Sends short requests, and sometimes resolves the address again, to which any kernel that has it may respond.
    fn run_client(&mut self) {
        let responder = self.random.random_range(0..NODES);
        if self.nodes[responder].address_until > self.now && self.random.random_bool(0.05) {
            self.neighbour = responder;
        }
        let length = TICK * self.random.random_range(1..8);
        self.send_request(length);
    }

    fn send_request(&mut self, length: Duration) {
        let node = &mut self.nodes[self.neighbour];
        if node.address_until > self.now && node.admission != Admission::Closed {
            node.requests.push((self.now, self.now + length));
        }
    }

    /// Checks that the best node gets the address, that the client reaches it, and that it then stays there.
    fn assert_settles(&mut self) {
        self.run(Duration::from_secs(40));
        let reachable = (0..NODES).filter(|index| self.has_quorum(*index));
        let best = reachable.map(|index| self.nodes[index].eligibility).min();
        match best.filter(|best| *best < Eligibility::Stopping) {
            None => assert!(self.holders().is_empty(), "{self:#?}"),
            Some(best) => {
                assert_eq!(self.holders(), [self.neighbour], "{self:#?}");
                assert_eq!(self.nodes[self.neighbour].eligibility, best, "{self:#?}");
            }
        }
        let settled = self.committed;
        self.run(Duration::from_secs(10));
        assert_eq!(self.committed, settled, "{self:#?}");
    }
}

#[test]
fn the_virtual_ip_settles_on_the_best_node_after_random_faults() {
    conclave_testkit_simulation::run_seeds(20, |seed| {
        let mut world = World::new(seed);
        for step in 1..=45 {
            let index = world.random.random_range(0..NODES);
            let node = &mut world.nodes[index];
            match world.random.random_range(0..16) {
                0 => node.fault = Some(Fault::Killed),
                1 => node.fault = Some(Fault::Frozen),
                2 => node.fault = Some(Fault::CutOff),
                3 => node.eligibility = Eligibility::Drained,
                4 => node.eligibility = Eligibility::Unready,
                5 => node.eligibility = Eligibility::Stopping,
                6 => node.eligibility = Eligibility::Unable,
                7 => node.eligibility = Eligibility::NoBroker,
                8..10 => node.eligibility = Eligibility::Ready,
                10..14 => node.fault = None,
                _ => world.elect(index),
            }
            let pause = TICK * world.random.random_range(1..60);
            world.run(pause);
            if step % 15 == 0 {
                world.assert_settles();
            }
        }
    });
}

#[test]
fn planned_moves_of_the_virtual_ip_cut_no_request() {
    conclave_testkit_simulation::run_seeds(20, |seed| {
        let mut world = World::new(seed);
        for eligibility in [
            Eligibility::Ready,
            Eligibility::NoBroker,
            Eligibility::Drained,
            Eligibility::Stopping,
        ] {
            let holder = world.holders()[0];
            let length = Duration::from_secs(world.random.random_range(1..20));
            world.send_request(length);
            world.nodes[holder].eligibility = eligibility;
            let pause = TICK * world.random.random_range(0..40);
            world.run(pause);
            let leader = (holder + world.random.random_range(1..NODES)) % NODES;
            world.elect(leader);
            world.assert_settles();
            assert_eq!(world.holders(), [leader], "seed {seed}");
            assert_eq!((world.cut_requests, world.has_overlapped), (0, false), "seed {seed}");
            assert!(
                !world.network.has_failed,
                "seed {seed}: a planned move counts as a failure"
            );
            world.nodes[holder].eligibility = Eligibility::Ready;
        }
    });
}

#[test]
fn a_new_leader_takes_the_virtual_ip_from_a_silent_holder_in_its_first_round() {
    let current = Assignment::default().moved_to(id(0));
    let responses = Responses::from([(id(1), Eligibility::Ready)]);
    let next = Assigner::new(id(1)).decide(Duration::ZERO, current, &responses, &Reachability::default());
    assert_eq!(next, Some(current.moved_to(id(1))));
}

#[test]
fn a_holder_that_never_hands_over_loses_the_virtual_ip() {
    let current = Assignment::default().moved_to(id(0));
    let responses = Responses::from([(id(0), Eligibility::Ready), (id(1), Eligibility::Ready)]);
    let mut assigner = Assigner::new(id(1));
    let requested = assigner
        .decide(Duration::ZERO, current, &responses, &Reachability::default())
        .unwrap();
    assert_eq!(
        assigner.decide(super::DRAIN_TIMEOUT, requested, &responses, &Reachability::default()),
        None
    );
    let forced = assigner.decide(
        super::planned_move_timeout(),
        requested,
        &responses,
        &Reachability::default(),
    );
    assert_eq!(forced, Some(requested.moved_to(id(1))));
}
