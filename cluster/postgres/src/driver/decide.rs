//! Pure decision logic of the driver task: what to report about this node and which step to take next.
//!
//! [`DriverState::observe`] builds the observation for the coordinator, and [`DriverState::step`] returns the next step
//! towards the goal. The task performs the step and records its result in the [`DriverState`]. The simulator
//! (`crate::simulation`) runs this code against a model of PostgreSQL.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{DatabaseState, Lineage, Lsn};
use conclave_status::details::Stall;

use super::epoch_promise::Goal;
use super::rebuild::{Rebuild, RebuildView};
use super::server_settings::SyncQuorum;
use super::session::ServerState;
use super::stall_timer::StallTimer;
use crate::coordinator::{Observation, Role};

/// Number of starts without a response after which the driver assumes that another start will not help.
const MAX_START_ATTEMPTS: u32 = 3;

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

/// Ways to repair a standby that does not stream, from the cheapest to the most reliable. Rewinding and cloning need a
/// primary as the source. Without one, the data directory is started unchanged, because its data may be needed to
/// promote a primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecoveryMethod {
    Start,
    Rewind,
    Clone,
}

/// The state in which a stopped server ended, according to its control file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShutdownState {
    /// Whether the server was not in recovery.
    pub(crate) as_primary: bool,
    /// The timeline on which its recovery would end.
    pub(crate) timeline: u32,
}

/// The inputs to one iteration of the driver: the state of the server, its data directory and the cluster.
#[derive(Debug, Clone)]
pub(crate) struct DriverView<'a> {
    /// The desired state.
    pub(crate) goal: &'a Goal,
    /// The server's state, or `None` if it is not running or does not respond.
    pub(crate) server: Option<&'a ServerState>,
    /// Whether the server process exists.
    pub(crate) running: bool,
    /// Whether the server accepts no connections because it is still starting or waits for a CPU, unlike a hung one.
    pub(crate) starting: bool,
    /// The number of times that the local server has requested WAL through the upstream socket.
    pub(crate) wal_requests: u64,
    /// Whether a complete data directory exists.
    pub(crate) has_data: bool,
    /// Whether a rewind was started and did not finish.
    pub(crate) rewind_incomplete: bool,
    /// The state in which the server ended. Only set if [`DriverState::needs_shutdown_state`] returns `true`.
    pub(crate) shutdown_state: Option<ShutdownState>,
    /// The upstream's timeline, if the upstream is a primary that can be copied from. Only set if
    /// [`DriverState::needs_source`] returns `true`.
    pub(crate) source: Option<u32>,
    /// Whether that primary runs a different major version, in which case only cloning works.
    pub(crate) source_version_differs: bool,
    /// Whether this node must be rebuilt, and whether it can be now.
    pub(crate) rebuild: RebuildView,
    /// The replicated database state, as far as this node has applied it.
    pub(crate) database: &'a DatabaseState,
    /// Monotonic time since an arbitrary start.
    pub(crate) now: Duration,
}

/// The driver's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// The goal is reached, or nothing can be done now.
    Idle,
    /// Create a database cluster.
    Initialize,
    /// Start the server as a primary, which it already was.
    Start,
    /// Start the server in recovery.
    StartStandby,
    /// Stop a deposed primary, so that it restarts as a standby.
    Demote,
    /// Stop a standby whose WAL has diverged, so that it can be rewound or re-cloned.
    StopDiverged,
    /// Discard the WAL that is not in the primary's history, then start the server in recovery.
    Rewind,
    /// Clone the primary. The existing data directory stays in use until the copy is complete.
    Clone,
    /// Stop a standby that is about to be rebuilt.
    StopForRebuild,
    /// Clone the primary while the server is stopped, and keep the old data directory.
    Rebuild,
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
#[derive(Debug, Clone)]
pub(crate) struct DriverState {
    /// The epoch whose probe commit the quorum has acknowledged.
    pub(crate) serving: Option<u64>,
    /// The most recently verified quorum.
    verified_quorum: SyncQuorum,
    /// The quorum that all processes of the running server are known to have loaded.
    loaded_quorum: Option<SyncQuorum>,
    /// In a switchover, the epoch and the end of the WAL after the last client finished.
    pub(crate) drained: Option<(u64, Lsn)>,
    /// The timeline of the last promotion, and the position at which it branched from its parent.
    pub(crate) last_promotion: Option<(u32, Lsn)>,
    recovery_method: RecoveryMethod,
    stall_timer: StallTimer,
    pub(crate) rebuild: Rebuild,
    /// The timeline and position at which the WAL was last found to have diverged. Finding the same values again means
    /// that rewinding did not help.
    diverged: Option<(u32, Lsn)>,
    /// Number of starts since the server last responded.
    start_attempts: u32,
    /// The end of the WAL in the previous iteration.
    last_lsn: Option<Lsn>,
    /// Whether the initialization of a new database cluster has finished.
    pub(crate) initialized: bool,
    /// The count of WAL requests at the time the server was started. A server that was already running has requested
    /// WAL before, or will do so again soon.
    pub(crate) wal_requests_at_start: u64,
}

