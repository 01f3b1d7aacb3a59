//! Decides whether a standby's data directory is rewound or replaced. This module does no I/O.
//!
//! Timers only decide when to ask the cluster. A repair needs a [`RepairReason`], which comes from the responses. The
//! standby stops its server and announces the repair, asks again, and only then changes its data. Of two nodes that
//! announce a repair concurrently, at least one sees the other and waits.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::database::{DatabaseState, Lsn};
use conclave_status::details::{Repair, RepairReason, WalPosition};

use super::decide::{DriverView, Step, configured_timeline};
use super::epoch_promise::Goal;
use super::wal_comparison::WalRelation;

/// The interval at which a standby that makes no progress asks the cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The additional delay for each rank of a node ID, which keeps two waiting nodes from announcing together again.
const STAGGER: Duration = Duration::from_millis(130);
/// The delay before a repair is repeated whose reason may well persist.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The number of starts after which a server that always exits counts as unable to start.
const MAX_START_ATTEMPTS: u32 = 3;
/// The number of checks without a finding after which a standby that does not stream is restarted.
const MAX_EMPTY_CHECKS: u32 = 3;
/// The number of replication connections in quick succession that show that they cannot complete a recovery.
const MAX_RECOVERY_STREAMS: u32 = 10;
/// A server whose request for WAL was rejected sends another one well within this time.
const WAL_RETRY_WINDOW: Duration = Duration::from_secs(3);

/// The responses of the primary and the other nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings {
    /// The primary's timeline.
    pub(crate) timeline: u32,
    /// Whether the primary runs another major version.
    pub(crate) version_differs: bool,
    /// The relation of the local WAL to the primary's, if its end is known.
    pub(crate) relation: Option<WalRelation>,
    /// The relation of the acknowledged part of the local WAL to the primary's.
    pub(crate) acknowledged_relation: Option<WalRelation>,
    /// Whether the rest of the local WAL may have been acknowledged too.
    pub(crate) is_tail_uncertain: bool,
    /// Whether the primary has removed the WAL segment that this standby needs next.
    pub(crate) is_wal_removed: bool,
    /// Whether the primary can commit without this standby.
    pub(crate) is_spare: bool,
    /// Whether an operator has requested a rebuild of one of two nodes, for which commits must wait.
    pub(crate) may_pause_commits: bool,
    /// The repairs of the other nodes.
    pub(crate) other_repairs: Vec<Repair>,
}

impl Findings {
    pub(crate) fn is_ahead(&self) -> bool {
        [self.relation, self.acknowledged_relation].contains(&Some(WalRelation::Ahead))
    }

    /// Returns whether another node's repair must finish first. A copy leaves the old directory usable until it is
    /// complete, so a rewind, which commits may be waiting for, does not wait for a copy.
    fn must_wait(&self, reason: RepairReason) -> bool {
        let blocks = |other: &Repair| {
            let competes = other.reason.is_rewind() || !reason.is_rewind();
            other.is_running && other.reason.has_usable_data() && competes
        };
        reason.has_usable_data() && self.other_repairs.iter().any(blocks)
    }
}

/// Returns whether a damaged node, or one whose rebuild was requested, has an intact primary to copy.
pub(crate) fn may_rebuild(me: NodeId, database: &DatabaseState, needs_rebuild: impl Fn(NodeId) -> bool) -> bool {
    let config = database.replication_config.as_ref();
    let has_intact_primary = config.is_some_and(|config| !needs_rebuild(config.primary));
    needs_rebuild(me) && has_intact_primary && database.change.is_none()
}

/// Returns whether commits are acknowledged without `me`, given the standbys that stream from the primary.
pub(crate) fn is_spare(me: NodeId, database: &DatabaseState, is_streaming: impl Fn(NodeId) -> bool) -> bool {
    database.replication_config.as_ref().is_some_and(|config| {
        let members = config.quorum_members.iter();
        let others = members.filter(|id| ![me, config.primary].contains(id));
        others.filter(|id| is_streaming(**id)).count() + 1 >= config.quorum().majority()
    })
}

