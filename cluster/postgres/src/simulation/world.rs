//! The simulated cluster: nodes, network, Raft group and clients, driven by one virtual clock and one seed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_cluster_state::database::{DatabaseCommand, Lsn};
use conclave_cluster_state::{Members, NodeId};

use super::checks::Checks;
use super::node::{ManagerState, Node};
use super::raft::Raft;
use super::rng::Rng;
use super::wal::{Record, Wal};
use crate::coordinator::{DriverCommand, FailoverPolicy, Observation};
use crate::tracking::ObserveError;

/// A deliberate bug in the code under test, which shows that the simulation can detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mutant {
    /// The least advanced of the nodes that promised is chosen.
    LeastAdvanced,
    /// A single epoch promise is treated as a majority.
    MinorityPromises,
    /// A WAL position is used before it has settled.
    IgnoreSettled,
    /// A commit needs one acknowledgement too few.
    FewerAcks,
    /// A restart loses the epoch promise, and the node does not recover it from Raft.
    LosePromise,
    /// A standby keeps receiving WAL after its epoch promise.
    StreamAfterPromise,
    /// A standby follows a candidate before its promotion without comparing their WAL.
    FollowEarlyUnchecked,
    /// Clients are accepted before the probe commit is acknowledged.
    ServeBeforeProbe,
    /// A change of quorum members ignores the old members.
    IgnoreOldMembers,
    /// The configuration is committed as soon as the candidate is promoted, before it serves clients.
    CommitEarly,
    /// Positions are compared without the timeline.
    IgnoreTimeline,
    /// The probe commit is written before all server processes are known to have loaded the quorum.
    TrustReload,
    /// Clients keep their access to a server that crashed and was restarted in place.
    OpenAfterCrash,
    /// A primary starts again without an election.
    RestartInPlace,
    /// An equal timeline is taken as proof of equal WAL.
    TrustTimeline,
    /// Any majority decides an election, even if its nodes have restarted.
    TrustRestartedNodes,
    /// An election ignores the positions that are known to be acknowledged.
    IgnoreAcknowledged,
    /// Acknowledged WAL that the primary lacks is rewound like any other.
    DiscardLostWrites,
    /// A late node takes all WAL beyond its stored position for unacknowledged.
    DiscardUncertainWal,
    /// A removal that should leave two quorum members leaves only the primary.
    ShrinkToPrimary,
    /// A new node cannot complete a quorum without the consent of the members that are down.
    WaitForOldMembers,
    /// A status query that times out counts as the server's exit.
    TimeoutIsExit,
}

/// A fault that is scheduled to follow another event.
#[derive(Debug, Clone, Copy)]
pub(super) enum ScheduledFault {
    /// The primary loses power, and all other nodes and the network recover.
    CrashPrimaryAndRepairOthers,
    /// The primary is partitioned from all other nodes.
    IsolatePrimary,
}

/// A message in flight.
#[derive(Debug, Clone)]
pub(super) enum Message {
    Observe {
        from: NodeId,
        to: NodeId,
        round: u64,
    },
    Observed {
        from: NodeId,
        to: NodeId,
        round: u64,
        response: Result<Observation, ObserveError>,
    },
    Command {
        from: NodeId,
        to: NodeId,
        driver_command: DriverCommand,
    },
    Propose {
        from: NodeId,
        command: DatabaseCommand,
    },
    /// A standby reports its flush position to its primary.
    Flushed {
        from: NodeId,
        to: NodeId,
        incarnation: u64,
        at: Lsn,
    },
}

pub(super) struct World {
    pub(super) rng: Rng,
    /// Virtual time in milliseconds.
    pub(super) now: u64,
    pub(super) wal: Wal,
    pub(super) nodes: Vec<Node>,
    pub(super) raft: Raft,
    /// The changes among the members. [`World::current_members`] adds the members themselves.
    pub(super) member_changes: Members,
    /// The directed links that are down.
    pub(super) cut_links: BTreeSet<(NodeId, NodeId)>,
    /// The nodes whose database port accepts no connections from other nodes.
    pub(super) blocked_ports: BTreeSet<NodeId>,
    pub(super) policy: FailoverPolicy,
    /// Whether this run also blocks ports and changes the policy.
    pub(super) has_gray_faults: bool,
    /// Whether the file with the epoch promise goes back in time at every restart in this run.
    pub(super) loses_promises: bool,
    /// The WAL of the data directories that nodes keep because of lost writes.
    pub(super) kept_wal: Vec<Record>,
    /// It rises only when a majority continues after an expired wait.
    pub(super) raft_term: u64,
    messages: BTreeMap<(u64, u64), Message>,
    sent: u64,
    pub(super) checks: Checks,
    pub(super) mutant: Option<Mutant>,
    /// Whether random faults are injected.
    pub(super) faults_enabled: bool,
    pub(super) writing: bool,
    /// Scheduled faults and the times at which they are due.
    pub(super) scheduled_faults: Vec<(u64, ScheduledFault)>,
    /// The event trace, if tracing is enabled.
    pub(super) trace: Option<Vec<String>>,
    /// How often each rare event has occurred. A simulation that never reaches them proves nothing.
    pub(super) coverage: BTreeMap<&'static str, u64>,
}