impl Default for DriverState {
    fn default() -> Self {
        Self {
            serving: None,
            verified_quorum: SyncQuorum::default(),
            loaded_quorum: None,
            drained: None,
            last_promotion: None,
            recovery_method: RecoveryMethod::Start,
            stall_timer: StallTimer::default(),
            rebuild: Rebuild::default(),
            diverged: None,
            start_attempts: 0,
            last_lsn: None,
            initialized: false,
            wal_requests_at_start: 0,
        }
    }
}

impl DriverState {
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
        if view.server.is_some() {
            self.start_attempts = 0;
        }
        let before = std::mem::replace(&mut self.last_lsn, view.server.map(|server| server.lsn));
        let isolated = matches!(view.goal, Goal::Standby { upstream: None, .. });
        let settled = view.server.is_some_and(|server| {
            // After a start, a standby replays its local WAL and only then requests more. The request therefore shows
            // that the reported position is the end of all of its WAL.
            let replayed_local_wal = server.has_received || view.wal_requests > self.wal_requests_at_start;
            isolated && before == Some(server.lsn) && !server.has_receiver && replayed_local_wal
        });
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

    /// Returns whether the next step depends on the state in which the server ended.
    pub(crate) fn needs_shutdown_state(&self, view: &DriverView<'_>) -> bool {
        let stopped = view.server.is_none() && !view.running && view.has_data;
        has_upstream(view) && self.recovery_method != RecoveryMethod::Clone && stopped && !view.rewind_incomplete
    }

    /// Returns whether the next step depends on the state of the upstream.
    pub(crate) fn needs_source(&self, view: &DriverView<'_>) -> bool {
        let is_stalled = self.stall_timer.has_expired(view.now);
        let needs_repair = match view.server {
            Some(server) => server.in_recovery && (has_diverged(view, server) || (!server.receiving && is_stalled)),
            None if view.running => is_stalled,
            None => {
                let may_need_repair = self.recovery_method != RecoveryMethod::Start
                    || self.start_attempts >= MAX_START_ATTEMPTS
                    || was_primary(view);
                !view.has_data || view.rewind_incomplete || may_need_repair
            }
        };
        // Clients are waiting for the first clone of an upgraded database.
        let is_upgrade = |epoch: u64| view.database.upgrade_version(epoch).is_some();
        let is_awaited = matches!(view.goal, Goal::Standby { epoch, .. } if is_upgrade(*epoch))
            && !view.server.is_some_and(|server| server.receiving);
        has_upstream(view) && (needs_repair || is_awaited || self.rebuild.needs_source(view))
    }

