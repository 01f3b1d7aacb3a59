//! Decides when a fault ends. This module does no I/O, and its times are in seconds since the start of the drill.

use conclave_cluster_state::NodeId;
use conclave_status::rolling_restart::RollingRestart;
use conclave_status::{CauseCode, ClusterStatus};

use crate::measure::LastWrite;

/// The causes with which another node could not carry the cluster.
const NODE_FAILURES: [CauseCode; 6] = [
    CauseCode::NodeUnreachable,
    CauseCode::DiskHung,
    CauseCode::DiskLow,
    CauseCode::PostgresHung,
    CauseCode::DatabaseDamaged,
    CauseCode::DuplicateNode,
];

/// The share of the lease for which another node must have a problem, so that one late response ends no fault.
const FAILURE_SHARE_OF_LEASE: f64 = 1.0 / 3.0;

/// The limits of one fault.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FaultLimits {
    pub(crate) duration: f64,
    /// The fault may last until this time, if it has not yet shown its effect and a write by then.
    pub(crate) max_duration: f64,
    /// The longest pause of the users' writes. A single node has no such limit, because its fault stops all writes.
    pub(crate) max_pause: Option<f64>,
    pub(crate) lease_ttl: f64,
}

/// The reason why a fault ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ending {
    Completed,
    /// Users have waited for longer than the objective allows, so the step has failed.
    PauseTooLong,
    /// Another node has this problem.
    OtherFailure(String),
    /// The runner has not run for longer than the lease lasts.
    Suspended,
}

/// What the runner has seen since it injected a fault.
#[derive(Debug)]
pub(crate) struct FaultProgress {
    limits: FaultLimits,
    start: f64,
    renewed_at: f64,
    checked_at: f64,
    /// The problem of another node that every observation since this time has shown.
    other_failure: Option<(f64, String)>,
    /// The time since which every observation has shown the fault's effect.
    effect_since: Option<f64>,
}

impl FaultProgress {
    pub(crate) fn new(limits: FaultLimits, start: f64) -> Self {
        Self {
            limits,
            start,
            renewed_at: start,
            checked_at: start,
            other_failure: None,
            effect_since: None,
        }
    }

    /// Records an observation in which the other nodes were healthy. The runner then renews the lease.
    pub(crate) fn observe(&mut self, now: f64, has_effect: bool) {
        self.renewed_at = now;
        self.other_failure = None;
        self.effect_since = has_effect.then(|| self.effect_since.unwrap_or(now));
    }

    pub(crate) fn observe_failure(&mut self, now: f64, description: String) {
        let since = self.other_failure.take().map_or(now, |(since, _)| since);
        self.other_failure = Some((since, description));
    }

    pub(crate) fn took_effect(&self) -> bool {
        self.effect_since.is_some()
    }

    /// Returns whether a write that began under the fault was acknowledged, unless the cluster has a single node.
    pub(crate) fn was_served(&self, last: LastWrite) -> Option<bool> {
        let disturbed_since = self.effect_since.unwrap_or(self.start);
        self.limits.max_pause.map(|_| last.sent >= disturbed_since)
    }

    /// Returns the reason to end the fault now. The runner calls this many times a second.
    pub(crate) fn ending(&mut self, now: f64, last: LastWrite) -> Option<Ending> {
        let limits = self.limits;
        if now - std::mem::replace(&mut self.checked_at, now) >= limits.lease_ttl {
            return Some(Ending::Suspended);
        }
        let has_expired = now - self.renewed_at >= limits.lease_ttl;
        match &self.other_failure {
            Some((since, description)) if has_expired || now - since >= limits.lease_ttl * FAILURE_SHARE_OF_LEASE => {
                return Some(Ending::OtherFailure(description.clone()));
            }
            None if has_expired => return Some(Ending::OtherFailure("another node does not respond".into())),
            _ => {}
        }
        let pause = now - last.finished.max(self.start);
        if limits.max_pause.is_some_and(|limit| pause > limit) {
            return Some(Ending::PauseTooLong);
        }
        let is_proven = self.took_effect() && self.was_served(last) != Some(false);
        let needed = if is_proven {
            limits.duration
        } else {
            limits.max_duration
        };
        (now - self.start >= needed).then_some(Ending::Completed)
    }
}

