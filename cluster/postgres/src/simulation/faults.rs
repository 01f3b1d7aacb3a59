//! Fault injection for the simulation.

use std::collections::BTreeSet;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{ChangeKind, DatabaseCommand};

use super::node::ManagerState;
use super::world::{Mutant, ScheduledFault, World, note};

impl World {
    /// Injects a scheduled fault if one is due.
    pub(super) fn inject_scheduled_fault(&mut self) {
        let now = self.now;
        let Some(due) = self.scheduled_faults.iter().position(|(at, _)| *at <= now) else {
            return;
        };
        let (_, inject_scheduled_fault) = self.scheduled_faults.swap_remove(due);
        let Some(primary) = self
            .raft
            .latest()
            .replication_config
            .as_ref()
            .map(|config| config.primary)
        else {
            return;
        };
        match inject_scheduled_fault {
            ScheduledFault::IsolatePrimary => self.isolate(primary),
            ScheduledFault::CrashPrimaryAndRepairOthers => {
                note!(
                    self,
                    "fault: the primary {primary} loses power, and all other faults are repaired"
                );
                self.cut_links.clear();
                for id in self.members() {
                    self.recover_manager(id);
                }
                self.node(primary).cut_power();
                self.maybe_lose_promise(primary);
            }
        }
    }

    pub(super) fn schedule_fault(&mut self, min_delay: u64, max_delay: u64, fault: ScheduledFault) {
        let at = self.now + self.rng.between(min_delay, max_delay);
        self.scheduled_faults.push((at, fault));
    }

    /// Randomly injects or repairs a fault, or does nothing.
    pub(super) fn inject_random_fault(&mut self) {
        let members = self.members();
        let Some(id) = self.rng.pick(&members) else { return };
        match self.rng.below(40) {
            0..=3 => self.recover_manager(id),
            26..=33 => {
                let stopped: Vec<NodeId> = members.into_iter().filter(|id| !self.peek(*id).is_running()).collect();
                if let Some(id) = self.rng.pick(&stopped) {
                    self.recover_manager(id);
                }
            }
            34..=37 => {
                note!(self, "repaired: the network and the disks");
                self.cut_links.clear();
                self.nodes
                    .iter_mut()
                    .for_each(|node| (node.disk_full, node.disk_slow) = (false, false));
            }
            4 => self.kill_server(id),
            5 => self.kill_manager(id),
            6 | 7 => {
                note!(self, "fault: {id} loses power");
                self.node(id).cut_power();
                self.maybe_lose_promise(id);
            }
            8 | 9 => self.pause(id),
            10..=12 => self.partition(id),
            13 => {
                note!(self, "repaired: the network");
                self.cut_links.clear();
            }
            14 | 15 if self.has_majority(id) => self.elect(id),
            16 => {
                note!(self, "fault: the disk of {id} is full");
                self.node(id).disk_full = true;
            }
            17 => {
                let full = self.nodes.iter_mut().filter(|node| node.disk_full);
                full.for_each(|node| node.disk_full = false);
            }
            18 | 19 => {
                note!(self, "operator: switchover to {id}");
                self.count("switchover");
                self.operator_command(DatabaseCommand::Switchover { to: id });
            }
            20 => self.change_members(),
            21 => {
                note!(self, "fault: all lose power");
                for id in members {
                    self.node(id).cut_power();
                    self.maybe_lose_promise(id);
                }
            }
            38 => {
                note!(self, "fault: the disk of {id} is slow");
                self.node(id).disk_slow = true;
            }
            39 => {
                self.kill_server(id);
                self.schedule_fault(5, 400, ScheduledFault::CrashPrimaryAndRepairOthers);
            }
            // These faults target the primary.
            22..=24 => {
                if let Some(primary) = self
                    .raft
                    .latest()
                    .replication_config
                    .as_ref()
                    .map(|config| config.primary)
                {
                    match self.rng.below(5) {
                        0 => self.kill_server(primary),
                        1 => self.pause(primary),
                        2 => {
                            self.isolate(primary);
                            self.schedule_fault(800, 4000, ScheduledFault::CrashPrimaryAndRepairOthers);
                        }
                        _ => {
                            note!(self, "fault: the primary {primary} loses power");
                            self.node(primary).cut_power();
                            self.maybe_lose_promise(primary);
                        }
                    }
                }
            }
            25 if self.has_gray_faults => self.toggle_gray_fault(id),
            25 => {
                let stalled = if self.rng.once_in(2) { members } else { vec![id] };
                let duration = self.rng.between(200, 6000);
                self.stall_servers(&stalled, duration);
            }
            _ => {}
        }
    }

    /// Starts or ends a fault that leaves every process running.
    fn toggle_gray_fault(&mut self, id: NodeId) {
        let toggle = |set: &mut BTreeSet<NodeId>| set.remove(&id) || set.insert(id);
        let now = self.now;
        match self.rng.below(9) {
            5 | 6 => {
                note!(self, "fault: the disk of {id} hangs or resumes");
                self.count("hung disk");
                let node = self.node(id);
                node.disk_hung_since = node.disk_hung_since.xor(Some(now));
            }
            // Only a cluster with an intact node can recover.
            7 | 8 if self.damaged_nodes().is_empty() && self.raft.voters.len() > 1 => {
                note!(self, "fault: a page of {id} is damaged");
                self.node(id).damaged = true;
            }
            0 | 1 => _ = toggle(&mut self.blocked_ports),
            2 | 3 => _ = toggle(&mut self.policy.avoided),
            _ => self.policy.is_paused = !self.policy.is_paused,
        }
        note!(self, "fault: blocked ports {:?}, {:?}", self.blocked_ports, self.policy);
    }

