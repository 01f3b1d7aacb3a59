//! The simulated driver task, which wraps the production decision logic.

use std::collections::BTreeMap;

use conclave_cluster_state::NodeId;
use conclave_status::details::{RepairReason, WalPosition};

use super::database::{clone_data, initial_data};
use super::node::{CopyJob, Job, Node, TaskState};
use super::server::{Primary, Server, name};
use super::world::{Mutant, World, note};
use crate::coordinator::DriverCommand;
use crate::driver::decide::{DriverView, Gates, QueryOutcome, Step, early_stream_end};
use crate::driver::epoch_promise::Goal;
use crate::driver::repair;
use crate::driver::server_settings::SyncQuorum;
use crate::driver::session::ServerState;

const PROBE_TIMEOUT_MS: u64 = 5000;
const QUERY_TIMEOUT_MS: u64 = 2000;
/// How long a server may leave the status query unanswered before its clients are disconnected.
const SERVER_TIMEOUT_MS: u64 = 10_000;

impl World {
    /// Accepts a command. The driver persists it and closes the gates before it responds.
    pub(super) fn accept_command(&mut self, id: NodeId, command: &DriverCommand) {
        let state = self.raft.state(self.peek(id).applied);
        let streams_after_promise = self.mutant == Some(Mutant::StreamAfterPromise);
        let node = self.node(id);
        let before = node.promise.epoch;
        let mut next = node.promise.clone();
        if !node.confirmed || node.disk_full || node.is_disk_hung() || !next.accept(command) {
            return;
        }
        node.promise = next;
        let after = node.promise.epoch;
        let goal = node.promise.goal(&state, id);
        if !(streams_after_promise && matches!(goal, Goal::Standby { upstream: None, .. })) {
            node.gates.close(&goal);
        }
        if let TaskState::Idle { at } = &mut node.task {
            *at = 0;
        }
        self.checks.on_epoch_promised(id, before, after);
        note!(self, "{id}: takes {command:?}");
    }

    fn goal(&self, node: &Node) -> (Goal, u64) {
        let state = self.raft.state(node.applied);
        let goal = node.promise.goal(&state, node.id);
        let stale = !node.confirmed && matches!(goal, Goal::Primary { .. } | Goal::Promote { .. } | Goal::Drain { .. });
        (if stale { Goal::Wait } else { goal }, node.promise.epoch)
    }

    /// Returns the limit for the standbys of a candidate that has not been promoted yet.
    pub(super) fn early_stream_end(&self, id: NodeId) -> Option<WalPosition> {
        let node = self.peek(id);
        let server = node.server.server_state(&self.wal, node.data.as_ref(), self.now)?;
        let (goal, _) = self.goal(node);
        early_stream_end(&goal, &server)
    }

    /// Advances the driver task by one step.
    pub(super) fn run_driver(&mut self, id: NodeId) {
        let now = self.now;
        match self.peek(id).task.clone() {
            TaskState::Idle { at } if now >= at => {
                let (goal, promised_epoch) = self.goal(self.peek(id));
                let streams_after_promise = self.mutant == Some(Mutant::StreamAfterPromise);
                let streams_unconfirmed = self.mutant == Some(Mutant::LosePromise);
                let delay = if self.faults_enabled && self.rng.once_in(30) {
                    self.rng.between(50, 1500)
                } else {
                    self.rng.below(8)
                };
                let node = self.node(id);
                if !(streams_after_promise && matches!(goal, Goal::Standby { upstream: None, .. })) {
                    node.gates.close(&goal);
                    if node.confirmed || streams_unconfirmed {
                        node.gates.open_upstream(&goal);
                    }
                }
                node.task = TaskState::Observing {
                    at: now + delay,
                    goal,
                    promised_epoch,
                };
            }
            TaskState::Observing { at, .. } if self.peek(id).is_server_stalled() && now < at + QUERY_TIMEOUT_MS => {}
            TaskState::Observing {
                at,
                goal,
                promised_epoch,
            } if now >= at => self.view(id, &goal, promised_epoch),
            TaskState::Working { at, job } if now >= at && self.peek(id).can_work() => self.run_job(id, job),
            _ => {}
        }
    }

