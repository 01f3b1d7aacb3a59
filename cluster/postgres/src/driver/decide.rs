//! Pure decision logic of the driver task: what to report about this node and which step to take next.
//!
//! [`DriverState::observe`] builds the observation for the coordinator, and [`DriverState::step`] returns the next step
//! towards the goal. The task performs the step and records its result in the [`DriverState`]. The simulator
//! (`crate::simulation`) runs this code against a model of PostgreSQL.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{DatabaseState, Lsn};
use conclave_status::details::{DatabaseCopy, RepairReason, Stall, WalPosition};

use super::acknowledged::AcknowledgedWal;
use super::epoch_promise::Goal;
use super::repair::{Findings, RepairState, unusable_data};
use super::server_settings::SyncQuorum;
use super::session::ServerState;
use crate::coordinator::{Observation, Role};

/// How long a primary that has handed over stays stopped, so that its recovery does not slow down the promotion.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// The connections that the network layer currently allows: this node's upstream, and access to its own server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Gates {
    /// The node to which the upstream socket forwards.
    pub(crate) upstream: Option<NodeId>,
    /// Whether standbys may stream from this node's server.
    pub(crate) replication: bool,
    /// The epoch in which clients may use this node's server.
    pub(crate) serving: Option<u64>,
}

impl Gates {
    /// Closes the client gate unless a probe commit has verified the quorum since the server started. After a crash, a
    /// restarted server may show commits that were never acknowledged.
    pub(crate) fn close_if_unverified(&mut self, state: &DriverState) {
        if state.serving.is_none() {
            self.serving = None;
        }
    }

    /// Closes the client gate of a server that hangs, so that clients get an error even if no failover is possible. The
    /// quorum stays verified, so the gate opens again with the server's next answer.
    pub(crate) fn close_if_hung(&mut self, is_hung: bool) {
        if is_hung {
            self.serving = None;
        }
    }

    /// Opens the gate to this node's upstream. Call this only between two steps of the task: a server that received WAL
    /// from another primary during its promotion would start a timeline after that primary's.
    pub(crate) fn open_upstream(&mut self, goal: &Goal) {
        if let Goal::Standby { upstream, .. } = goal {
            self.upstream = *upstream;
        }
    }

    /// Closes every gate that the goal does not allow. Only the task opens gates, once the server is in the required
    /// state.
    pub(crate) fn close(&mut self, goal: &Goal) {
        match goal {
            Goal::Standby { upstream, .. } => {
                *self = Self {
                    upstream: self.upstream.filter(|open| Some(*open) == *upstream),
                    ..Self::default()
                };
            }
            Goal::Promote { epoch, .. } => {
                self.upstream = None;
                self.serving = self.serving.filter(|serving| serving == epoch);
            }
            // The task disconnects clients once they have finished or their grace period has expired.
            Goal::Primary { .. } | Goal::Drain { .. } => self.upstream = None,
            Goal::Wait | Goal::Initialize => *self = Self::default(),
        }
    }
}

/// The inputs to one iteration of the driver: the state of the server, its data directory and the cluster.
#[derive(Debug, Clone)]
pub(crate) struct DriverView<'a> {
    pub(crate) me: NodeId,
    /// Whether the cluster has no other node, with which a starting primary could be compared.
    pub(crate) is_only_node: bool,
    /// The desired state.
    pub(crate) goal: &'a Goal,
    /// The server's state, or `None` if it is not running or does not accept connections yet.
    pub(crate) server: Option<&'a ServerState>,
    /// Whether the server process exists.
    pub(crate) running: bool,
    /// The number of times that the local server has requested WAL through the upstream socket.
    pub(crate) wal_requests: u64,
    /// The number of those requests that reached the primary before the server was in a consistent state.
    pub(crate) recovery_streams: u64,
    /// Whether the last request was refused, because the local WAL is not part of the primary's.
    pub(crate) is_stream_refused: bool,
    /// Whether a complete data directory exists.
    pub(crate) has_data: bool,
    /// Whether a rewind was started and did not finish.
    pub(crate) rewind_incomplete: bool,
    /// Whether this node must be rebuilt, and has an intact primary.
    pub(crate) is_rebuild_due: bool,
    /// The highest position that a primary has reported to this node as acknowledged.
    pub(crate) reported_acknowledged: Option<WalPosition>,
    pub(crate) raft_term: u64,
    /// Only set if [`RepairState::needs_findings`] returns `true` and the primary responds.
    pub(crate) findings: Option<Findings>,
    /// The replicated database state, as far as this node has applied it.
    pub(crate) database: &'a DatabaseState,
    /// Monotonic time since an arbitrary start.
    pub(crate) now: Duration,
}