    /// Returns the next step. `quorum` is the goal's quorum if the goal is to be primary.
    pub(crate) fn step(&mut self, view: &DriverView<'_>, quorum: &SyncQuorum) -> Step {
        match view.goal {
            Goal::Wait => Step::Idle,
            Goal::Initialize => Step::Initialize,
            Goal::Drain { .. } => match view.server {
                Some(server) if server.in_recovery => Step::Idle,
                Some(_) => Step::Drain,
                None if view.has_data && !view.rewind_incomplete => Step::StartStandby,
                // The switchover has become a failover, in which this node counts as a standby.
                None => Step::Idle,
            },
            Goal::Standby { upstream, .. } => match self.rebuild.step(view) {
                Some(step) => step,
                None => self.towards_standby(view, upstream.is_some()),
            },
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
                None => Step::Start,
                Some(server) if server.in_recovery => Step::Fail(
                    "this node is the configured primary, but its server is in recovery: another node must take over"
                        .into(),
                ),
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

    fn towards_standby(&mut self, view: &DriverView<'_>, upstream_known: bool) -> Step {
        match view.server {
            Some(server) if !server.in_recovery => Step::Demote,
            _ if upstream_known && view.source_version_differs => Step::Clone,
            // If the upstream is on the same timeline, the WAL has not diverged, whatever this node's copy of the
            // configuration shows. Each timeline is started only once.
            Some(server)
                if upstream_known
                    && view
                        .source
                        .is_some_and(|source_timeline| source_timeline != server.timeline)
                    && has_diverged(view, server) =>
            {
                let found = Some((server.timeline, server.replayed));
                let repeated = std::mem::replace(&mut self.diverged, found) == found;
                self.recovery_method = if repeated {
                    RecoveryMethod::Clone
                } else {
                    RecoveryMethod::Rewind
                };
                self.stall_timer = StallTimer::default();
                Step::StopDiverged
            }
            Some(server) if server.receiving || !upstream_known => {
                self.reset_recovery();
                if server.receiving {
                    self.diverged = None;
                }
                Step::Idle
            }
            Some(_) => self.repair_if_stalled(view),
            None if !view.has_data || view.rewind_incomplete => self.clone_or(view, upstream_known, Step::Idle),
            None if view.running => self.repair_if_stalled(view),
            None => self.start_standby(view, upstream_known),
        }
    }

    fn start_standby(&mut self, view: &DriverView<'_>, upstream_known: bool) -> Step {
        if upstream_known && self.recovery_method == RecoveryMethod::Start && was_primary(view) {
            self.recovery_method = RecoveryMethod::Rewind;
        }
        if self.start_attempts >= MAX_START_ATTEMPTS {
            self.recovery_method = RecoveryMethod::Clone;
        }
        match self.recovery_method {
            RecoveryMethod::Rewind if upstream_known && is_rewindable(view) => Step::Rewind,
            RecoveryMethod::Clone => self.clone_or(view, upstream_known, Step::StartStandby),
            RecoveryMethod::Start | RecoveryMethod::Rewind => self.clone_or(view, false, Step::StartStandby),
        }
    }

    fn clone_or(&mut self, view: &DriverView<'_>, upstream_known: bool, otherwise: Step) -> Step {
        if upstream_known && view.source.is_some() {
            return Step::Clone;
        }
        if otherwise == Step::StartStandby {
            self.start_attempts = self.start_attempts.saturating_add(1);
        }
        otherwise
    }

    /// Re-clones a standby that has an upstream but has made no progress for too long. Its WAL has not diverged, so a
    /// rewind would not help: either the primary no longer has the WAL that it needs, or its data is corrupt. While
    /// there is no source to clone from, the standby keeps running with its existing data.
    fn repair_if_stalled(&mut self, view: &DriverView<'_>) -> Step {
        if view.starting {
            self.stall_timer.record_starting(view.now, view.wal_requests);
        } else {
            let replayed = view.server.map(|server| server.replayed);
            self.stall_timer.record_not_streaming(view.now, replayed);
        }
        if !self.stall_timer.has_expired(view.now) {
            return Step::Idle;
        }
        self.stall_timer = StallTimer::default();
        self.clone_or(view, true, Step::Idle)
    }

    /// Resets the recovery state once the data directory is usable.
    pub(crate) fn reset_recovery(&mut self) {
        self.recovery_method = RecoveryMethod::Start;
        self.start_attempts = 0;
        self.stall_timer = StallTimer::default();
    }

    /// Records that a rewind failed, so that the next attempt clones.
    pub(crate) fn record_rewind_failure(&mut self) {
        self.recovery_method = RecoveryMethod::Clone;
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

fn has_upstream(view: &DriverView<'_>) -> bool {
    matches!(view.goal, Goal::Standby { upstream: Some(_), .. })
}

/// Returns whether the standby has WAL that the primary does not have, namely unacknowledged writes of a deposed
/// primary. The server itself only reports that it cannot follow.
fn has_diverged(view: &DriverView<'_>, server: &ServerState) -> bool {
    let Goal::Standby { epoch, .. } = view.goal else {
        return false;
    };
    // This uses the replayed position, because a partially received record will be overwritten and does not count.
    view.database.lineage(*epoch, server.timeline, server.replayed) == Lineage::Diverged
}

/// Returns whether the server ended as a primary on a timeline that has since been superseded. It may then have WAL
/// that no other node has.
fn was_primary(view: &DriverView<'_>) -> bool {
    let configured_timeline = view
        .database
        .replication_config
        .as_ref()
        .map_or(0, |config| config.timeline);
    view.shutdown_state
        .is_some_and(|shutdown_state| shutdown_state.as_primary && shutdown_state.timeline < configured_timeline)
}

/// Returns whether `pg_rewind` would compare the WAL of the two servers.
///
/// If both are on the same timeline, `pg_rewind` treats them as equal and only runs its initial crash recovery. That
/// recovery writes a WAL record, and streamed WAL would not continue from it. On the same timeline there is also
/// nothing to rewind. The divergence may have disappeared since the recovery method was chosen, because the server may
/// have been started unchanged and followed the primary.
fn is_rewindable(view: &DriverView<'_>) -> bool {
    let shutdown_state = view.shutdown_state.map(|shutdown_state| shutdown_state.timeline);
    view.source.is_some() && shutdown_state.is_some() && view.source != shutdown_state
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use conclave_cluster_state::database::{ChangeKind, DatabaseCommand};

    use super::*;
    use crate::driver::stall_timer::STALL_TIMEOUT;

    const STANDBY_GOAL: Goal = Goal::Standby {
        epoch: 3,
        upstream: Some(NodeId(3)),
    };

    /// Returns a state in which node 3 is primary on timeline 2 in epoch 3.
    fn database() -> DatabaseState {
        let mut database = DatabaseState::default();
        let quorum_members = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)]);
        let steps = [
            DatabaseCommand::Bootstrap {
                primary: NodeId(1),
                system_id: "7".into(),
            },
            DatabaseCommand::Claim {
                epoch: 2,
                kind: ChangeKind::QuorumMembers(quorum_members),
            },
            DatabaseCommand::Commit {
                epoch: 2,
                switch_lsn: None,
            },
            DatabaseCommand::Claim {
                epoch: 3,
                kind: ChangeKind::Failover,
            },
            DatabaseCommand::Choose {
                epoch: 3,
                node: NodeId(3),
                parent: 1,
                at: Lsn(100),
            },
            DatabaseCommand::Commit {
                epoch: 3,
                switch_lsn: Some(Lsn(100)),
            },
        ];
        for step in steps {
            database.apply(step).unwrap();
        }
        database
    }

    fn view(database: &DatabaseState) -> DriverView<'_> {
        DriverView {
            goal: &STANDBY_GOAL,
            server: None,
            running: false,
            starting: false,
            wal_requests: 0,
            has_data: true,
            rewind_incomplete: false,
            shutdown_state: None,
            source: None,
            source_version_differs: false,
            rebuild: RebuildView::default(),
            database,
            now: Duration::ZERO,
        }
    }

