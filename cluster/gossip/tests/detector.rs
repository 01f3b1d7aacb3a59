//! Tests detectors on a simulated network. Links fail in either direction; datagrams are lost, delayed, duplicated and
//! replayed; and processes are killed, frozen and restarted.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_gossip::detector::{Detector, Heartbeat, Input, LinkFault, Liveness, Output, ProbeResult, Timing};
use proptest::prelude::*;

const TICK: Duration = Duration::from_millis(50);

/// A seeded, reproducible random number generator.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.next() % 100 < chance
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Frozen,
    Dead,
}

struct World {
    random: Random,
    now: Duration,
    nodes: BTreeMap<NodeId, (Detector, State)>,
    /// Directed links that drop all traffic.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Directed links that drop datagrams but allow TCP connections.
    cut_datagrams: BTreeSet<(NodeId, NodeId)>,
    loss: u64,
    in_flight: Vec<(Duration, Heartbeat)>,
    recorded: Vec<Heartbeat>,
}

impl World {
    fn new(seed: u64, count: u64) -> Self {
        let mut world = Self {
            random: Random(seed | 1),
            now: Duration::ZERO,
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            cut_datagrams: BTreeSet::new(),
            loss: 0,
            in_flight: Vec::new(),
            recorded: Vec::new(),
        };
        (1..=count).for_each(|id| world.start(NodeId(id), count));
        world
    }

    fn start(&mut self, id: NodeId, count: u64) {
        let mut detector = Detector::new(id, self.random.next(), Timing::default());
        detector.step(self.now, Input::Peers((1..=count).map(NodeId).collect()));
        self.nodes.insert(id, (detector, State::Running));
    }

    fn set(&mut self, id: NodeId, state: State) {
        self.nodes.get_mut(&id).unwrap().1 = state;
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += TICK;
            self.deliver();
            let running: Vec<NodeId> = self
                .nodes
                .iter()
                .filter(|(_, node)| node.1 == State::Running)
                .map(|(id, _)| *id)
                .collect();
            for id in running {
                let outputs = self.nodes.get_mut(&id).unwrap().0.step(self.now, Input::Tick);
                outputs.into_iter().for_each(|output| self.perform(output));
            }
        }
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Send(heartbeat) => {
                self.recorded.push(heartbeat.clone());
                let link = (heartbeat.from, heartbeat.to);
                if self.cut.contains(&link) || self.cut_datagrams.contains(&link) || self.random.percent(self.loss) {
                    return;
                }
                let delay = Duration::from_millis(self.random.next() % 80);
                if self.random.percent(self.loss / 2) {
                    self.in_flight.push((self.now + delay * 2, heartbeat.clone()));
                }
                self.in_flight.push((self.now + delay, heartbeat));
            }
            Output::Probe(heartbeat) => {
                let peer = heartbeat.to;
                let is_cut = self.cut.contains(&(heartbeat.from, peer)) || self.cut.contains(&(peer, heartbeat.from));
                let node = self.nodes.get_mut(&peer).unwrap();
                let result = match node.1 {
                    _ if is_cut => ProbeResult::NoResponse,
                    State::Running => node
                        .0
                        .handle_probe(self.now, &heartbeat)
                        .map_or(ProbeResult::NoResponse, ProbeResult::Heartbeat),
                    State::Frozen => ProbeResult::NoResponse,
                    State::Dead => ProbeResult::ConnectionRejected,
                };
                let prober = self.nodes.get_mut(&heartbeat.from).unwrap();
                prober.0.step(self.now, Input::ProbeFinished { peer, result });
            }
        }
    }

    fn deliver(&mut self) {
        let now = self.now;
        let (due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.in_flight)
            .into_iter()
            .partition(|(at, _)| *at <= now);
        self.in_flight = later;
        for (_, heartbeat) in due {
            let node = self.nodes.get_mut(&heartbeat.to).unwrap();
            match node.1 {
                State::Running => {
                    node.0.step(now, Input::Received(heartbeat));
                }
                // A frozen node's socket buffers the datagrams.
                State::Frozen => self.in_flight.push((now + TICK, heartbeat)),
                State::Dead => {}
            }
        }
    }

    fn liveness(&self, observer: u64, subject: u64) -> Liveness {
        self.view(observer, subject).verdict
    }

    fn view(&self, observer: u64, subject: u64) -> conclave_gossip::detector::PeerView {
        self.nodes[&NodeId(observer)].0.view(self.now)[&NodeId(subject)].clone()
    }

    fn input(&mut self, id: u64, input: Input) {
        let outputs = self.nodes.get_mut(&NodeId(id)).unwrap().0.step(self.now, input);
        outputs.into_iter().for_each(|output| self.perform(output));
    }

    /// Runs the world, and checks at every tick that no node blames the network.
    fn run_without_link_problems(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.run(TICK);
            for peer in self
                .nodes
                .values()
                .flat_map(|(detector, _)| detector.view(self.now).into_values())
            {
                assert_eq!(peer.link_fault, None, "at {:?}", self.now);
                assert_eq!(peer.loss_percent.unwrap_or(0), 0, "at {:?}", self.now);
            }
        }
    }

    /// Freezes or kills node 3, and brings it back.
    fn interrupt(&mut self, state: State, duration: Duration) {
        self.set(NodeId(3), state);
        self.run_without_link_problems(duration);
        match state {
            State::Dead => self.start(NodeId(3), 3),
            _ => self.set(NodeId(3), State::Running),
        }
        self.run_without_link_problems(SETTLE_TIME);
    }

    fn all_alive(&self) -> bool {
        self.nodes.values().all(|(detector, _)| {
            let view = detector.view(self.now);
            view.values()
                .all(|peer| peer.verdict == Liveness::Alive && peer.hears_us == Some(true))
        })
    }
}