    fn query_server(&mut self, id: NodeId) -> Option<ServerState> {
        let node = self.peek(id);
        let server_state = node.server.server_state(&self.wal, node.data.as_ref(), self.now);
        let outcome = match (&server_state, node.is_server_stalled()) {
            (_, true) if self.mutant == Some(Mutant::TimeoutIsExit) => QueryOutcome::Stopped,
            (_, true) => QueryOutcome::Inconclusive,
            (Some(_), false) => QueryOutcome::Answered,
            (None, false) => QueryOutcome::Stopped,
        };
        self.node(id).driver_state.record_query(outcome);
        server_state.filter(|_| outcome == QueryOutcome::Answered)
    }

    fn view(&mut self, id: NodeId, goal: &Goal, promised_epoch: u64) {
        let server_state = self.query_server(id);
        if server_state.is_none() && self.peek(id).driver_state.is_server_up() {
            self.count("query timed out");
            let stall = self.peek(id).server_stall.as_ref();
            let is_hung = stall.is_some_and(|stall| self.now >= stall.start + SERVER_TIMEOUT_MS);
            self.node(id).gates.close_if_hung(is_hung);
            self.node(id).task = TaskState::Idle { at: self.now };
            return;
        }
        let node = &self.nodes[id.0 as usize - 1];
        let state = self.raft.state(node.applied);
        let restarts_in_place = matches!(self.mutant, Some(Mutant::RestartInPlace | Mutant::OpenAfterCrash));
        let mut observe_and_step = DriverView {
            me: id,
            is_only_node: self.nodes.len() == 1 || restarts_in_place,
            goal,
            server: server_state.as_ref(),
            running: node.server.is_running(),
            recovery_streams: 0,
            is_stream_refused: node.is_stream_refused,
            wal_requests: node.wal_requests,
            has_data: node.data.is_some(),
            rewind_incomplete: node.rewind_incomplete,
            is_rebuild_due: repair::may_rebuild(id, &state, |id| self.peek(id).damaged),
            reported_acknowledged: node.reported_acknowledged,
            raft_term: self.raft_term,
            findings: None,
            database: &state,
            now: self.clock(),
        };
        let mut driver_state = node.driver_state.clone();
        let mut observation = driver_state.observe(&observe_and_step, promised_epoch);
        let mut gates = node.gates;
        if self.mutant != Some(Mutant::OpenAfterCrash) {
            gates.close_if_unverified(&driver_state);
        }
        super::mutants::corrupt_observation(self.mutant, &mut observation);
        if driver_state.repair.needs_findings(&observe_and_step) {
            observe_and_step.findings = self.ask_cluster(id, &driver_state, &state);
        }
        let (epoch, quorum) = match goal {
            Goal::Promote {
                epoch, quorum_members, ..
            } => (*epoch, self.quorum(&observe_and_step, id, quorum_members, None)),
            Goal::Primary {
                epoch,
                quorum_members,
                old_members,
            } => {
                let old_members = old_members
                    .as_ref()
                    .filter(|_| self.mutant != Some(Mutant::IgnoreOldMembers));
                (*epoch, self.quorum(&observe_and_step, id, quorum_members, old_members))
            }
            Goal::Drain { epoch } | Goal::Standby { epoch, .. } => (*epoch, SyncQuorum::default()),
            Goal::Wait | Goal::Initialize => (0, SyncQuorum::default()),
        };
        let step = driver_state.step(&observe_and_step, &quorum);
        let urgent = matches!(
            goal,
            Goal::Standby { upstream: None, .. } | Goal::Promote { .. } | Goal::Drain { .. }
        );
        let next = self.now + if urgent { 15 } else { 100 };
        let node = self.node(id);
        (node.driver_state, node.observation, node.gates) = (driver_state, observation, gates);
        node.task = TaskState::Idle { at: next };
        self.begin_step(id, step, epoch, quorum);
    }

