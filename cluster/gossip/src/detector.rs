//! The failure detector: a state machine without sockets, clock or randomness.
//!
//! The caller passes in the time as the duration since its start. The time may stand still or jump ahead, but must not
//! go backwards.
//!
//! **Replay protection.** A heartbeat is accepted only if it cannot be an old one. Within an incarnation the sequence
//! number must increase, and a new incarnation is trusted only after one of its heartbeats has echoed one of *this
//! node's* recent heartbeats. An attacker who replays recorded traffic therefore cannot make a node appear alive.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use conclave_cluster_state::NodeId;

use crate::packet_loss::LossMeter;

/// Number of recent heartbeats per peer that are remembered. An echo of one of them proves that the peer's heartbeat is
/// fresh.
const SENT_HISTORY_LEN: usize = 32;
/// A link fault is reported after this many timeouts. The nodes' views differ briefly whenever one starts or stops.
const LINK_FAULT_TIMEOUTS: u32 = 2;
/// A silence of this many timeouts counts as a disconnection.
const DISCONNECTION_TIMEOUTS: u32 = 2;
/// The period over which a peer's failures count as recent.
const FAILURE_WINDOW: Duration = Duration::from_secs(600);

/// The detector's intervals and timeout.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Interval between heartbeats.
    pub heartbeat_interval: Duration,
    /// Time without a heartbeat after which a peer is suspected. It spans several intervals, so that one lost datagram
    /// has no effect.
    pub timeout: Duration,
    /// Interval between TCP probes of a peer whose heartbeats do not arrive.
    pub probe_interval: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(250),
            timeout: Duration::from_millis(1000),
            probe_interval: Duration::from_millis(1000),
        }
    }
}

/// Health summary that a node includes in its heartbeats.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HealthSummary {
    /// One-minute load average, multiplied by 100.
    pub load: u64,
    /// Number of unhealthy components on the node.
    pub faults: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    pub from: NodeId,
    pub to: NodeId,
    /// Random ID that changes each time the sender starts.
    pub incarnation: u64,
    /// Number that increases with every heartbeat of an incarnation.
    pub sequence: u64,
    /// Counts the datagrams to this recipient. It is 0 over TCP.
    pub datagram_number: u64,
    /// Whether the sender has begun a planned stop or restart.
    pub is_stopping: bool,
    /// The last heartbeat that the sender received from the recipient.
    pub echo: Option<Echo>,
    /// The peers from which the sender receives heartbeats.
    pub hears: BTreeSet<NodeId>,
    /// The sender's health summary.
    pub facts: HealthSummary,
}

/// Identifies the last heartbeat received from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo {
    /// Incarnation of that heartbeat's sender.
    pub incarnation: u64,
    /// Sequence number of that heartbeat.
    pub sequence: u64,
    /// Time from that heartbeat's arrival until the echo was sent.
    pub held_for: Duration,
}

/// The detected state of a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Liveness {
    /// No heartbeat has arrived yet, and the timeout has not expired.
    #[default]
    Unknown,
    /// The peer's heartbeats arrive.
    Alive,
    /// The peer's heartbeats do not arrive, but it responds over TCP, so datagrams are being lost.
    Lossy,
    /// Neither heartbeats nor probe responses arrive. The peer is frozen, its machine is down, or the network is
    /// partitioned.
    Suspected,
    /// The peer's machine refuses the connection, so the process has exited.
    Gone,
}

/// A fault of the network between this node and a running peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// The peer responds over TCP, but its datagrams do not arrive.
    DatagramsBlocked,
    /// The peer's heartbeats reach the witness, but not this node. The state of the other direction is unknown.
    NotReceiving { witness: NodeId },
    /// The peer's heartbeats arrive, but it does not receive this node's.
    OneWay,
}

/// Result of a TCP probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeResult {
    /// The peer responded with a heartbeat.
    Heartbeat(Heartbeat),
    /// The connection was refused.
    ConnectionRejected,
    /// The probe timed out or failed for another reason.
    NoResponse,
}