const SETTLE_TIME: Duration = Duration::from_secs(3);

#[test]
fn only_unplanned_failures_count_and_none_is_blamed_on_the_network() {
    for seed in 1..20 {
        let mut world = World::new(seed * 7919, 3);
        world.run_without_link_problems(SETTLE_TIME);
        world.input(3, Input::Stopping);
        world.interrupt(State::Dead, SETTLE_TIME);
        world.interrupt(State::Frozen, Duration::from_millis(1200));
        for is_drill in [true, false] {
            world.input(1, Input::Drill(is_drill));
            world.interrupt(State::Dead, TICK * 3);
            world.interrupt(State::Dead, SETTLE_TIME);
            world.interrupt(State::Frozen, SETTLE_TIME);
        }
        assert_eq!(world.view(1, 3).recent_crashes, 2, "seed {seed}");
        assert_eq!(world.view(1, 3).recent_disconnections, 1, "seed {seed}");
        assert_eq!(world.view(3, 1).recent_disconnections, 0, "seed {seed}");
        world.now += Duration::from_secs(600);
        world.run(SETTLE_TIME);
        assert_eq!(world.view(1, 3).recent_crashes, 0, "seed {seed}");
    }
}

#[test]
fn a_planned_restart_is_no_crash_while_datagrams_are_blocked() {
    let mut world = World::new(7919, 3);
    world.cut_datagrams.insert((NodeId(3), NodeId(1)));
    world.run(SETTLE_TIME);
    world.input(3, Input::Stopping);
    world.set(NodeId(3), State::Dead);
    world.run(SETTLE_TIME);
    world.start(NodeId(3), 3);
    world.run(SETTLE_TIME);
    assert_eq!(world.view(1, 3).verdict, Liveness::Lossy);
    assert_eq!(world.view(1, 3).recent_crashes, 0);
}

#[test]
fn packet_loss_is_reported_for_as_long_as_it_lasts() {
    for seed in 1..10 {
        let mut world = World::new(seed * 7919, 2);
        world.loss = 10;
        world.run(Duration::from_secs(60));
        for _ in 0..60 {
            world.run(Duration::from_secs(1));
            let peer = world.view(1, 2);
            assert!(peer.has_packet_loss, "seed {seed}: {peer:?}");
            assert!((3..=18).contains(&peer.loss_percent.unwrap()), "seed {seed}: {peer:?}");
        }
        world.loss = 0;
        world.run(Duration::from_secs(65));
        assert!(!world.view(1, 2).has_packet_loss, "seed {seed}");
    }
}

#[test]
fn only_a_cut_in_one_direction_is_called_one_way() {
    let not_receiving = Some(LinkFault::NotReceiving { witness: NodeId(3) });
    let mut world = World::new(1, 3);
    world.run(SETTLE_TIME);
    world.cut.insert((NodeId(1), NodeId(2)));
    world.run(SETTLE_TIME * 2);
    assert_eq!(world.view(1, 2).link_fault, Some(LinkFault::OneWay));
    assert_eq!(world.view(2, 1).link_fault, not_receiving);
    world.cut.insert((NodeId(2), NodeId(1)));
    world.run(SETTLE_TIME * 2);
    assert_eq!(world.view(1, 2).link_fault, not_receiving);
    world.cut.clear();
    world.run(SETTLE_TIME);
    world.run_without_link_problems(SETTLE_TIME);
}