    fn next(state: &mut DriverState, view: &DriverView<'_>) -> Step {
        state.step(view, &SyncQuorum::unsatisfiable())
    }

    #[test]
    fn rewind_is_skipped_once_wal_is_on_source_timeline() {
        let database = database();
        let mut state = DriverState::default();
        let shutdown_state = |as_primary, timeline| Some(ShutdownState { as_primary, timeline });
        let alone = DriverView {
            shutdown_state: shutdown_state(true, 1),
            ..view(&database)
        };
        assert!(state.needs_shutdown_state(&alone));
        assert_eq!(next(&mut state, &alone), Step::StartStandby, "there is no source yet");
        // The server followed the primary and was killed before the driver observed that.
        let killed = DriverView {
            shutdown_state: shutdown_state(false, 2),
            source: Some(2),
            ..view(&database)
        };
        assert!(state.needs_shutdown_state(&killed));
        assert_eq!(next(&mut state, &killed), Step::StartStandby);
        let behind = DriverView {
            shutdown_state: shutdown_state(true, 1),
            source: Some(2),
            ..view(&database)
        };
        assert_eq!(next(&mut state, &behind), Step::Rewind);
    }

    #[test]
    fn source_of_another_major_version_is_cloned_instead_of_rewound() {
        let database = database();
        let deposed = DriverView {
            shutdown_state: Some(ShutdownState {
                as_primary: true,
                timeline: 1,
            }),
            source: Some(2),
            source_version_differs: true,
            ..view(&database)
        };
        assert_eq!(next(&mut DriverState::default(), &deposed), Step::Clone);
    }

    #[test]
    fn standby_is_recloned_only_after_max_start_attempts() {
        let database = database();
        let mut state = DriverState::default();
        let down = DriverView {
            shutdown_state: Some(ShutdownState {
                as_primary: false,
                timeline: 2,
            }),
            source: Some(2),
            ..view(&database)
        };
        for _ in 0..MAX_START_ATTEMPTS {
            assert_eq!(next(&mut state, &down), Step::StartStandby);
        }
        assert_eq!(next(&mut state, &down), Step::Clone);
        state.reset_recovery();
        assert_eq!(next(&mut state, &down), Step::StartStandby);
    }