/// The result of the driver's status query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryOutcome {
    Answered,
    /// The server has exited, or it has refused a new connection or that connection's query.
    Stopped,
    /// The server's process exists, but the query timed out or an existing session was closed.
    Inconclusive,
}

/// The driver's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// The goal is reached, or nothing can be done now.
    Idle,
    /// Create a database cluster.
    Initialize,
    /// Start the server of a single-node cluster as a primary.
    Start,
    /// Start the server in recovery.
    StartStandby,
    /// Stop a deposed primary, so that it restarts as a standby.
    Demote,
    /// Stop a standby that does not stream for an unknown reason, so that it starts again with the same data.
    RestartStandby,
    /// Stop a standby that is about to be repaired.
    StopForRepair(RepairReason),
    /// Rewind or replace the data directory of the stopped server.
    Repair(RepairReason),
    /// Promote the server.
    Promote {
        /// The timeline to start.
        timeline: u32,
        /// The current timeline.
        from: u32,
    },
    /// Apply the quorum and verify it with a probe commit before accepting clients.
    VerifyQuorum,
    /// Accept clients, because the quorum is verified.
    Open,
    /// Let clients finish.
    Drain,
    /// The server cannot reach the goal, and another node must take over.
    Fail(String),
}

/// State that the driver keeps in memory between iterations. It is lost when the process exits.
#[derive(Debug, Clone, Default)]
pub(crate) struct DriverState {
    /// The epoch whose probe commit the quorum has acknowledged.
    pub(crate) serving: Option<u64>,
    /// Whether the server has answered a status query, and has not stopped since.
    is_server_up: bool,
    /// The most recently verified quorum.
    verified_quorum: SyncQuorum,
    /// The quorum that all processes of the running server are known to have loaded.
    loaded_quorum: Option<SyncQuorum>,
    /// In a switchover, the epoch and the end of the WAL after the last client finished.
    pub(crate) drained: Option<(u64, Lsn)>,
    /// The epoch of a switchover in which the other nodes can form a quorum without this one.
    spare_in_epoch: Option<u64>,
    /// The time at which the server was last stopped as a deposed primary.
    demoted_at: Duration,
    /// The timeline of the last promotion, and the position at which it branched from its parent.
    pub(crate) last_promotion: Option<(u32, Lsn)>,
    pub(crate) repair: RepairState,
    /// The acknowledged part of the local WAL. Unlike the other fields, it is also stored on disk.
    pub(crate) acknowledged: Option<AcknowledgedWal>,
    /// Whether the server has served, or caught up with a primary, since it or this process started.
    is_proven: bool,
    /// The end of the WAL in the previous iteration.
    last_lsn: Option<Lsn>,
    /// Whether the initialization of a new database cluster has finished.
    pub(crate) initialized: bool,
    /// The count of WAL requests at the time the server was started. A server that was already running has requested
    /// WAL before, or will do so again soon.
    pub(crate) wal_requests_at_start: u64,
}

impl DriverState {
    pub(crate) fn new(acknowledged: Option<AcknowledgedWal>) -> Self {
        Self {
            acknowledged,
            ..Self::default()
        }
    }

    pub(crate) fn record_query(&mut self, outcome: QueryOutcome) {
        match outcome {
            QueryOutcome::Answered => self.is_server_up = true,
            QueryOutcome::Stopped => self.is_server_up = false,
            QueryOutcome::Inconclusive => {}
        }
    }

    /// Returns whether the server counts as running, even if it has not answered the last query. The driver then
    /// keeps its observation, and takes no step. The coordinator decides whether such a server is replaced.
    pub(crate) fn is_server_up(&self) -> bool {
        self.is_server_up
    }