    fn quorum(
        &self,
        view: &DriverView<'_>,
        me: NodeId,
        quorum_members: &std::collections::BTreeSet<NodeId>,
        old_members: Option<&std::collections::BTreeSet<NodeId>>,
    ) -> SyncQuorum {
        let member_name = |id: NodeId| self.peek(id).member.then(|| name(id));
        let no_standbys = std::collections::BTreeSet::new();
        let connected = view.server.map_or(&no_standbys, |server_state| &server_state.standbys);
        let mut all = SyncQuorum::compute(me, quorum_members, old_members, connected, member_name);
        if self.mutant == Some(Mutant::FewerAcks) {
            all.count = all.count.saturating_sub(1);
        }
        all
    }

    fn begin_step(&mut self, id: NodeId, step: Step, epoch: u64, quorum: SyncQuorum) {
        if !matches!(step, Step::Idle | Step::Open | Step::Drain | Step::Fail(_)) {
            note!(self, "{id}: {step:?} for epoch {epoch}");
        }
        let quick = self.rng.between(2, 40);
        let long = self.rng.between(100, 1500);
        let copy = self.peek(id).gates.upstream.map(|from| CopyJob {
            from,
            incarnation: self.peek(from).incarnation,
        });
        let (delay, job) = match step {
            Step::Idle | Step::Fail(_) => return,
            Step::Initialize => (quick, Job::Initialize),
            Step::Start => (quick, Job::Start { quorum }),
            Step::StartStandby => (quick, Job::StartStandby),
            Step::Demote => (quick, Job::Demote),
            Step::RestartStandby | Step::StopForRepair(_) => (quick, Job::Stop),
            Step::Repair(reason) => {
                let Some(copy) = copy else { return };
                self.check_repair(id, reason);
                if reason.is_rewind() {
                    self.checkpoint(copy.from);
                    self.begin_rewind(id);
                }
                (long, Job::Repair(reason, copy))
            }
            Step::Promote { timeline, .. } => {
                if self.peek(id).disk_full {
                    return;
                }
                if self.early_stream_end(id).is_some() {
                    self.allow_replication(id, epoch);
                }
                self.reserve(id, timeline);
                (
                    quick,
                    Job::Promote {
                        epoch,
                        timeline,
                        quorum,
                    },
                )
            }
            Step::VerifyQuorum => {
                self.allow_replication(id, epoch);
                let until = self.now + PROBE_TIMEOUT_MS;
                (
                    0,
                    Job::VerifyQuorum {
                        epoch,
                        quorum,
                        probe: None,
                        until,
                    },
                )
            }
            Step::Open => {
                self.allow_replication(id, epoch);
                return self.allow_clients(id, epoch);
            }
            Step::Drain => return self.drain(id, epoch),
        };
        let at = self.now + delay;
        self.node(id).task = TaskState::Working { at, job };
    }

    fn check_repair(&mut self, id: NodeId, reason: RepairReason) {
        if self.peek(id).server.is_running() {
            self.checks
                .fail(format!("{id} could acknowledge commits during its repair"));
        }
        if reason == RepairReason::LostWrites && !self.checks.may_report_loss {
            self.checks.fail(format!("{id} reports lost writes"));
        }
    }

    fn is_still_primary(&self, id: NodeId, epoch: u64) -> bool {
        let node = self.peek(id);
        let state = self.raft.state(node.applied);
        match node.promise.goal(&state, id) {
            Goal::Primary { epoch: now, .. } | Goal::Promote { epoch: now, .. } => now == epoch,
            _ => false,
        }
    }

    pub(super) fn allow_clients(&mut self, id: NodeId, epoch: u64) {
        if self.is_still_primary(id, epoch) && self.peek(id).gates.serving != Some(epoch) {
            self.node(id).gates.serving = Some(epoch);
            note!(self, "{id}: is open in epoch {epoch}");
        }
    }

    fn allow_replication(&mut self, id: NodeId, epoch: u64) {
        if self.is_still_primary(id, epoch) {
            self.node(id).gates.replication = true;
        }
    }

