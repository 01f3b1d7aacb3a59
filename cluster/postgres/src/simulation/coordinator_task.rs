//! The simulated coordinator task, which wraps the production decision logic.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{DatabaseCommand, DatabaseState};

use super::world::{Message, World, note};
use crate::coordinator::{Action, CoordinatorView, FailoverPolicy, NodeObservation, Observation, decide};
use crate::tracking::{NodeTracker, ObserveError};

const OBSERVE_TIMEOUT_MS: u64 = 500;

impl World {
    /// Runs one iteration of the coordinator loop on a node, if that node considers itself the leader.
    pub(super) fn run_coordinator(&mut self, id: NodeId) {
        let now = self.now;
        if !self.raft.presumed_leaders.contains(&id) {
            self.node(id).coordinator.tracker = NodeTracker::default();
            self.node(id).coordinator.in_flight.clear();
            self.node(id).coordinator.observing = false;
            return;
        }
        let members = self.members();
        let coordinator = &mut self.node(id).coordinator;
        if !coordinator.observing {
            if now < coordinator.at {
                return;
            }
            coordinator.observing = true;
            for to in members.iter().copied() {
                if self.node(id).coordinator.in_flight.contains_key(&to) {
                    continue;
                }
                let coordinator = &mut self.node(id).coordinator;
                coordinator.round += 1;
                let round = coordinator.round;
                coordinator.in_flight.insert(to, (round, now));
                if to == id {
                    let own = Ok(self.peek(id).response(now));
                    self.record_response(id, id, round, own);
                } else {
                    self.send(Message::Observe { from: id, to, round });
                }
            }
        }
        let coordinator = &self.peek(id).coordinator;
        let timed_out = coordinator
            .in_flight
            .iter()
            .filter(|(_, (_, at))| now >= at + OBSERVE_TIMEOUT_MS);
        for (from, round) in timed_out.map(|(from, (round, _))| (*from, *round)).collect::<Vec<_>>() {
            self.record_response(id, from, round, Err(ObserveError::NoResponse));
        }
        let coordinator = &mut self.node(id).coordinator;
        coordinator.tracker.retain(|id| members.contains(&id));
        coordinator.in_flight.retain(|id, _| members.contains(id));
        if coordinator
            .in_flight
            .keys()
            .all(|id| coordinator.tracker.is_unresponsive(*id))
        {
            coordinator.observing = false;
            let state = self.raft.state(self.peek(id).applied);
            self.decide_and_act(id, &state);
        }
    }

    /// Records a response or a timeout.
    pub(super) fn record_response(
        &mut self,
        to: NodeId,
        from: NodeId,
        round: u64,
        response: Result<Observation, ObserveError>,
    ) {
        let clock = self.clock();
        let state = self.raft.state(self.peek(to).applied);
        let primary = state.replication_config.as_ref().map(|config| config.primary);
        let coordinator = &mut self.node(to).coordinator;
        let Some((_, at)) = coordinator.in_flight.get(&from).filter(|(sent, _)| *sent == round) else {
            return;
        };
        let sent = std::time::Duration::from_millis(*at);
        coordinator.in_flight.remove(&from);
        coordinator.tracker.record(clock, sent, primary, from, response);
    }

    fn decide_and_act(&mut self, id: NodeId, state: &DatabaseState) {
        let now = self.now;
        let clock = self.clock();
        let tracker = &mut self.node(id).coordinator.tracker;
        let age = tracker.change_age_ms(clock, state.change.as_ref());
        let observed = tracker.snapshot(clock);
        let damaged = self.damaged_nodes();
        let members = self.current_members();
        let unfit = &damaged | &members.departing();
        let policy = FailoverPolicy {
            avoided: &self.policy.avoided | &unfit,
            ..self.policy.clone()
        };
        let view = CoordinatorView {
            me: id,
            database: state,
            members: &members,
            nodes: &observed,
            change_age_ms: age,
            policy: &policy,
        };
        let mut actions = decide(&view);
        super::mutants::corrupt(self.mutant, &view, &mut actions);
        let settling = state.replication_config.is_none() || state.change.is_some() || !actions.is_empty();
        let mut pause = if settling { 15 } else { 100 };
        for action in actions {
            match action {
                Action::SendCommand(to, driver_command) => {
                    if to == id {
                        self.accept_command(id, &driver_command);
                    } else {
                        self.send(Message::Command {
                            from: id,
                            to,
                            driver_command,
                        });
                    }
                }
                Action::Propose(command) => {
                    if matches!(command, DatabaseCommand::Choose { .. }) {
                        note!(self, "{id}: chooses by {}", positions(&observed));
                    }
                    let late = self.faults_enabled && self.rng.once_in(20);
                    let delay = if late {
                        self.rng.between(50, 2000)
                    } else {
                        self.rng.between(1, 20)
                    };
                    pause = pause.max(delay.min(300));
                    self.count_proposal(&command);
                    self.enqueue(delay, Message::Propose { from: id, command });
                }
            }
        }
        self.node(id).coordinator.at = now + pause;
    }

    fn count_proposal(&mut self, command: &DatabaseCommand) {
        match command {
            DatabaseCommand::Choose { .. } => self.count("choice"),
            DatabaseCommand::Claim { .. } | DatabaseCommand::Switchover { .. } => self.count("claim"),
            DatabaseCommand::Commit { .. } => self.count("configuration committed"),
            DatabaseCommand::AddMember { .. } => self.count("member added at once"),
            DatabaseCommand::Bootstrap { .. }
            | DatabaseCommand::Upgrade { .. }
            | DatabaseCommand::Identify { .. }
            | DatabaseCommand::SkipTimelines { .. } => {}
        }
    }
}

/// Formats the WAL positions of the responsive nodes for the trace.
fn positions(observed: &BTreeMap<NodeId, NodeObservation>) -> String {
    let responsive = observed.iter().filter(|(_, observed)| observed.unresponsive_ms == 0);
    let observations = responsive.filter_map(|(id, observed)| observed.last.as_ref().map(|last| (id, last)));
    let lines: Vec<String> = observations
        .map(|(id, last)| {
            let settled = if last.settled { "settled" } else { "moving" };
            format!(
                "{id} pledge {} {settled} {}:{}",
                last.promised_epoch, last.timeline, last.lsn
            )
        })
        .collect();
    lines.join(", ")
}