    /// Builds the observation for the coordinator.
    pub(crate) fn observe(&mut self, view: &DriverView<'_>, promised_epoch: u64) -> Observation {
        let role = match view.server {
            Some(server) if server.in_recovery => Role::Standby,
            Some(_) => Role::Primary,
            None if view.has_data => Role::Down,
            None => Role::Empty,
        };
        if role != Role::Primary {
            self.serving = None;
        }
        if view.server.is_some_and(|server| server.in_recovery) {
            self.loaded_quorum = None;
        }
        if !matches!(view.goal, Goal::Drain { .. }) {
            self.drained = None;
        }
        // After a start, a standby replays its local WAL and only then requests more. The request therefore shows that
        // the reported position is the end of all of its WAL.
        let has_requested_wal = view.wal_requests > self.wal_requests_at_start;
        let standby = view.server.filter(|server| server.in_recovery);
        let replayed_local_wal = standby.is_some_and(|server| server.has_received || has_requested_wal);
        self.repair.observe(view, replayed_local_wal);
        self.track_acknowledged(view);
        let own_acknowledged = self.acknowledged.map(|acknowledged| acknowledged.position);
        let copy = DatabaseCopy {
            is_unproven: !self.is_proven,
            is_recovering: view.running && role != Role::Primary && !replayed_local_wal && !has_requested_wal,
            acknowledged: own_acknowledged.max(view.reported_acknowledged),
            ahead_on_timeline: self.repair.ahead_on_timeline,
            repair: self.repair.current,
        };
        let before = std::mem::replace(&mut self.last_lsn, view.server.map(|server| server.lsn));
        let isolated = matches!(view.goal, Goal::Standby { upstream: None, .. });
        let settled = view
            .server
            .is_some_and(|server| isolated && before == Some(server.lsn) && !server.has_receiver && replayed_local_wal);
        let timeline = view.server.map_or(0, |server| server.timeline);
        Observation {
            role,
            promised_epoch,
            settled,
            timeline,
            lsn: view.server.map_or(Lsn(0), |server| server.lsn),
            streaming: view.server.is_some_and(|server| server.receiving),
            serving: self.serving,
            drained: self.drained,
            quiet: None,
            stall: Stall::default(),
            copy,
            switch_lsn: self
                .last_promotion
                .filter(|(new, _)| *new == timeline)
                .map(|(_, at)| at),
            system_id: view
                .server
                .filter(|_| self.initialized || role != Role::Primary || view.database.replication_config.is_some())
                .map(|server| server.system_id.clone()),
        }
    }

    fn track_acknowledged(&mut self, view: &DriverView<'_>) {
        self.is_proven &= view.running;
        let Some(server) = view.server else { return };
        let latest = match view.goal {
            Goal::Primary { epoch, .. } if self.serving == Some(*epoch) => {
                self.is_proven = true;
                // The position must not fall when the fastest standby disconnects.
                let known = self.acknowledged.map(|acknowledged| acknowledged.position);
                let known = known.filter(|known| known.timeline == server.timeline);
                let latest = AcknowledgedWal::of_primary(server, &self.verified_quorum, view.raft_term);
                latest.filter(|latest| Some(latest.position) > known)
            }
            Goal::Standby { .. } if server.receiving => {
                self.is_proven |= Some(server.replayed_position()) >= view.reported_acknowledged;
                AcknowledgedWal::of_standby(
                    view.me,
                    server,
                    view.database,
                    view.reported_acknowledged,
                    view.raft_term,
                )
            }
            _ => None,
        };
        self.acknowledged = latest.or(self.acknowledged);
    }

    /// Returns the end of the local WAL that the primary must have. Otherwise, the cluster has lost writes.
    pub(crate) fn acknowledged_end(&self) -> Option<WalPosition> {
        self.acknowledged?.within(self.repair.end)
    }

    /// Returns whether the local WAL beyond [`Self::acknowledged_end`] must be kept if the primary lacks it.
    pub(crate) fn is_tail_uncertain(&self, raft_term: u64) -> bool {
        self.acknowledged
            .is_some_and(|record| record.is_tail_uncertain(raft_term))
    }

    /// Returns the next step. `quorum` is the goal's quorum if the goal is to be primary.
    pub(crate) fn step(&mut self, view: &DriverView<'_>, quorum: &SyncQuorum) -> Step {
        match view.goal {
            Goal::Wait => Step::Idle,
            Goal::Initialize => Step::Initialize,
            Goal::Drain { epoch } => match view.server {
                Some(server) if server.in_recovery => Step::Idle,
                Some(server) => {
                    if self.drained.is_none() {
                        let quorum = &self.verified_quorum;
                        let streaming = quorum.names.iter().filter(|name| server.standbys.contains(*name));
                        self.spare_in_epoch = (streaming.count() > quorum.count as usize).then_some(*epoch);
                    }
                    Step::Drain
                }
                None if view.has_data && !view.rewind_incomplete => Step::StartStandby,
                // The switchover has become a failover, in which this node counts as a standby.
                None => Step::Idle,
            },
            Goal::Standby { epoch, .. } => self.towards_standby(view, *epoch),
            Goal::Promote { epoch, timeline, .. } => match view.server {
                // The server always starts as a standby. If an earlier attempt crashed after removing `standby.signal`
                // and before starting the new timeline, the server would otherwise come up as a second primary on the
                // old timeline.
                None if !view.has_data || view.rewind_incomplete => Step::Idle,
                None => Step::StartStandby,
                // An interrupted promotion has already started this timeline. Promoting again would use the next
                // number, which is not allocated.
                Some(server) if server.in_recovery && server.timeline >= *timeline => Step::Fail(format!(
                    "an earlier promotion to timeline {timeline} was interrupted; a new timeline must be allocated"
                )),
                Some(server) if server.in_recovery => Step::Promote {
                    timeline: *timeline,
                    from: server.timeline,
                },
                Some(server) if server.timeline != *timeline => Step::Fail(format!(
                    "promoted to timeline {}, but timeline {timeline} was allocated; \
                     this server will not accept clients",
                    server.timeline
                )),
                Some(_) => self.towards_serving(*epoch, quorum),
            },
            Goal::Primary { epoch, .. } => match view.server {
                None if !view.has_data => Step::Fail(
                    "this node is the configured primary, but its data directory is missing: \
                     another node must take over"
                        .into(),
                ),
                None if view.running || view.rewind_incomplete => Step::Idle,
                None if view.is_only_node => Step::Start,
                // The disk may have gone back in time, so the server writes nothing until it has won an election.
                None => Step::StartStandby,
                Some(server) if server.in_recovery => Step::Idle,
                // The machine was reverted with its memory to a time before its last election.
                Some(server) if server.timeline < configured_timeline(view) => Step::Demote,
                Some(_) => self.towards_serving(*epoch, quorum),
            },
        }
    }