    /// Starts a rewind. After an unclean shutdown, the initial crash recovery writes a WAL record.
    fn begin_rewind(&mut self, id: NodeId) {
        let Some((end, clean)) = self.peek(id).data.as_ref().map(|data| (data.end, data.clean)) else {
            return;
        };
        let timeline = self.wal.timeline(end);
        let recovered = (!clean).then(|| self.wal.append(end, timeline));
        let node = self.node(id);
        node.rewind_incomplete = true;
        if let Some(data) = &mut node.data {
            data.standby_signal = false;
            if let Some(end) = recovered {
                (data.end, data.flushed) = (end, end);
            }
        }
    }

    fn checkpoint(&mut self, id: NodeId) {
        let node = self.node(id);
        if let (Some(data), Some(primary)) = (&mut node.data, node.server.primary()) {
            data.control_timeline = primary.timeline;
        }
    }

    /// Models the placeholder history files that reserve the timeline numbers of abandoned promotions.
    fn reserve(&mut self, id: NodeId, target: u32) {
        let Some(end) = self.peek(id).data.as_ref().map(|data| data.end) else {
            return;
        };
        let gap = self.wal.timeline(end) + 1 < target;
        if let Some(data) = &mut self.node(id).data {
            data.has_placeholder_history |= gap;
        }
    }

    /// Disconnects all clients, including those that wait for the quorum. Their commits become visible without its
    /// acknowledgement.
    fn drain(&mut self, id: NodeId, epoch: u64) {
        let node = &mut self.nodes[id.0 as usize - 1];
        let (Some(data), Server::Primary(primary)) = (&node.data, &mut node.server) else {
            return;
        };
        node.driver_state.record_closed();
        node.gates.serving = None;
        primary.waiting.clear();
        primary.visible = data.end;
        if node.driver_state.drained.is_none() {
            node.driver_state.drained = Some((epoch, self.wal.lsn(data.flushed)));
            note!(self, "{id}: drained for epoch {epoch}");
        }
    }

    /// Performs a job whose delay has elapsed.
    fn run_job(&mut self, id: NodeId, job: Job) {
        let now = self.now;
        self.node(id).task = TaskState::Idle { at: now };
        match job {
            Job::Initialize => {
                let node = self.node(id);
                node.data.get_or_insert_with(initial_data);
                node.driver_state.initialized = true;
                self.start(id, &SyncQuorum::default());
            }
            Job::Start { quorum } => self.start(id, &quorum),
            Job::StartStandby => self.start_standby(id),
            Job::Demote => {
                let node = self.node(id);
                if let Some(data) = &mut node.data {
                    data.standby_signal = true;
                }
                node.driver_state.record_closed();
                node.stop_server();
            }
            Job::Stop => {
                let node = self.node(id);
                if node.server.is_running()
                    && let Some(data) = &mut node.data
                {
                    data.clean = true;
                }
                node.stop_server();
            }
            Job::Repair(reason, copy) => self.finish_repair(id, reason, copy),
            Job::Promote {
                epoch,
                timeline,
                quorum,
            } => self.finish_promotion(id, epoch, timeline, quorum),
            Job::VerifyQuorum {
                epoch,
                quorum,
                probe,
                until,
            } => self.verify_quorum(id, epoch, quorum, probe, until),
        }
    }

    fn start(&mut self, id: NodeId, quorum: &SyncQuorum) {
        if self.peek(id).server.is_running() {
            // The server is running but does not respond yet.
            return;
        }
        let wal_requests = self.peek(id).wal_requests;
        self.node(id).driver_state.wal_requests_at_start = wal_requests;
        self.node(id).driver_state.record_quorum_loaded(quorum);
        self.node(id).is_stream_refused = false;
        self.start_server(id, quorum);
    }

    fn start_standby(&mut self, id: NodeId) {
        if let Some(data) = &mut self.node(id).data {
            (data.standby_signal, data.has_placeholder_history) = (true, false);
        }
        self.start(id, &SyncQuorum::unsatisfiable());
    }

