//! Decides whether a gap between two commits is an outage, and names its cause. This module does no I/O.

use std::time::Duration;

use conclave_cluster_state::database::ChangeKind;
use conclave_status::OutageCause;
use tokio::time::Instant;

/// A shorter gap is the heartbeat's interval and a slow commit, unless the primary has changed or its manager has
/// restarted.
pub(crate) const MIN_STALL: Duration = Duration::from_millis(1750);
/// A longer time without a quorum is not an election.
const MIN_QUORUM_LOSS: Duration = Duration::from_secs(3);

/// When this manager saw a change of the primary.
#[derive(Debug, Clone, Copy)]
struct Change {
    first: Instant,
    last: Instant,
    is_finished: bool,
}

fn observe(change: &mut Option<Change>, is_in_progress: bool, now: Instant) {
    match change {
        Some(change) if !change.is_finished => {
            change.last = now;
            change.is_finished = !is_in_progress;
        }
        _ if is_in_progress => {
            *change = Some(Change {
                first: now,
                last: now,
                is_finished: false,
            })
        }
        _ => {}
    }
}

/// What this manager has seen of the cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Evidence {
    started: Instant,
    no_quorum_since: Option<Instant>,
    /// The last time at which the quorum was missing for too long.
    quorum_loss: Option<Instant>,
    failover: Option<Change>,
    switchover: Option<Change>,
}

impl Evidence {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            no_quorum_since: None,
            quorum_loss: None,
            failover: None,
            switchover: None,
        }
    }

    pub(crate) fn observe_quorum(&mut self, has_quorum: bool, now: Instant) {
        let since = self.no_quorum_since.unwrap_or(now);
        if now - since >= MIN_QUORUM_LOSS * conclave_runtime::timeout_scale() {
            self.quorum_loss = Some(now);
        }
        self.no_quorum_since = (!has_quorum).then_some(since);
    }

    pub(crate) fn observe_change(&mut self, kind: Option<&ChangeKind>, now: Instant) {
        observe(&mut self.failover, matches!(kind, Some(ChangeKind::Failover)), now);
        observe(
            &mut self.switchover,
            matches!(kind, Some(ChangeKind::Switchover(_))),
            now,
        );
    }

    /// Corrects a gap that was measured by the clocks of two primaries. It is too short if it does not include the
    /// change of the primary, and then starts with that change.
    pub(crate) fn without_skew(&self, gap: Duration, now: Instant) -> Duration {
        let latest = [self.failover, self.switchover]
            .into_iter()
            .flatten()
            .max_by_key(|change| change.last);
        latest
            .filter(|change| now - change.last > gap)
            .map_or(gap, |change| now - change.first)
    }

    /// Estimates how long writes continued at the start of a gap that has just ended.
    pub(crate) fn time_before_outage(&self, gap: Duration, cause: OutageCause, now: Instant) -> Duration {
        let before = |change: Option<Change>| {
            let since_change = change.map_or(Duration::ZERO, |change| now - change.first);
            gap.saturating_sub(since_change).min(super::HEARTBEAT_INTERVAL)
        };
        match cause {
            OutageCause::Switchover => before(self.switchover),
            // On average, writes stop halfway between the last commit and the first sign of the fault.
            OutageCause::Failover => before(self.failover) / 2,
            _ => before(None) / 2,
        }
    }

    /// Returns the cause of a gap that has just ended, or `None` if it is no outage.
    pub(crate) fn cause(&self, gap: Duration, now: Instant) -> Option<OutageCause> {
        // A switchover that ends a stall has not caused it.
        let switchover = self.switchover.filter(|change| gap < (now - change.first) + MIN_STALL);
        let causes = [
            (Some(self.started), OutageCause::NodesDown),
            (self.quorum_loss, OutageCause::NoQuorum),
            (self.failover.map(|change| change.last), OutageCause::Failover),
            (switchover.map(|change| change.last), OutageCause::Switchover),
        ];
        let seen = causes.into_iter().find(|(at, _)| at.is_some_and(|at| now - at <= gap));
        let stall = (gap >= MIN_STALL).then_some(OutageCause::DatabaseUnavailable);
        seen.map(|(_, cause)| cause).or(stall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_severe_event_during_the_gap_is_the_cause() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let cause = |evidence: &Evidence, gap_ms, now| evidence.cause(Duration::from_millis(gap_ms), at(now));
        let mut evidence = Evidence::new(start);
        assert_eq!(cause(&evidence, 180_000, 10), Some(OutageCause::NodesDown));
        assert_eq!(cause(&evidence, 900, 20), None);

        evidence.observe_change(Some(&ChangeKind::Switchover(Default::default())), at(29));
        evidence.observe_change(None, at(30));
        assert_eq!(cause(&evidence, 20_000, 30), Some(OutageCause::DatabaseUnavailable));
        assert_eq!(evidence.without_skew(Duration::ZERO, at(31)), Duration::from_secs(2));
        let working = evidence.time_before_outage(Duration::from_millis(1800), OutageCause::Switchover, at(30));
        assert_eq!(working, Duration::from_millis(800));
        assert_eq!(cause(&evidence, 300, 30), Some(OutageCause::Switchover));
        assert_eq!(cause(&evidence, 2000, 40), Some(OutageCause::DatabaseUnavailable));

        evidence.observe_quorum(false, at(50));
        evidence.observe_quorum(true, at(51));
        evidence.observe_change(Some(&ChangeKind::Failover), at(51));
        assert_eq!(cause(&evidence, 3000, 52), Some(OutageCause::Failover));

        evidence.observe_quorum(false, at(60));
        evidence.observe_quorum(true, at(90));
        evidence.observe_change(None, at(91));
        assert_eq!(cause(&evidence, 32_000, 92), Some(OutageCause::NoQuorum));
    }
}