/// An event for the detector.
#[derive(Debug, Clone)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// The current set of nodes.
    Peers(BTreeSet<NodeId>),
    /// This node's current health summary.
    Health(HealthSummary),
    /// A heartbeat datagram arrived.
    Received(Heartbeat),
    /// Whether a drill is running. Its faults do not count as failures of a peer.
    Drill(bool),
    /// This node has begun a planned stop or restart.
    Stopping,
    /// A probe with full-size packets finished.
    PacketSizeProbed { peer: NodeId, result: Option<bool> },
    /// A TCP probe finished.
    ProbeFinished { peer: NodeId, result: ProbeResult },
}

/// An action that the caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send this heartbeat as a datagram.
    Send(Heartbeat),
    /// Probe the heartbeat's recipient over TCP, and report the result as [`Input::ProbeFinished`].
    Probe(Heartbeat),
}

/// One node's view of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerView {
    /// The detected state of the peer.
    pub verdict: Liveness,
    /// How long the peer has been in this state.
    pub state_duration: Duration,
    /// The time since the peer's last heartbeat, or `None` if none has arrived since this node started.
    pub silence: Option<Duration>,
    /// Whether the peer reports that it receives this node's heartbeats, or `None` if the peer is neither alive nor
    /// lossy.
    pub hears_us: Option<bool>,
    /// The nodes from which the peer receives heartbeats.
    pub hears: BTreeSet<NodeId>,
    /// The latest round-trip time from a heartbeat to its echo.
    pub round_trip: Option<Duration>,
    /// A fault that has lasted too long to be the effect of a start or a stop.
    pub link_fault: Option<LinkFault>,
    /// The share of the peer's recent datagrams that were lost.
    pub loss_percent: Option<u64>,
    /// Whether the peer is reachable, and its datagrams keep being lost.
    pub has_packet_loss: bool,
    /// Whether full-size packets reach the peer and return, if that is known.
    pub full_size_packets: Option<bool>,
    /// The number of recent restarts that the peer did not announce.
    pub recent_crashes: usize,
    /// How often the peer has recently been unreachable, and has returned without a restart.
    pub recent_disconnections: usize,
    /// The peer's latest health summary.
    pub facts: HealthSummary,
}

#[derive(Debug, Default)]
struct Peer {
    /// When this node learned of the peer.
    known_since: Duration,
    liveness: Liveness,
    liveness_since: Duration,
    /// The trusted incarnation and its last sequence number.
    trusted: Option<(u64, u64)>,
    /// Incarnation, sequence number and arrival time of the last heartbeat, whether trusted or not. This is the
    /// heartbeat that is echoed.
    last_received: Option<(u64, u64, Duration)>,
    received_at: Option<Duration>,
    probed_at: Option<Duration>,
    is_probing: bool,
    /// Sequence numbers and send times of the recent heartbeats to this peer.
    sent: VecDeque<(u64, Duration)>,
    hears: BTreeSet<NodeId>,
    round_trip: Option<Duration>,
    facts: HealthSummary,
    datagrams_sent: u64,
    loss: LossMeter,
    full_size_packets: Option<bool>,
    /// The apparent fault of the link, and how long this node has observed it.
    link_fault: Option<LinkFault>,
    link_fault_duration: Duration,
    /// The arrival time of the last trusted heartbeat, over UDP or TCP.
    last_contact: Duration,
    /// Whether a probe has failed since the last contact. A silence without one may be this node's own pause.
    has_failed_probe: bool,
    is_stopping: bool,
    /// The times at which the peer returned from its recent failures.
    crashes: Vec<Duration>,
    disconnections: Vec<Duration>,
}

impl Peer {
    fn new(now: Duration) -> Self {
        Self {
            known_since: now,
            liveness_since: now,
            ..Self::default()
        }
    }