proptest! {
    #[test]
    fn connected_network_suspects_no_peer(seed: u64, count in 2..6_u64, loss in 0..11_u64) {
        let mut world = World::new(seed, count);
        world.loss = loss;
        world.run(SETTLE_TIME);
        for _ in 0..100 {
            world.run(TICK * 4);
            prop_assert!(loss > 0 || world.all_alive());
            // Four consecutive heartbeats are lost once in ten thousand times. The TCP probe then still reaches the
            // peer.
            for (detector, _) in world.nodes.values() {
                let view = detector.view(world.now);
                prop_assert!(view.values().all(|peer| matches!(peer.verdict, Liveness::Alive | Liveness::Lossy)));
            }
        }
        prop_assert!(world.view(1, 2).round_trip.unwrap() < Duration::from_millis(300));
    }

    #[test]
    fn dead_peer_is_gone_and_frozen_peer_is_suspected_until_recovery(seed: u64, loss in 0..11_u64, is_dead: bool) {
        let mut world = World::new(seed, 3);
        world.loss = loss;
        world.run(SETTLE_TIME);
        world.set(NodeId(3), if is_dead { State::Dead } else { State::Frozen });
        world.run(Duration::from_millis(1_600));
        let expected = if is_dead { Liveness::Gone } else { Liveness::Suspected };
        for of in [1, 2] {
            prop_assert_eq!(world.liveness(of, 3), expected);
            prop_assert_eq!(world.view(of, 3).hears_us, None);
            prop_assert!(matches!(world.liveness(of, 3 - of), Liveness::Alive | Liveness::Lossy));
        }
        if is_dead {
            world.start(NodeId(3), 3);
        } else {
            world.set(NodeId(3), State::Running);
        }
        world.loss = 0;
        world.run(SETTLE_TIME);
        prop_assert!(world.all_alive());
    }

    #[test]
    fn one_way_partition_is_detected_at_both_ends(seed: u64, only_datagrams: bool) {
        let mut world = World::new(seed, 3);
        world.run(SETTLE_TIME);
        let way = (NodeId(1), NodeId(2));
        if only_datagrams { world.cut_datagrams.insert(way) } else { world.cut.insert(way) };
        world.run(SETTLE_TIME);
        let expected = if only_datagrams { Liveness::Lossy } else { Liveness::Suspected };
        prop_assert_eq!(world.liveness(2, 1), expected);
        prop_assert_eq!(world.liveness(1, 2), Liveness::Alive);
        prop_assert_eq!(world.view(1, 2).hears_us, Some(false));
        // The third node receives heartbeats from both, and learns from them which peers each can reach.
        prop_assert_eq!(world.liveness(3, 1), Liveness::Alive);
        prop_assert!(!world.view(3, 2).hears.contains(&NodeId(1)));
        prop_assert!(world.view(3, 1).hears.contains(&NodeId(2)));
        world.cut.clear();
        world.cut_datagrams.clear();
        world.run(SETTLE_TIME);
        prop_assert!(world.all_alive());
    }

    #[test]
    fn replayed_heartbeats_do_not_keep_a_peer_alive(seed: u64) {
        let mut world = World::new(seed, 3);
        world.run(SETTLE_TIME);
        world.set(NodeId(3), State::Dead);
        let recorded: Vec<Heartbeat> = world.recorded.iter().filter(|beat| beat.from == NodeId(3)).cloned().collect();
        for _ in 0..40 {
            world.run(TICK);
            let at = usize::try_from(world.random.next()).unwrap() % recorded.len();
            world.in_flight.push((world.now, recorded[at].clone()));
            world.in_flight.push((world.now, recorded[recorded.len() - 1].clone()));
        }
        prop_assert_eq!(world.liveness(1, 3), Liveness::Gone);
        // Replayed heartbeats also have no effect after the node has restarted.
        world.start(NodeId(3), 3);
        for _ in 0..60 {
            world.run(TICK);
            let at = usize::try_from(world.random.next()).unwrap() % recorded.len();
            world.in_flight.push((world.now, recorded[at].clone()));
        }
        prop_assert!(world.all_alive());
    }

    #[test]
    fn all_peers_are_alive_after_any_faults_end(
        seed: u64,
        events in prop::collection::vec((0..6_u8, 1..4_u64, 1..4_u64), 0..30),
    ) {
        let mut world = World::new(seed, 3);
        for (event, a, b) in events {
            let way = (NodeId(a), NodeId(b));
            match event {
                0 => { world.cut.insert(way); }
                1 => { world.cut.remove(&way); }
                2 => world.set(NodeId(a), State::Frozen),
                3 => world.set(NodeId(a), State::Dead),
                4 => world.start(NodeId(a), 3),
                _ => world.loss = b * 20,
            }
            world.run(TICK * 7);
        }
        world.cut.clear();
        world.loss = 0;
        for id in 1..4 {
            if world.nodes[&NodeId(id)].1 == State::Dead {
                world.start(NodeId(id), 3);
            } else {
                world.set(NodeId(id), State::Running);
            }
        }
        world.run(SETTLE_TIME);
        prop_assert!(world.all_alive());
    }
}