    fn towards_serving(&self, epoch: u64, quorum: &SyncQuorum) -> Step {
        if self.serving == Some(epoch) && self.verified_quorum == *quorum {
            Step::Open
        } else {
            Step::VerifyQuorum
        }
    }

    fn towards_standby(&mut self, view: &DriverView<'_>, epoch: u64) -> Step {
        if view.server.is_some_and(|server| !server.in_recovery) {
            self.demoted_at = view.now;
            return Step::Demote;
        }
        if let Some(step) = self.repair.step(view) {
            return step;
        }
        let is_delayed = self.spare_in_epoch == Some(epoch) && view.now < self.demoted_at + RESTART_DELAY;
        if view.running || is_delayed || unusable_data(view).is_some() {
            return Step::Idle;
        }
        // A former primary also starts unchanged, because only its recovery shows where its WAL ends.
        self.repair.record_start();
        Step::StartStandby
    }

    /// Records that the data directory has been rewound or replaced.
    pub(crate) fn record_repaired(&mut self, reason: RepairReason, now: Duration) {
        self.repair.record_success(reason, now);
        if !reason.is_rewind() {
            self.acknowledged = None;
        }
    }

    /// Records that the quorum has acknowledged the probe commit of `epoch`.
    pub(crate) fn record_quorum_verified(&mut self, epoch: u64, quorum: &SyncQuorum) {
        self.serving = Some(epoch);
        self.verified_quorum = quorum.clone();
    }

    /// Returns whether the driver must wait for all server processes to load `quorum` before the probe commit. The
    /// processes reload their settings one by one, and until the last one has, commits may be acknowledged under the
    /// previous setting `before`. No wait is needed if that setting was unsatisfiable.
    pub(crate) fn must_wait_for_reload(&self, before: &str, quorum: &SyncQuorum) -> bool {
        before != SyncQuorum::unsatisfiable().setting() && self.loaded_quorum.as_ref() != Some(quorum)
    }

    /// Records that all server processes use `quorum`, because they have reloaded it or were started with it.
    pub(crate) fn record_quorum_loaded(&mut self, quorum: &SyncQuorum) {
        self.loaded_quorum = Some(quorum.clone());
    }

    /// Records that the server no longer serves clients.
    pub(crate) fn record_closed(&mut self) {
        self.serving = None;
    }
}

/// Returns the position at which a candidate's new timeline will begin, if standbys may stream from it before its
/// promotion. Only a standby whose WAL ends at or before that position may do so.
///
/// The candidate must have replayed all that it has received. It would otherwise pass on a partial record, and take the
/// standby's report of that position for an acknowledgement of the commits that replace the record.
pub(crate) fn early_stream_end(goal: &Goal, server: &ServerState) -> Option<WalPosition> {
    let is_candidate = matches!(goal, Goal::Promote { timeline, .. } if server.timeline < *timeline);
    let is_final = server.in_recovery && !server.has_receiver && server.lsn == server.replayed;
    (is_candidate && is_final).then(|| server.replayed_position())
}

pub(super) fn configured_timeline(view: &DriverView<'_>) -> u32 {
    let config = view.database.replication_config.as_ref();
    config.map_or(0, |config| config.timeline)
}

/// Returns the observation of a driver that has not looked at its data directory yet. An election waits for it.
pub(crate) fn first_observation(promised_epoch: u64) -> Observation {
    let copy = DatabaseCopy {
        is_unproven: true,
        is_recovering: true,
        ..DatabaseCopy::default()
    };
    Observation {
        promised_epoch,
        copy,
        ..Observation::default()
    }
}