    /// Counts the failure, if any, from which the peer returns with this trusted heartbeat.
    fn count_failure(&mut self, now: Duration, heartbeat: &Heartbeat, timing: Timing) {
        let Some((incarnation, _)) = self.trusted else { return };
        let silence = now.saturating_sub(self.last_contact);
        if incarnation != heartbeat.incarnation {
            // A datagram announces a planned stop, so a peer whose datagrams are blocked cannot be judged.
            if self.loss.has_datagrams() && !self.is_stopping {
                self.crashes.push(now);
            }
        } else if self.has_failed_probe && silence >= timing.timeout * DISCONNECTION_TIMEOUTS {
            self.disconnections.push(now);
        }
    }

    fn record_contact(&mut self, now: Duration, heartbeat: &Heartbeat) {
        if self
            .trusted
            .is_some_and(|(incarnation, _)| incarnation != heartbeat.incarnation)
        {
            self.loss = LossMeter::default();
            self.link_fault = None;
        }
        self.trusted = Some((heartbeat.incarnation, heartbeat.sequence));
        self.last_contact = now;
        self.has_failed_probe = false;
        self.is_stopping = heartbeat.is_stopping;
        self.loss.record(heartbeat.datagram_number);
    }

    fn set_liveness(&mut self, liveness: Liveness, now: Duration) {
        if self.liveness != liveness {
            self.liveness = liveness;
            self.liveness_since = now;
        }
    }
}

/// The failure detector of one node.
#[derive(Debug)]
pub struct Detector {
    me: NodeId,
    incarnation: u64,
    timing: Timing,
    sequence: u64,
    last_heartbeat: Option<Duration>,
    facts: HealthSummary,
    is_stopping: bool,
    is_drill_running: bool,
    peers: BTreeMap<NodeId, Peer>,
}

impl Detector {
    /// Creates a detector without peers. `incarnation` must be random, for the replay protection described in the
    /// module documentation.
    pub fn new(me: NodeId, incarnation: u64, timing: Timing) -> Self {
        Self {
            me,
            incarnation,
            timing,
            sequence: 0,
            last_heartbeat: None,
            facts: HealthSummary::default(),
            is_stopping: false,
            is_drill_running: false,
            peers: BTreeMap::new(),
        }
    }

    /// Processes an event and returns the actions to perform.
    pub fn step(&mut self, now: Duration, input: Input) -> Vec<Output> {
        match input {
            Input::Tick => self.tick(now),
            Input::Peers(peers) => {
                self.peers.retain(|id, _| peers.contains(id));
                for id in peers.into_iter().filter(|id| *id != self.me) {
                    self.peers.entry(id).or_insert_with(|| Peer::new(now));
                }
                Vec::new()
            }
            Input::Health(facts) => {
                self.facts = facts;
                Vec::new()
            }
            Input::Received(heartbeat) => {
                if self.accept(now, &heartbeat)
                    && let Some(peer) = self.peers.get_mut(&heartbeat.from)
                {
                    peer.received_at = Some(now);
                    peer.set_liveness(Liveness::Alive, now);
                }
                Vec::new()
            }
            Input::Drill(is_running) => {
                self.is_drill_running = is_running;
                Vec::new()
            }
            Input::Stopping => {
                self.is_stopping = true;
                self.datagrams(now)
            }
            Input::PacketSizeProbed { peer, result } => {
                if let Some(peer) = self.peers.get_mut(&peer) {
                    peer.full_size_packets = result;
                }
                Vec::new()
            }
            Input::ProbeFinished { peer, result } => {
                self.handle_probe_result(now, peer, &result);
                Vec::new()
            }
        }
    }

    /// Handles a peer's TCP probe and returns the response, or `None` if the sender is not a known peer.
    pub fn handle_probe(&mut self, now: Duration, request: &Heartbeat) -> Option<Heartbeat> {
        self.accept(now, request);
        self.peers
            .contains_key(&request.from)
            .then(|| self.heartbeat(now, request.from))
    }

