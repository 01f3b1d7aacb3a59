//! Behaviour of the simulated servers: recovery, streaming, commits and clients.

use conclave_cluster_state::NodeId;

use super::node::CopyJob;
use super::server::{DataDirectory, Primary, Receiver, Recovery, Server};
use super::wal::{Record, Wal};
use super::world::{Message, Mutant, World, note};
use crate::driver::server_settings::SyncQuorum;
use crate::driver::wal_comparison::{CompareRequest, WalRelation};

impl World {
    /// Starts a server process on the node's data directory.
    pub(super) fn start_server(&mut self, id: NodeId, quorum: &SyncQuorum) {
        let now = self.now;
        let slow = self.faults_enabled && self.rng.once_in(10);
        let ready = now + self.rng.between(5, 60);
        let replay = self.rng.below(if slow { 80 } else { 12 }) as u32;
        let Some(data) = self.peek(id).data.clone() else { return };
        if self.peek(id).server.is_running() || self.peek(id).disk_full {
            return;
        }
        if data.standby_signal && data.has_placeholder_history {
            note!(
                self,
                "{id}: the server fails to start because of a placeholder history file"
            );
            self.count("dead end");
            return;
        }
        // After an unclean shutdown, the server flushes its existing WAL before it recovers.
        if let Some(data) = &mut self.node(id).data {
            data.flushed = data.end;
        }
        let server = if data.standby_signal {
            let depth = self.wal.lsn(data.end).0 / 10;
            let replayed = self
                .wal
                .truncate_to(data.end, (depth as u32).saturating_sub(replay).max(1));
            Server::Recovery(Recovery {
                ready,
                slow,
                replayed,
                replayed_local_wal: false,
                has_received: false,
                receiver: None,
                configured: quorum.clone(),
                effective: quorum.clone(),
                effective_at: now,
            })
        } else {
            let timeline = self.wal.timeline(data.end);
            let end = self.wal.append(data.end, timeline);
            let data = self.node(id).data.insert(data);
            (data.end, data.flushed) = (end, end);
            data.control_timeline = timeline;
            Server::Primary(Primary {
                ready,
                timeline,
                configured: quorum.clone(),
                effective: quorum.clone(),
                effective_at: now,
                visible: end,
                waiting: Vec::new(),
                reported: std::collections::BTreeMap::new(),
                checkpoint: None,
            })
        };
        note!(
            self,
            "{id}: starts as {}",
            if matches!(server, Server::Recovery(_)) {
                "standby"
            } else {
                "primary"
            }
        );
        let node = self.node(id);
        node.incarnation += 1;
        node.server = server;
        if let Some(data) = &mut node.data {
            data.clean = false;
        }
    }

    /// Reloads the settings. A query shows the new value immediately, but the processes that enforce it apply it later.
    pub(super) fn reload(&mut self, id: NodeId, quorum: &SyncQuorum) {
        let busy = self.faults_enabled && self.rng.once_in(3);
        let at = self.now
            + if busy {
                self.rng.between(100, 4000)
            } else {
                self.rng.between(0, 10)
            };
        let (configured, effective_at) = match &mut self.node(id).server {
            Server::Primary(primary) => (&mut primary.configured, &mut primary.effective_at),
            Server::Recovery(recovery) => (&mut recovery.configured, &mut recovery.effective_at),
            Server::Off => return,
        };
        if configured != quorum {
            configured.clone_from(quorum);
            *effective_at = at;
        }
    }

    /// Advances a server's background activity.
    pub(super) fn run_server(&mut self, id: NodeId) {
        let now = self.now;
        self.node(id).end_expired_stall(now);
        let is_attached =
            |world: &Self, receiver: &Receiver| world.is_attached(receiver.from, receiver.incarnation, id);
        match &self.peek(id).server {
            Server::Off => {}
            _ if !self.peek(id).can_work() => {}
            Server::Recovery(recovery) => {
                let alive = recovery
                    .receiver
                    .as_ref()
                    .is_some_and(|receiver| is_attached(self, receiver));
                self.recover(id, alive);
            }
            Server::Primary(primary) => {
                if now < primary.ready {
                    return;
                }
                if self.peek(id).disk_full && self.rng.once_in(20) {
                    note!(self, "{id}: the primary finds the disk full and ends");
                    self.node(id).stop_server();
                    return;
                }
                self.release_commits(id);
            }
        }
    }