    fn maybe_lose_promise(&mut self, id: NodeId) {
        if self.loses_promises || self.mutant == Some(Mutant::LosePromise) {
            self.node(id).promise = crate::driver::epoch_promise::EpochPromise::default();
        }
    }

    fn kill_server(&mut self, id: NodeId) {
        note!(self, "fault: the server of {id} is killed");
        self.node(id).stop_server();
    }

    /// Suspends the running servers of some nodes. Their managers keep working.
    pub(super) fn stall_servers(&mut self, ids: &[NodeId], duration_ms: u64) {
        note!(self, "fault: the servers of {ids:?} stall for {duration_ms} ms");
        let period = self.now..self.now + duration_ms;
        for id in ids {
            let node = self.node(*id);
            if node.server.is_running() {
                node.server_stall.get_or_insert_with(|| period.clone());
            }
        }
    }

    fn kill_manager(&mut self, id: NodeId) {
        note!(self, "fault: the manager of {id} is killed");
        self.node(id).stop_manager();
        self.maybe_lose_promise(id);
    }

    fn pause(&mut self, id: NodeId) {
        if self.peek(id).is_running() {
            note!(self, "fault: the manager of {id} is stopped");
            self.node(id).manager = ManagerState::Paused;
        }
    }

    fn recover_manager(&mut self, id: NodeId) {
        let now = self.now;
        match self.peek(id).manager {
            ManagerState::Down => {
                note!(self, "repaired: {id} starts");
                self.node(id).start_manager(now);
            }
            ManagerState::Paused => {
                note!(self, "repaired: {id} resumes");
                self.node(id).manager = ManagerState::Running;
            }
            ManagerState::Running => {}
        }
    }

    pub(super) fn cut_between(&mut self, a: NodeId, b: NodeId, both: bool) {
        self.cut_links.insert((a, b));
        if both {
            self.cut_links.insert((b, a));
        }
    }

    fn isolate(&mut self, id: NodeId) {
        note!(self, "fault: {id} is cut off");
        let both = !self.rng.once_in(3);
        for other in self.members() {
            if other != id {
                self.cut_between(id, other, both);
            }
        }
    }

    fn partition(&mut self, id: NodeId) {
        self.count("partition");
        let members = self.members();
        match self.rng.below(4) {
            0 => self.isolate(id),
            1 => {
                // The network splits in two, possibly with one node that reaches both sides.
                let left: BTreeSet<NodeId> = members.iter().copied().filter(|_| self.rng.once_in(2)).collect();
                let bridge = self.rng.pick(&members).filter(|_| self.rng.once_in(3));
                note!(self, "fault: {left:?} are cut off, {bridge:?} sees both sides");
                for a in &members {
                    for b in &members {
                        if left.contains(a) != left.contains(b) && Some(*a) != bridge && Some(*b) != bridge {
                            self.cut_links.insert((*a, *b));
                        }
                    }
                }
            }
            2 => {
                if let Some(other) = self.rng.pick(&members).filter(|other| *other != id) {
                    note!(self, "fault: {id} does not reach {other}");
                    self.cut_between(id, other, false);
                }
            }
            // One link flaps.
            _ => {
                let other = self.rng.pick(&members).filter(|other| *other != id);
                if let Some(other) = other.filter(|other| !self.cut_links.remove(&(id, *other))) {
                    self.cut_between(id, other, true);
                }
            }
        }
    }

    /// Adds, removes or replaces a node, one membership step at a time as in Raft.
    fn change_members(&mut self) {
        if !self.has_majority(self.raft.leader) {
            return;
        }
        self.change_data_nodes();
        self.count("members changed");
        self.checks.may_report_loss = true;
        if self.rng.once_in(2) {
            self.schedule_fault(100, 2500, ScheduledFault::IsolatePrimary);
        }
    }

    /// Returns whether an operator may remove the node: a majority of both the current and the claimed quorum members
    /// must be left with usable data.
    pub(super) fn may_remove(&self, id: NodeId) -> bool {
        let state = self.raft.latest();
        let Some(config) = &state.replication_config else {
            return false;
        };
        let claimed = match state.change.as_ref().map(|change| &change.kind) {
            Some(ChangeKind::QuorumMembers(quorum_members)) => quorum_members,
            _ => &config.quorum_members,
        };
        let has_data = |other: &&NodeId| {
            let node = self.peek(**other);
            **other != id && node.member && node.data.is_some() && !node.rewind_incomplete
        };
        [&config.quorum_members, claimed]
            .iter()
            .all(|quorum_members| quorum_members.iter().filter(has_data).count() > quorum_members.len() / 2)
    }

    pub(super) fn join(&mut self) {
        let id = self.register();
        let now = self.now;
        self.node(id).start_manager(now);
    }

    /// Repairs all faults and stops injecting new ones.
    pub(super) fn heal_all(&mut self) {
        note!(self, "all faults end");
        self.faults_enabled = false;
        self.blocked_ports.clear();
        self.policy.is_paused = false;
        if !self.current_members().departing().is_empty() {
            // A primary that is being replaced needs a successor.
            self.policy.avoided.clear();
        }
        self.cut_links.clear();
        for id in self.members() {
            (self.node(id).disk_full, self.node(id).disk_slow) = (false, false);
            (self.node(id).disk_hung_since, self.node(id).damaged) = (None, false);
            self.node(id).server_stall = None;
            self.recover_manager(id);
        }
    }
}