    fn finish_repair(&mut self, id: NodeId, reason: RepairReason, copy: CopyJob) {
        let now = self.clock();
        let is_readable = reason.is_rewind() || !self.peek(copy.from).damaged;
        let Some(source) = self.source(id, copy).filter(|_| is_readable) else {
            note!(self, "{id}: the repair failed");
            self.count(if reason.is_rewind() {
                "rewind failed"
            } else {
                "clone failed"
            });
            return self.node(id).driver_state.repair.record_failure(reason, now);
        };
        let old = self.peek(id).data.clone();
        let is_uncertain =
            reason == RepairReason::ConflictingWal && self.peek(id).driver_state.repair.is_tail_uncertain;
        if is_uncertain || matches!(reason, RepairReason::LostWrites | RepairReason::UncertainWal) {
            self.count("lost writes kept");
            self.kept_wal.extend(old.as_ref().map(|data| data.end));
        }
        let data = match old {
            Some(target) if reason.is_rewind() => self.rewind(&target, &source),
            _ => {
                self.count(if reason == RepairReason::Rebuild {
                    "rebuild"
                } else {
                    "clone"
                });
                self.node(id).damaged = false;
                self.node(id).reported_acknowledged = None;
                clone_data(&source)
            }
        };
        let node = self.node(id);
        node.data = Some(data);
        node.rewind_incomplete = false;
        node.driver_state.record_repaired(reason, now);
    }

    fn finish_promotion(&mut self, id: NodeId, epoch: u64, timeline: u32, quorum: SyncQuorum) {
        let now = self.now;
        let Some(data) = self.peek(id).data.clone() else { return };
        let Server::Recovery(recovery) = &self.peek(id).server else {
            return;
        };
        if self.peek(id).disk_full {
            return;
        }
        if recovery.replayed != data.end {
            // The server replays its local WAL first.
            let at = now + 5;
            self.node(id).task = TaskState::Working {
                at,
                job: Job::Promote {
                    epoch,
                    timeline,
                    quorum,
                },
            };
            return;
        }
        let configured = recovery.configured.clone();
        let effective = recovery.effective.clone();
        let effective_at = recovery.effective_at;
        // PostgreSQL picks the number after the highest timeline that it knows.
        let timeline = timeline.max(self.wal.timeline(data.end) + 1);
        let first_record = self.wal.append(data.end, timeline);
        self.checks.on_timeline_started(timeline, first_record);
        let checkpoint = (!self.rng.once_in(8)).then(|| now + self.rng.between(10, 2000));
        let dies = self.faults_enabled && self.rng.once_in(12);
        let at = self.wal.lsn(data.end);
        let node = self.node(id);
        if let Some(data) = &mut node.data {
            (data.end, data.flushed, data.torn, data.has_placeholder_history) =
                (first_record, first_record, false, false);
            data.standby_signal = dies;
        }
        if dies {
            note!(self, "{id}: dies in the middle of its promotion");
            self.count("promotion died");
            return self.node(id).stop_server();
        }
        node.server = Server::Primary(Primary {
            ready: now,
            timeline,
            configured,
            effective,
            effective_at,
            visible: first_record,
            waiting: Vec::new(),
            reported: BTreeMap::new(),
            checkpoint,
        });
        node.driver_state.last_promotion = Some((timeline, at));
        note!(self, "{id}: promoted to timeline {timeline} at {at}");
        self.count("promotion");
        self.report_early_followers(id);
        self.begin_step(id, Step::VerifyQuorum, epoch, quorum);
        if self.mutant == Some(Mutant::ServeBeforeProbe) {
            self.allow_clients(id, epoch);
        }
        if self.mutant == Some(Mutant::CommitEarly) {
            self.node(id).observation.serving = Some(epoch);
            self.allow_clients(id, epoch);
        }
    }

    /// Removes a node from the cluster, closes its gates and stops its processes.
    pub(super) fn remove_node(&mut self, id: NodeId) {
        let node = self.node(id);
        node.member = false;
        node.gates = Gates::default();
        node.stop_manager();
        node.stop_server();
    }
}