    /// Returns this node's view of every peer.
    pub fn view(&self, now: Duration) -> BTreeMap<NodeId, PeerView> {
        let view = |peer: &Peer| {
            let is_reachable = matches!(peer.liveness, Liveness::Alive | Liveness::Lossy);
            let is_fault_established = peer.link_fault_duration >= self.timing.timeout * LINK_FAULT_TIMEOUTS;
            PeerView {
                verdict: peer.liveness,
                state_duration: now.saturating_sub(peer.liveness_since),
                silence: peer.trusted.map(|_| now.saturating_sub(peer.last_contact)),
                hears_us: is_reachable.then(|| peer.hears.contains(&self.me)),
                hears: peer.hears.clone(),
                round_trip: peer.round_trip,
                link_fault: peer.link_fault.filter(|_| is_fault_established),
                loss_percent: peer.loss.percent().filter(|_| is_reachable),
                has_packet_loss: is_reachable && peer.loss.is_significant(),
                full_size_packets: peer.full_size_packets.filter(|_| is_reachable),
                recent_crashes: peer.crashes.len(),
                recent_disconnections: peer.disconnections.len(),
                facts: peer.facts,
            }
        };
        self.peers.iter().map(|(id, peer)| (*id, view(peer))).collect()
    }

    fn tick(&mut self, now: Duration) -> Vec<Output> {
        let mut outputs = Vec::new();
        let ids: Vec<NodeId> = self.peers.keys().copied().collect();
        if self
            .last_heartbeat
            .is_none_or(|last| now.saturating_sub(last) >= self.timing.heartbeat_interval)
        {
            self.last_heartbeat = Some(now);
            outputs.extend(self.datagrams(now));
            self.update_links(now);
        }
        let due: Vec<NodeId> = ids
            .into_iter()
            .filter(|id| {
                self.peers
                    .get_mut(id)
                    .is_some_and(|peer| start_probe_if_due(peer, now, self.timing))
            })
            .collect();
        outputs.extend(due.into_iter().map(|id| Output::Probe(self.heartbeat(now, id))));
        outputs
    }

    /// Returns a numbered heartbeat for each peer.
    fn datagrams(&mut self, now: Duration) -> Vec<Output> {
        let mut numbers = Vec::new();
        for (id, peer) in &mut self.peers {
            peer.datagrams_sent += 1;
            numbers.push((*id, peer.datagrams_sent));
        }
        let datagram = |(id, datagram_number)| Heartbeat {
            datagram_number,
            ..self.heartbeat(now, id)
        };
        numbers.into_iter().map(datagram).map(Output::Send).collect()
    }

    /// Ages the link faults and the failures. A fault ages by one interval, so a pause of this node does not count.
    fn update_links(&mut self, now: Duration) {
        let faults: Vec<_> = self
            .peers
            .iter()
            .map(|(id, peer)| self.apparent_fault(*id, peer))
            .collect();
        for (peer, fault) in self.peers.values_mut().zip(faults) {
            if peer.link_fault == fault {
                peer.link_fault_duration += self.timing.heartbeat_interval;
            } else {
                peer.link_fault = fault;
                peer.link_fault_duration = Duration::ZERO;
            }
            let is_recent = |at: &Duration| now.saturating_sub(*at) < FAILURE_WINDOW;
            peer.crashes.retain(is_recent);
            peer.disconnections.retain(is_recent);
        }
    }

    /// Returns the fault that the latest heartbeats suggest. A peer that no node hears is not a fault of this link.
    fn apparent_fault(&self, id: NodeId, peer: &Peer) -> Option<LinkFault> {
        match peer.liveness {
            Liveness::Unknown | Liveness::Gone => None,
            Liveness::Lossy => Some(LinkFault::DatagramsBlocked),
            Liveness::Alive => (!peer.hears.contains(&self.me)).then_some(LinkFault::OneWay),
            Liveness::Suspected => {
                let is_witness = |other: &Peer| other.liveness == Liveness::Alive && other.hears.contains(&id);
                let (witness, _) = self.peers.iter().find(|(_, other)| is_witness(other))?;
                Some(LinkFault::NotReceiving { witness: *witness })
            }
        }
    }