#[derive(Debug, Clone, Default)]
pub(crate) struct RepairState {
    /// The repair that is waiting or announced.
    pub(crate) current: Option<Repair>,
    /// The timeline on which this standby is ahead of the primary.
    pub(crate) ahead_on_timeline: Option<u32>,
    /// The end of the replayed WAL, once the server has replayed the WAL with which it started.
    pub(crate) end: Option<WalPosition>,
    /// The end of the received WAL at the same time.
    pub(crate) received: Option<Lsn>,
    /// Whether the WAL that the current repair discards may have been acknowledged.
    pub(crate) is_tail_uncertain: bool,
    last_progress: Duration,
    next_check: Duration,
    next_retry: Duration,
    empty_checks: u32,
    start_attempts: u32,
    /// Whether the data is a copy that replaced data which did not start, and has not started either. A marker in
    /// the copy keeps this across restarts of the manager.
    pub(super) is_unstarted_copy: bool,
    /// The view's count of replication connections during a recovery, and the time at which it last changed.
    recovery_streams: (u64, Duration),
    failed_recovery_streams: u32,
    /// The end of the WAL before the last rewind. Finding the same end again means that the rewind did not help.
    rewound_from: Option<WalPosition>,
}

impl RepairState {
    pub(super) fn observe(&mut self, view: &DriverView<'_>, has_replayed_local_wal: bool) {
        let (count, changed_at) = self.recovery_streams;
        let is_retrying = view.now.saturating_sub(changed_at) < WAL_RETRY_WINDOW;
        if view.server.is_some() || (view.running && !is_retrying) {
            self.failed_recovery_streams = 0;
        }
        if view.recovery_streams != count {
            self.recovery_streams = (view.recovery_streams, view.now);
            self.failed_recovery_streams += 1;
        }
        if !is_following(view) {
            self.last_progress = view.now;
            self.withdraw();
        }
        let Some(server) = view.server else { return };
        let is_working = server.receiving || !server.in_recovery;
        let end = has_replayed_local_wal.then(|| server.replayed_position());
        if is_working || end != self.end {
            self.last_progress = view.now;
            self.empty_checks = 0;
        }
        self.end = end;
        self.received = end.map(|_| server.lsn);
        if is_working || has_replayed_local_wal {
            self.start_attempts = 0;
            self.is_unstarted_copy = false;
        }
        if is_working {
            self.ahead_on_timeline = None;
            self.rewound_from = None;
            self.current.take_if(|_| !view.is_rebuild_due);
        }
    }

    /// Returns whether the next step depends on the view's `findings`.
    pub(crate) fn needs_findings(&self, view: &DriverView<'_>) -> bool {
        let is_idle = view.now.saturating_sub(self.last_progress) >= CHECK_INTERVAL;
        let is_suspect = match view.server {
            Some(server) if !server.in_recovery => false,
            Some(server) => {
                let is_stuck = !server.receiving && (view.is_stream_refused || is_idle);
                self.end.is_some() && (is_stuck || self.local_reason(view).is_some())
            }
            None => self.is_announced() || unusable_data(view).is_some() || self.local_reason(view).is_some(),
        };
        is_following(view) && view.now >= self.next_check && is_suspect
    }

    /// Returns the next step of a repair, or `None` if the standby should run with the data that it has.
    pub(super) fn step(&mut self, view: &DriverView<'_>) -> Option<Step> {
        let has_asked = self.needs_findings(view);
        let announced = self.current.filter(|repair| repair.is_running);
        self.withdraw();
        // A primary on a superseded timeline has gone back in time, and is about to step down.
        let is_current = |findings: &&Findings| findings.timeline >= configured_timeline(view);
        let Some(findings) = view.findings.as_ref().filter(is_current) else {
            if has_asked {
                self.last_progress = view.now;
                self.empty_checks = 0;
            }
            return None;
        };
        self.next_check = view.now + CHECK_INTERVAL + STAGGER * (view.me.0 % 7) as u32;
        // A primary that went back in time and has no quorum is replaced in an election, which needs this data.
        if findings.is_ahead() && !findings.is_spare {
            self.ahead_on_timeline = Some(findings.timeline);
            self.current = None;
            return None;
        }
        self.ahead_on_timeline = None;
        self.is_tail_uncertain = findings.is_tail_uncertain;
        let Some(reason) = self.reason(view, findings) else {
            self.current = None;
            self.empty_checks += 1;
            let is_due = view.running && self.empty_checks.is_multiple_of(MAX_EMPTY_CHECKS);
            return is_due.then_some(Step::RestartStandby);
        };
        // With any other reason, the standby cannot acknowledge commits as it is.
        let is_needed = reason == RepairReason::Rebuild && !findings.is_spare && !findings.may_pause_commits;
        let is_running = !is_needed && !findings.must_wait(reason);
        self.current = Some(Repair { reason, is_running });
        if !is_running {
            return None;
        }
        self.next_check = view.now;
        if view.running || announced != self.current {
            return Some(Step::StopForRepair(reason));
        }
        if reason.is_rewind() {
            self.rewound_from = self.end;
        }
        Some(Step::Repair(reason))
    }