/// Describes a failure of a node other than `target`, if the status shows one.
pub(crate) fn other_failure(status: &ClusterStatus, target: NodeId) -> Option<String> {
    let others = status.nodes.iter().filter(|node| node.id != target);
    let mut causes = others.flat_map(|node| &node.causes);
    let failure = causes.find(|cause| NODE_FAILURES.contains(&cause.code))?;
    Some(format!("{}: {}", failure.what, failure.why))
}

/// Fails while a rolling restart is running, because the two could stop two nodes at once.
pub(crate) fn ensure_no_restart(status: &ClusterStatus) -> anyhow::Result<()> {
    match RollingRestart::in_progress(status) {
        Some(restart) => anyhow::bail!("a rolling restart is running: {}", restart.message),
        None => Ok(()),
    }
}

/// Returns whether the other nodes have lost `target`, and have taken over its roles.
pub(crate) fn is_replaced(status: &ClusterStatus, target: NodeId) -> bool {
    let is_silent = status
        .nodes
        .iter()
        .any(|node| node.id == target && node.report.is_none());
    let is_primary = status.primary().is_some_and(|primary| primary.id == target);
    let has_other_leader = status.leader.as_ref().is_some_and(|leader| leader.id != target);
    is_silent && !is_primary && has_other_leader
}

#[cfg(test)]
mod tests {
    use conclave_status::example::{assessed, stop};

    use super::*;

    const LIMITS: FaultLimits = FaultLimits {
        duration: 4.0,
        max_duration: 10.0,
        max_pause: Some(5.0),
        lease_ttl: 3.0,
    };

    /// Observes twice a second, and returns when and why the fault ends.
    fn simulate(effect_from: f64, writes_from: f64, failure_from: f64) -> (f64, Ending) {
        let mut progress = FaultProgress::new(LIMITS, 0.0);
        let mut last = LastWrite::default();
        for now in (1..100).map(|tick| f64::from(tick) / 2.0) {
            match now >= failure_from {
                true => progress.observe_failure(now, "node2".into()),
                false => progress.observe(now, now >= effect_from),
            }
            if now >= writes_from {
                last.sent = now;
                last.finished = now;
            }
            if let Some(ending) = progress.ending(now, last) {
                return (now, ending);
            }
        }
        panic!("the fault does not end");
    }

    #[test]
    fn a_fault_lasts_until_it_has_proven_something_or_does_harm() {
        const NEVER: f64 = f64::INFINITY;
        assert_eq!(simulate(1.0, 1.0, NEVER), (4.0, Ending::Completed));
        assert_eq!(simulate(1.0, 5.0, NEVER), (5.0, Ending::Completed));
        assert_eq!(simulate(NEVER, 1.0, NEVER), (10.0, Ending::Completed));
        assert_eq!(simulate(1.0, NEVER, NEVER), (5.5, Ending::PauseTooLong));
        assert_eq!(simulate(NEVER, 1.0, 2.0), (3.0, Ending::OtherFailure("node2".into())));
    }

    #[test]
    fn a_suspended_runner_does_not_blame_another_node() {
        let mut progress = FaultProgress::new(LIMITS, 0.0);
        assert_eq!(progress.ending(3.5, LastWrite::default()), Some(Ending::Suspended));
    }

    #[test]
    fn no_fault_begins_during_a_rolling_restart() {
        let now = jiff::Timestamp::UNIX_EPOCH;
        let mut status = assessed(3, |_, _| {});
        ensure_no_restart(&status).unwrap();
        let restart = RollingRestart::plan("run".into(), Default::default(), &status, now).unwrap();
        status.nodes[0].report.as_mut().unwrap().parts.restart = conclave_status::example::component(restart);
        assert!(ensure_no_restart(&status).is_err());
    }

    #[test]
    fn a_silent_node_that_is_still_the_primary_is_not_replaced() {
        let status = assessed(3, |status, _| stop(status, 3));
        assert!(is_replaced(&status, NodeId(3)) && !is_replaced(&status, NodeId(2)));
        assert_eq!(other_failure(&status, NodeId(3)), None);
        assert!(other_failure(&status, NodeId(2)).is_some());
        assert!(!is_replaced(&assessed(3, |status, _| stop(status, 1)), NodeId(1)));
    }
}