    #[test]
    fn wal_on_upstream_timeline_is_never_rewound() {
        let database = database();
        let mut state = DriverState::default();
        let server = ServerState {
            in_recovery: true,
            lsn: Lsn(150),
            timeline: 3,
            replayed: Lsn(150),
            receiving: true,
            has_receiver: true,
            has_received: true,
            system_id: "7".into(),
            standbys: BTreeSet::new(),
        };
        // The replication configuration does not show the promotion to timeline 3 yet.
        let view_with_source = |source| DriverView {
            server: Some(&server),
            running: true,
            source,
            ..view(&database)
        };
        assert_eq!(next(&mut state, &view_with_source(Some(3))), Step::Idle);
        assert_eq!(next(&mut state, &view_with_source(Some(2))), Step::StopDiverged);
    }

    /// Runs the driver every 100 ms for a minute, and returns the time at which it first clones. `standby` maps the
    /// number of the iteration to whether the server is streaming, and to its replayed position.
    fn time_of_clone(standby: impl Fn(u64) -> (bool, u64)) -> Option<Duration> {
        let database = database();
        let mut state = DriverState::default();
        (0..600).find_map(|iteration| {
            let (receiving, replayed) = standby(iteration);
            let server = ServerState {
                in_recovery: true,
                lsn: Lsn(replayed),
                timeline: 2,
                replayed: Lsn(replayed),
                receiving,
                has_receiver: receiving,
                has_received: true,
                system_id: "7".into(),
                standbys: BTreeSet::new(),
            };
            let mut view = DriverView {
                server: Some(&server),
                running: true,
                now: Duration::from_millis(iteration * 100),
                ..view(&database)
            };
            view.source = state.needs_source(&view).then_some(2);
            (next(&mut state, &view) == Step::Clone).then_some(view.now)
        })
    }

    #[test]
    fn standby_that_makes_no_progress_is_cloned() {
        assert_eq!(time_of_clone(|_| (false, 200)), Some(STALL_TIMEOUT));
    }

    #[test]
    fn standby_is_not_cloned_while_it_replays_its_local_wal() {
        assert_eq!(time_of_clone(|n| (false, 200 + n)), None);
        let replay_time = Duration::from_secs(30);
        let stops_replaying = time_of_clone(|n| (false, 200 + n.min(300)));
        assert_eq!(stops_replaying, Some(replay_time + STALL_TIMEOUT));
    }

    #[test]
    fn replaying_the_same_wal_again_is_not_progress() {
        let first_replay_time = Duration::from_millis(900);
        let crash_loop = time_of_clone(|n| (false, 200 + n % 10));
        assert_eq!(crash_loop, Some(first_replay_time + STALL_TIMEOUT));
    }

    #[test]
    fn idle_standby_that_reconnects_repeatedly_is_not_cloned() {
        let is_streaming = |iteration| iteration % 70 >= 50;
        assert_eq!(time_of_clone(|n| (is_streaming(n), 200)), None);
    }

    /// Like [`time_of_clone`], for a server that accepts no connections. `standby` maps the number of the iteration to
    /// whether the server says that it is starting, and to its number of WAL requests.
    fn time_of_clone_without_connection(standby: impl Fn(u64) -> (bool, u64)) -> Option<Duration> {
        let database = database();
        let mut state = DriverState::default();
        (0..600).find_map(|iteration| {
            let (starting, wal_requests) = standby(iteration);
            let mut view = DriverView {
                running: true,
                starting,
                wal_requests,
                now: Duration::from_millis(iteration * 100),
                ..view(&database)
            };
            view.source = state.needs_source(&view).then_some(2);
            (next(&mut state, &view) == Step::Clone).then_some(view.now)
        })
    }

    #[test]
    fn standby_is_not_cloned_while_it_recovers_to_a_consistent_state() {
        let replays_local_wal = |_| (true, 0);
        assert_eq!(time_of_clone_without_connection(replays_local_wal), None);
        let streams_and_reconnects_every_ten_seconds = |n| (true, 1 + n / 100);
        assert_eq!(
            time_of_clone_without_connection(streams_and_reconnects_every_ten_seconds),
            None
        );
    }

    #[test]
    fn starting_standby_that_keeps_requesting_wal_is_cloned() {
        assert_eq!(
            time_of_clone_without_connection(|n| (true, 1 + n / 2)),
            Some(STALL_TIMEOUT)
        );
    }

    #[test]
    fn standby_that_does_not_respond_is_cloned() {
        assert_eq!(time_of_clone_without_connection(|_| (false, 0)), Some(STALL_TIMEOUT));
    }
}