    /// Returns whether the WAL receiver on `to` is still attached to that incarnation of the server: both gates are
    /// open and the server is running.
    fn is_attached(&self, from: NodeId, incarnation: u64, to: NodeId) -> bool {
        let source = self.peek(from);
        let sink = self.peek(to);
        source.incarnation == incarnation
            && source.server.is_running()
            && source.gates.replication
            && sink.gates.upstream == Some(from)
    }

    fn recover(&mut self, id: NodeId, alive: bool) {
        let now = self.now;
        let steps = self.rng.below(6) as u32;
        let slowly = self.rng.once_in(4);
        let closes = self.rng.once_in(3);
        let reconnects = self.rng.once_in(8);
        let wal = &self.wal;
        let node = &mut self.nodes[id.0 as usize - 1];
        let (Some(data), Server::Recovery(recovery)) = (&mut node.data, &mut node.server) else {
            return;
        };
        if now >= recovery.effective_at && recovery.effective != recovery.configured {
            recovery.effective = recovery.configured.clone();
        }
        let steps = if recovery.slow { u32::from(slowly) } else { steps };
        recovery.replayed = wal.advance(recovery.replayed, data.end, steps);
        recovery.slow &= recovery.replayed != data.end;
        // The server connects to the manager's upstream socket, and reconnects whenever it receives nothing there.
        let wants_wal = recovery.replayed == data.end && recovery.receiver.is_none() && now >= recovery.ready;
        if wants_wal && reconnects && node.manager == super::node::ManagerState::Running {
            recovery.replayed_local_wal = true;
            node.wal_requests += 1;
        }
        if let Some(receiver) = &mut recovery.receiver
            && (!alive || receiver.disconnected)
        {
            receiver.disconnected = true;
            let received_all = receiver.sent == data.end;
            if received_all && data.flushed == data.end && closes {
                recovery.receiver = None;
            }
        }
    }

    fn release_commits(&mut self, id: NodeId) {
        let now = self.now;
        let drops = self.rng.once_in(3);
        let disconnected: Vec<NodeId> = match &self.peek(id).server {
            Server::Primary(primary) => {
                let is_connected = |standby: &NodeId| {
                    let receiver = match &self.peek(*standby).server {
                        Server::Recovery(recovery) => recovery.receiver.as_ref(),
                        _ => None,
                    };
                    receiver.is_some_and(|receiver| {
                        receiver.from == id
                            && receiver.incarnation == self.peek(id).incarnation
                            && !receiver.disconnected
                    })
                };
                primary
                    .reported
                    .keys()
                    .copied()
                    .filter(|standby| !is_connected(standby))
                    .collect()
            }
            _ => return,
        };
        let wal = &self.wal;
        let node = &mut self.nodes[id.0 as usize - 1];
        let (Some(data), Server::Primary(primary)) = (&mut node.data, &mut node.server) else {
            return;
        };
        if drops {
            for standby in disconnected {
                primary.reported.remove(&standby);
            }
        }
        data.flushed = data.end;
        if now >= primary.effective_at {
            primary.effective.clone_from(&primary.configured);
        }
        if primary.checkpoint.is_some_and(|at| now >= at) {
            primary.checkpoint = None;
            data.control_timeline = primary.timeline;
        }
        let released = primary.release(wal, data.flushed);
        let epoch = node.gates.serving;
        let replicated = primary.reported.values().max().copied();
        if let Some(last) = released.last() {
            primary.visible = *last;
        }
        for record in released {
            note!(
                self,
                "{id}: releases {record:?} at {} in epoch {epoch:?}",
                self.wal.lsn(record)
            );
            self.checks.on_commit_released(&self.wal, id, epoch, record);
            if epoch.is_some() && replicated < Some(self.wal.lsn(record)) {
                self.checks.on_single_copy(id, record);
            }
        }
    }

    /// Streams WAL from upstreams to standbys, and reports the flushed positions back.
    pub(super) fn replicate(&mut self) {
        for index in 0..self.nodes.len() {
            let id = self.nodes[index].id;
            if !matches!(self.nodes[index].server, Server::Recovery(_)) || self.nodes[index].is_server_stalled() {
                continue;
            }
            self.connect_receiver(id);
            self.receive(id);
        }
    }

    fn may_follow_early(&self, end: Record, candidate: NodeId) -> bool {
        let Some(limit) = self.early_stream_end(candidate) else {
            return false;
        };
        let request = CompareRequest::new(self.wal.starts(end), self.wal.position(end));
        request.ends_by(limit) || self.mutant == Some(Mutant::FollowEarlyUnchecked)
    }