    fn heartbeat(&mut self, now: Duration, to: NodeId) -> Heartbeat {
        self.sequence += 1;
        let sequence = self.sequence;
        let hears = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.liveness == Liveness::Alive)
            .map(|(id, _)| *id)
            .collect();
        let mut echo = None;
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.sent.push_back((sequence, now));
            if peer.sent.len() > SENT_HISTORY_LEN {
                peer.sent.pop_front();
            }
            echo = peer.last_received.map(|(incarnation, sequence, at)| Echo {
                incarnation,
                sequence,
                held_for: now.saturating_sub(at),
            });
        }
        Heartbeat {
            from: self.me,
            to,
            incarnation: self.incarnation,
            sequence,
            datagram_number: 0,
            is_stopping: self.is_stopping,
            echo,
            hears,
            facts: self.facts,
        }
    }

    /// Records a heartbeat's contents if it is addressed to this node and is not a replay. Returns whether it was
    /// accepted.
    fn accept(&mut self, now: Duration, heartbeat: &Heartbeat) -> bool {
        if heartbeat.to != self.me {
            return false;
        }
        let Some(peer) = self.peers.get_mut(&heartbeat.from) else {
            return false;
        };
        let echoed = heartbeat
            .echo
            .filter(|echo| echo.incarnation == self.incarnation)
            .and_then(|echo| {
                let sent = peer.sent.iter().find(|(sequence, _)| *sequence == echo.sequence)?;
                Some((sent.1, echo.held_for))
            });
        let is_new = peer.last_received.is_none_or(|(incarnation, sequence, _)| {
            incarnation != heartbeat.incarnation || sequence < heartbeat.sequence
        });
        if is_new {
            // Even an untrusted heartbeat is echoed, because the peer needs that echo to trust this node.
            peer.last_received = Some((heartbeat.incarnation, heartbeat.sequence, now));
        }
        let is_trusted = match peer.trusted {
            Some((incarnation, sequence)) if incarnation == heartbeat.incarnation => sequence < heartbeat.sequence,
            _ => echoed.is_some(),
        };
        if !is_trusted {
            // A datagram that another heartbeat has overtaken was not lost.
            if peer
                .trusted
                .is_some_and(|(incarnation, _)| incarnation == heartbeat.incarnation)
            {
                peer.loss.record(heartbeat.datagram_number);
            }
            return false;
        }
        if !self.is_drill_running {
            peer.count_failure(now, heartbeat, self.timing);
        }
        peer.record_contact(now, heartbeat);
        peer.hears.clone_from(&heartbeat.hears);
        peer.facts = heartbeat.facts;
        if let Some((sent_at, held_for)) = echoed {
            peer.round_trip = Some(now.saturating_sub(sent_at).saturating_sub(held_for));
        }
        true
    }

    fn handle_probe_result(&mut self, now: Duration, id: NodeId, result: &ProbeResult) {
        let is_accepted = match result {
            ProbeResult::Heartbeat(heartbeat) => heartbeat.from == id && self.accept(now, heartbeat),
            _ => false,
        };
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.is_probing = false;
        if peer.liveness == Liveness::Alive {
            // The peer's heartbeats resumed during the probe.
            return;
        }
        peer.has_failed_probe |= !is_accepted;
        let liveness = match result {
            ProbeResult::Heartbeat(_) if is_accepted => Liveness::Lossy,
            ProbeResult::ConnectionRejected => Liveness::Gone,
            ProbeResult::Heartbeat(_) | ProbeResult::NoResponse => Liveness::Suspected,
        };
        peer.set_liveness(liveness, now);
    }
}

/// Marks a peer as suspected if its heartbeats have timed out. If a probe is due, records it as started and returns
/// `true`.
fn start_probe_if_due(peer: &mut Peer, now: Duration, timing: Timing) -> bool {
    let silent_since = peer.received_at.unwrap_or(peer.known_since);
    if now.saturating_sub(silent_since) < timing.timeout {
        return false;
    }
    if matches!(peer.liveness, Liveness::Alive | Liveness::Unknown) {
        peer.set_liveness(Liveness::Suspected, now);
    }
    let is_due = peer
        .probed_at
        .is_none_or(|probed_at| now.saturating_sub(probed_at) >= timing.probe_interval);
    if peer.is_probing || !is_due {
        return false;
    }
    peer.probed_at = Some(now);
    peer.is_probing = true;
    true
}