/// Appends a line to the trace if tracing is enabled.
macro_rules! note {
    ($world:expr, $($text:tt)*) => {
        if $world.trace.is_some() {
            let line = format!("{:>6} {}", $world.now, format_args!($($text)*));
            $world.trace.get_or_insert_default().push(line);
        }
    };
}
pub(super) use note;

impl World {
    /// Returns a cluster of the given size.
    pub(super) fn with_data_nodes(seed: u64, size: u64, mutant: Option<Mutant>, traced: bool) -> Self {
        Self {
            nodes: (1..=size).map(|id| Node::new(NodeId(id))).collect(),
            ..Self::new(seed, mutant, traced)
        }
    }

    /// Returns a cluster of one, three or five nodes.
    pub(super) fn new(seed: u64, mutant: Option<Mutant>, traced: bool) -> Self {
        let mut rng = Rng::new(seed);
        let size = rng.pick(&[1, 3, 3, 3, 3, 5]).unwrap_or(3);
        Self {
            rng,
            now: 0,
            wal: Wal::new(),
            nodes: (1..=size).map(|id| Node::new(NodeId(id))).collect(),
            raft: Raft::new(NodeId(1)),
            member_changes: Members::default(),
            cut_links: BTreeSet::new(),
            blocked_ports: BTreeSet::new(),
            policy: FailoverPolicy::default(),
            has_gray_faults: seed % 4 == 2,
            loses_promises: seed % 8 == 5,
            kept_wal: Vec::new(),
            raft_term: 1,
            messages: BTreeMap::new(),
            sent: 0,
            checks: Checks::new(),
            mutant,
            faults_enabled: false,
            writing: true,
            scheduled_faults: Vec::new(),
            trace: traced.then(Vec::new),
            coverage: BTreeMap::new(),
        }
    }

    pub(super) fn clock(&self) -> Duration {
        Duration::from_millis(self.now)
    }

    pub(super) fn node(&mut self, id: NodeId) -> &mut Node {
        &mut self.nodes[id.0 as usize - 1]
    }

    pub(super) fn peek(&self, id: NodeId) -> &Node {
        &self.nodes[id.0 as usize - 1]
    }

    pub(super) fn members(&self) -> Vec<NodeId> {
        self.nodes
            .iter()
            .filter(|node| node.member)
            .map(|node| node.id)
            .collect()
    }