    /// Makes the positions that the standbys reported to a candidate count as acknowledgements after its promotion.
    pub(super) fn report_early_followers(&mut self, candidate: NodeId) {
        let mut reports = Vec::new();
        for node in &self.nodes {
            if let (Server::Recovery(recovery), Some(data)) = (&node.server, &node.data)
                && let Some(receiver) = &recovery.receiver
                && receiver.from == candidate
                && !receiver.disconnected
            {
                reports.push(Message::Flushed {
                    from: node.id,
                    to: candidate,
                    incarnation: receiver.incarnation,
                    at: self.wal.lsn(data.flushed),
                });
            }
        }
        for report in reports {
            self.send(report);
        }
    }

    fn connect_receiver(&mut self, id: NodeId) {
        let node = self.peek(id);
        let (Server::Recovery(recovery), Some(data)) = (&node.server, &node.data) else {
            return;
        };
        let Some(from) = node
            .gates
            .upstream
            .filter(|_| recovery.replayed_local_wal && recovery.receiver.is_none())
        else {
            return;
        };
        let source = self.peek(from);
        let ready = match &source.server {
            Server::Primary(primary) => self.now >= primary.ready,
            Server::Recovery(_) => source.gates.replication && self.may_follow_early(data.end, from),
            Server::Off => false,
        };
        let is_early = matches!(source.server, Server::Recovery(_));
        let open = ready && source.gates.replication && self.reaches_database(id, from) && !node.disk_full;
        let Some(upstream_data) = source.data.as_ref().filter(|_| open) else {
            return;
        };
        let incarnation = source.incarnation;
        let upstream_end = upstream_data.flushed;
        let end = data.end;
        // A standby's connection is usually waiting when the candidate opens its gate.
        if !self.rng.once_in(if is_early { 2 } else { 8 }) {
            return;
        }
        let is_refused = self.compare_wal(id, from, self.wal.position(end)) != Some(WalRelation::Contained);
        self.node(id).is_stream_refused = is_refused;
        self.fetch_acknowledged(id, from);
        let ignores_refusal = is_early && self.mutant == Some(Mutant::FollowEarlyUnchecked);
        if is_refused && !ignores_refusal {
            return;
        }
        if is_early {
            self.count("early following");
        }
        if !self.wal.contains(upstream_end, end) {
            self.checks
                .fail(format!("{id} streams from {from} WAL that does not continue its own"));
        }
        note!(self, "{id}: receives from {from}");
        let mut flushed = None;
        let node = self.node(id);
        if let (Some(recovery), Some(data)) = (node.server.recovery(), &mut node.data) {
            recovery.has_received = true;
            data.torn = false;
            recovery.receiver = Some(Receiver {
                from,
                incarnation,
                sent: end,
                disconnected: false,
            });
            flushed = Some(data.flushed);
        }
        if let Some(at) = flushed {
            let at = self.wal.lsn(at);
            self.send(Message::Flushed {
                from: id,
                to: from,
                incarnation,
                at,
            });
        }
    }

    fn receive(&mut self, id: NodeId) {
        let ships = self.rng.below(5) as u32;
        let takes = self.rng.below(5) as u32;
        let tears = self.rng.once_in(6);
        let flushes = self.rng.once_in(if self.peek(id).disk_slow { 60 } else { 2 });
        let Server::Recovery(recovery) = &self.peek(id).server else {
            return;
        };
        let Some(receiver) = recovery.receiver.clone() else {
            return;
        };
        let flowing = !receiver.disconnected
            && self.reaches_database(id, receiver.from)
            && self.is_attached(receiver.from, receiver.incarnation, id);
        let upstream_end = self.peek(receiver.from).data.as_ref().map(|data| data.flushed);
        let sent = match upstream_end {
            Some(upstream_end) if flowing => self.wal.advance(receiver.sent, upstream_end, ships),
            _ => receiver.sent,
        };
        if self.peek(id).disk_full || self.peek(id).is_disk_hung() {
            return;
        }
        let wal = &self.wal;
        let node = &mut self.nodes[id.0 as usize - 1];
        let (Some(data), Server::Recovery(recovery)) = (&mut node.data, &mut node.server) else {
            return;
        };
        let Some(receiver) = &mut recovery.receiver else { return };
        receiver.sent = sent;
        data.end = wal.advance(data.end, sent, takes.max(u32::from(receiver.disconnected)));
        data.torn = tears && data.end != sent;
        if !flushes || data.flushed == data.end {
            return;
        }
        data.flushed = data.end;
        if data.control_timeline < wal.timeline(data.end) && tears {
            data.control_timeline = wal.timeline(data.end);
        }
        let to = receiver.from;
        let incarnation = receiver.incarnation;
        let at = wal.lsn(data.flushed);
        if flowing {
            self.send(Message::Flushed {
                from: id,
                to,
                incarnation,
                at,
            });
        }
    }

