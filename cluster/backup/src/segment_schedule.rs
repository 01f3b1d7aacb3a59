//! Decides when the primary commits a marker and closes its WAL segment. This module does no I/O.

use std::time::Duration;

use conclave_cluster_state::backup::RecoveryPoint;
use jiff::Timestamp;
use tokio::time::Instant;

/// A marker stands for a change only if it is this much later, because files are sampled less exactly than commits.
const SETTLING_TIME: Duration = Duration::from_millis(500);

pub(crate) struct SegmentSchedule {
    interval: Duration,
    /// The time at which the last change was noticed.
    changed_at: Timestamp,
    /// A marker that follows the last change and the newest backup.
    final_marker: Option<RecoveryPoint>,
    has_open_marker: bool,
    /// The time at which the segment is closed if it has a marker.
    deadline: Instant,
}

impl SegmentSchedule {
    pub(crate) fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            changed_at: Timestamp::UNIX_EPOCH,
            final_marker: None,
            has_open_marker: false,
            deadline: now + interval,
        }
    }

    pub(crate) fn record_change(&mut self, time: Timestamp) {
        self.changed_at = time;
        self.final_marker = None;
    }

    /// Records the completion time of the newest backup. The recovery point must follow that backup, because pruning
    /// may have removed all others.
    pub(crate) fn record_backup(&mut self, ended_at: Timestamp, now: Instant) {
        if self.final_marker.is_some_and(|marker| marker.time >= ended_at) {
            return;
        }
        if self.idle_since().is_some() {
            self.deadline = now;
        }
        self.record_change(self.changed_at.max(ended_at));
    }

    pub(crate) fn needs_marker(&self) -> bool {
        self.final_marker.is_none()
    }

    pub(crate) fn record_marker(&mut self, marker: RecoveryPoint) {
        self.has_open_marker = true;
        self.final_marker = (marker.time >= self.changed_at + SETTLING_TIME).then_some(marker);
    }

    /// Returns the time until the segment must be closed, or `None` if it may stay open.
    pub(crate) fn time_to_close(&self, now: Instant) -> Option<Duration> {
        self.has_open_marker
            .then(|| self.deadline.saturating_duration_since(now))
    }

    /// Records that all changes before `now` are in closed segments.
    pub(crate) fn record_closed(&mut self, now: Instant) {
        self.has_open_marker = false;
        self.deadline = now + self.interval;
    }

    /// Returns the marker since which nothing has changed, once its segment is closed.
    pub(crate) fn idle_since(&self) -> Option<RecoveryPoint> {
        self.final_marker.filter(|_| !self.has_open_marker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::{at, lsn};

    /// Runs a round every five seconds for an hour, and returns the times at which a segment was closed.
    fn closing_times(changes: &[u64], backup: u64) -> Vec<u64> {
        let start = Instant::now();
        let mut schedule = SegmentSchedule::new(Duration::from_secs(60), start);
        let mut closed = Vec::new();
        for second in (0..3600).step_by(5) {
            let now = start + Duration::from_secs(second);
            let time = at(second.cast_signed());
            if changes.contains(&second) {
                schedule.record_change(time);
            }
            if second > backup {
                schedule.record_backup(at(backup.cast_signed()), now);
            }
            if schedule.needs_marker() {
                schedule.record_marker(RecoveryPoint {
                    time,
                    lsn: lsn(1, second),
                });
            }
            match schedule.time_to_close(now) {
                Some(Duration::ZERO) => closed.push(second),
                Some(_) => continue,
                None => {}
            }
            schedule.record_closed(now);
        }
        closed
    }

    #[test]
    fn a_segment_is_closed_only_after_a_change_and_within_the_interval() {
        assert_eq!(closing_times(&[0], 0), [60]);
        assert_eq!(closing_times(&[0, 1000, 1020], 0), [60, 1055]);
        assert_eq!(closing_times(&[0, 60], 0), [60, 120]);
        assert_eq!(closing_times(&[0], 2001), [60, 2005]);
    }
}