    pub(super) fn damaged_nodes(&self) -> BTreeSet<NodeId> {
        let damaged = self.nodes.iter().filter(|node| node.member && node.damaged);
        damaged.map(|node| node.id).collect()
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    /// Returns whether a message from `from` can currently reach `to`.
    pub(super) fn can_reach(&self, from: NodeId, to: NodeId) -> bool {
        from == to || !self.cut_links.contains(&(from, to))
    }

    /// Returns whether `client` can use the database port of `server`.
    pub(super) fn reaches_database(&self, client: NodeId, server: NodeId) -> bool {
        self.connected(client, server) && (client == server || !self.blocked_ports.contains(&server))
    }

    /// Returns whether both managers are running and can reach each other.
    pub(super) fn connected(&self, a: NodeId, b: NodeId) -> bool {
        self.peek(a).is_running() && self.peek(b).is_running() && self.can_reach(a, b) && self.can_reach(b, a)
    }

    pub(super) fn has_majority(&self, node: NodeId) -> bool {
        let voters = &self.raft.voters;
        let reachable = voters.iter().filter(|id| self.connected(node, **id)).count();
        voters.contains(&node) && reachable > voters.len() / 2
    }

    pub(super) fn send(&mut self, message: Message) {
        let late = self.faults_enabled && self.rng.once_in(20);
        let delay = if late {
            self.rng.between(50, 2500)
        } else {
            self.rng.between(1, 8)
        };
        if self.faults_enabled && self.rng.once_in(40) {
            return;
        }
        if self.faults_enabled && self.rng.once_in(40) {
            let duplicate_delay = self.rng.between(1, 1500);
            self.enqueue(duplicate_delay, message.clone());
        }
        self.enqueue(delay, message);
    }

    pub(super) fn enqueue(&mut self, delay: u64, message: Message) {
        self.sent += 1;
        self.messages.insert((self.now + delay, self.sent), message);
    }

    /// Advances the simulation by a few milliseconds.
    pub(super) fn step(&mut self) {
        self.now += self.rng.between(1, 12);
        while let Some(entry) = self.messages.first_entry() {
            if entry.key().0 > self.now {
                break;
            }
            let message = entry.remove();
            self.deliver(message);
        }
        self.run_election();
        self.advance_member_changes();
        for index in 0..self.nodes.len() {
            let id = self.nodes[index].id;
            self.run_server(id);
            if self.nodes[index].is_running() && self.nodes[index].member {
                self.apply_entries(id);
                self.run_driver(id);
                self.sync_acknowledged(id);
                self.run_coordinator(id);
            }
        }
        self.replicate();
        if self.writing {
            self.run_client();
        }
    }

    fn deliver(&mut self, message: Message) {
        let (from, to) = match &message {
            Message::Observe { from, to, .. }
            | Message::Observed { from, to, .. }
            | Message::Command { from, to, .. }
            | Message::Flushed { from, to, .. } => (*from, *to),
            Message::Propose { from, .. } => (*from, *from),
        };
        if !self.can_reach(from, to) {
            return;
        }
        match self.peek(to).manager {
            // The operating system buffers the message until the process resumes.
            ManagerState::Paused => return self.enqueue(40, message),
            ManagerState::Down => {
                if let Message::Observe { round, .. } = message {
                    let response = Err(ObserveError::NotRunning);
                    self.send(Message::Observed {
                        from: to,
                        to: from,
                        round,
                        response,
                    });
                }
                return;
            }
            ManagerState::Running => {}
        }
        match message {
            Message::Observe { round, .. } => {
                let response = Ok(self.peek(to).response(self.now));
                self.send(Message::Observed {
                    from: to,
                    to: from,
                    round,
                    response,
                });
            }
            Message::Observed { round, response, .. } => self.record_response(to, from, round, response),
            Message::Command { driver_command, .. } => self.accept_command(to, &driver_command),
            Message::Propose { command, .. } => self.propose(from, command),
            Message::Flushed { incarnation, at, .. } => {
                let node = self.node(to);
                if node.incarnation == incarnation
                    && let Some(primary) = node.server.primary()
                {
                    let known = primary.reported.entry(from).or_default();
                    *known = at.max(*known);
                }
            }
        }
    }

    fn propose(&mut self, from: NodeId, command: DatabaseCommand) {
        if self.raft.leader != from || !self.has_majority(from) {
            note!(self, "raft: {from} cannot commit {command:?}");
            return;
        }
        let before = self.raft.state(self.raft.last_index());
        if !self.raft.commit(command.clone()) {
            note!(self, "raft: refused {command:?}");
            return;
        }
        note!(self, "raft: {from} commits {command:?}");
        if self.faults_enabled && matches!(command, DatabaseCommand::Commit { .. }) && self.rng.once_in(4) {
            self.schedule_fault(20, 1500, ScheduledFault::CrashPrimaryAndRepairOthers);
        }
        let after = self.raft.state(self.raft.last_index());
        self.checks.on_raft_commit(&before, &after);
        let end = self.raft.last_index();
        self.node(from).applied = end;
    }

    /// Proposes an operator's command through the current leader.
    pub(super) fn operator_command(&mut self, operator_command: DatabaseCommand) {
        let leader = self.raft.leader;
        self.propose(leader, operator_command);
    }

    /// May elect a new leader if the current one cannot reach a majority, and lets deposed leaders step down.
    fn run_election(&mut self) {
        let leader = self.raft.leader;
        if !self.has_majority(leader) && self.rng.once_in(20) {
            let eligible: Vec<NodeId> = self.members().into_iter().filter(|id| self.has_majority(*id)).collect();
            if let Some(next) = self.rng.pick(&eligible) {
                self.elect(next);
            }
        }
        let stale: Vec<NodeId> = self
            .raft
            .presumed_leaders
            .iter()
            .copied()
            .filter(|id| *id != self.raft.leader)
            .collect();
        for id in stale {
            let reaches_leader = self.connected(id, self.raft.leader);
            let odds = if reaches_leader { 3 } else { 60 };
            let steps_down =
                self.peek(id).manager == ManagerState::Down || (self.peek(id).is_running() && self.rng.once_in(odds));
            if steps_down {
                self.raft.presumed_leaders.remove(&id);
            }
        }
    }

    pub(super) fn elect(&mut self, next: NodeId) {
        note!(self, "raft: {next} leads");
        self.count("election");
        self.raft.leader = next;
        self.raft.presumed_leaders.insert(next);
        let end = self.raft.last_index();
        self.node(next).applied = end;
    }

    /// Applies committed entries on a node.
    fn apply_entries(&mut self, id: NodeId) {
        let leader = self.raft.leader;
        if !self.has_majority(leader) || !self.connected(id, leader) {
            return;
        }
        let applied = self.peek(id).applied;
        let end = self.raft.last_index();
        let odds = if self.faults_enabled { 8 } else { 2 };
        if applied < end && self.rng.once_in(odds) {
            let more = self.rng.between(1, (end - applied) as u64) as usize;
            self.node(id).applied = applied + more;
        }
        if !self.peek(id).confirmed && self.peek(id).applied == end && self.rng.once_in(4) {
            if self.mutant != Some(Mutant::LosePromise) {
                let state = self.raft.state(end);
                self.node(id).promise.catch_up(&state, id);
            }
            self.node(id).confirmed = true;
        }
    }
}