    /// Simulates a client read or write, routed by a random node's copy of the replication configuration.
    pub(super) fn run_client(&mut self) {
        if !self.rng.once_in(2) {
            return;
        }
        let members = self.members();
        let Some(client) = self.rng.pick(&members).filter(|id| self.peek(*id).is_running()) else {
            return;
        };
        let state = self.raft.state(self.peek(client).applied);
        let Some(config) = &state.replication_config else {
            return;
        };
        let primary = config.primary;
        let reads = self.rng.once_in(3);
        let primary_state = self.raft.state(self.peek(primary).applied);
        let open = self.peek(primary).gates.serving.is_some() && config.epoch >= primary_state.primary_since(primary);
        if !self.reaches_database(client, primary) || !open {
            return;
        }
        let latest = self
            .raft
            .latest()
            .replication_config
            .as_ref()
            .map(|config| (config.epoch, config.primary));
        let now = self.now;
        let node = self.peek(primary);
        let (Server::Primary(server), Some(data)) = (&node.server, &node.data) else {
            return;
        };
        if now < server.ready || node.is_server_stalled() {
            return;
        }
        let visible = server.visible;
        let end = data.end;
        let timeline = server.timeline;
        if let Some((epoch, _)) = latest.filter(|(_, node)| *node == primary) {
            self.checks.on_client_served(&self.wal, primary, epoch, end);
        }
        if reads {
            note!(self, "{primary}: shows {visible:?} at {}", self.wal.lsn(visible));
            self.checks.on_read(&self.wal, primary, visible);
        } else if !self.peek(primary).disk_full {
            self.append(primary, timeline, true);
        }
    }

    /// Appends a record to a primary's WAL. A commit record waits for the quorum.
    pub(super) fn append(&mut self, id: NodeId, timeline: u32, commits: bool) -> Option<Record> {
        let end = self.peek(id).data.as_ref()?.end;
        let record = self.wal.append(end, timeline);
        let node = self.node(id);
        node.data.as_mut()?.end = record;
        if commits {
            node.server.primary()?.waiting.push(record);
        }
        Some(record)
    }

    /// Returns the current data of the copy's source, or `None` if the source is no longer reachable.
    pub(super) fn source(&self, id: NodeId, copy: CopyJob) -> Option<DataDirectory> {
        let source = self.peek(copy.from);
        let fed = self.is_attached(copy.from, copy.incarnation, id) && self.reaches_database(id, copy.from);
        let ready = match &source.server {
            Server::Primary(primary) => self.now >= primary.ready,
            _ => false,
        };
        source.data.clone().filter(|_| fed && ready && !self.peek(id).disk_full)
    }

    /// Returns the data directory after a rewind. Like `pg_rewind`, it uses only the control files to decide whether
    /// there is anything to do.
    pub(super) fn rewind(&mut self, target: &DataDirectory, source: &DataDirectory) -> DataDirectory {
        let mut after = target.clone();
        after.standby_signal = true;
        if target.control_timeline == source.control_timeline {
            self.count("rewind shortcut");
            return after;
        }
        if self.wal.common_prefix(target.end, source.flushed) == target.end {
            return after;
        }
        self.count("rewind");
        clone_data(source)
    }
}

/// Returns a clone of a primary's current data directory.
pub(super) fn clone_data(source: &DataDirectory) -> DataDirectory {
    DataDirectory {
        end: source.flushed,
        flushed: source.flushed,
        torn: false,
        control_timeline: source.control_timeline,
        clean: false,
        standby_signal: true,
        has_placeholder_history: false,
    }
}

/// Returns the data directory of a new cluster.
pub(super) fn initial_data() -> DataDirectory {
    DataDirectory {
        end: Wal::ROOT,
        flushed: Wal::ROOT,
        torn: false,
        control_timeline: 1,
        clean: false,
        standby_signal: false,
        has_placeholder_history: false,
    }
}