    fn reason(&self, view: &DriverView<'_>, findings: &Findings) -> Option<RepairReason> {
        if let Some(reason) = unusable_data(view) {
            return Some(reason);
        }
        let relations = [findings.relation, findings.acknowledged_relation];
        if findings.version_differs || relations.contains(&Some(WalRelation::OtherDatabase)) {
            return Some(RepairReason::OtherDatabase);
        }
        let has_acknowledged_wal = matches!(findings.acknowledged_relation, None | Some(WalRelation::Contained));
        if findings.is_ahead() || !has_acknowledged_wal {
            return Some(RepairReason::LostWrites);
        }
        // `pg_rewind` does nothing if both servers are on the same timeline.
        let has_other_timeline = self.end.is_some_and(|end| end.timeline != findings.timeline);
        let can_rewind = has_other_timeline && self.rewound_from != self.end;
        match findings.relation.filter(|_| findings.is_tail_uncertain) {
            Some(WalRelation::Branched) if can_rewind => return Some(RepairReason::UncertainWal),
            Some(WalRelation::Branched | WalRelation::Conflicting) => return Some(RepairReason::ConflictingWal),
            _ => {}
        }
        let local_reason = self.local_reason(view);
        if local_reason.is_some_and(|reason| reason != RepairReason::Rebuild) {
            return local_reason;
        }
        match findings.relation {
            Some(WalRelation::Branched) if self.rewound_from == self.end => Some(RepairReason::ConflictingWal),
            Some(WalRelation::Branched) if has_other_timeline => Some(RepairReason::UnacknowledgedWal),
            Some(WalRelation::Conflicting) => Some(RepairReason::ConflictingWal),
            _ if findings.is_wal_removed => Some(RepairReason::WalRemoved),
            _ => local_reason,
        }
    }

    /// Returns the reason for a repair that this node has found in its own data or server.
    fn local_reason(&self, view: &DriverView<'_>) -> Option<RepairReason> {
        // A second copy would not start either, and would delete the original data.
        let may_copy_help = !self.is_unstarted_copy || view.is_rebuild_due;
        if self.failed_recovery_streams >= MAX_RECOVERY_STREAMS {
            Some(RepairReason::RecoveryIncomplete)
        } else if view.now < self.next_retry {
            None
        } else if !view.running && self.start_attempts >= MAX_START_ATTEMPTS && may_copy_help {
            Some(RepairReason::StartFails)
        } else {
            let has_current_end = view.server.is_some() || (!view.running && self.current.is_some());
            (view.is_rebuild_due && has_current_end).then_some(RepairReason::Rebuild)
        }
    }

    fn is_announced(&self) -> bool {
        self.current.is_some_and(|repair| repair.is_running)
    }

    fn withdraw(&mut self) {
        if let Some(repair) = &mut self.current {
            repair.is_running = false;
        }
    }

    pub(super) fn record_start(&mut self) {
        self.start_attempts = self.start_attempts.saturating_add(1);
    }

    /// Records that the server also fails without data, so that its exits are no evidence against the data.
    pub(super) fn record_failure_without_data(&mut self) {
        self.start_attempts = 0;
    }

    pub(crate) fn record_failure(&mut self, reason: RepairReason, now: Duration) {
        self.withdraw();
        self.next_check = now + CHECK_INTERVAL;
        if reason.is_rewind() {
            // A rewind that has failed has either changed nothing, or left a directory that must be replaced.
            self.rewound_from = None;
        }
        if reason == RepairReason::Rebuild {
            self.next_retry = now + RETRY_INTERVAL;
        }
    }

    pub(super) fn record_success(&mut self, reason: RepairReason, now: Duration) {
        let may_persist = reason == RepairReason::StartFails;
        *self = Self {
            rewound_from: self.rewound_from.filter(|_| reason.is_rewind()),
            is_unstarted_copy: may_persist,
            next_retry: if may_persist { now + RETRY_INTERVAL } else { now },
            ..Self::default()
        };
    }
}

fn is_following(view: &DriverView<'_>) -> bool {
    matches!(view.goal, Goal::Standby { upstream: Some(_), .. })
}

/// Returns the reason why the data directory cannot be started at all.
pub(crate) fn unusable_data(view: &DriverView<'_>) -> Option<RepairReason> {
    if !view.has_data {
        return Some(RepairReason::NoData);
    }
    view.rewind_incomplete.then_some(RepairReason::RewindInterrupted)
}

#[cfg(test)]
mod tests;
