//! Decides what to do with an occurrence that is due.

use jiff::{SignedDuration, Timestamp};

use crate::Timetable;

/// Seconds by which an occurrence may always be late. Managers poll every few seconds, and a failover also takes
/// several seconds.
const GRACE_PERIOD_SECS: i64 = 60;

/// A schedule whose next occurrence is due.
#[derive(Debug, Clone, Copy)]
pub struct DueSchedule<'t> {
    pub timetable: &'t Timetable,
    /// The first occurrence that has not been handled yet.
    pub due: Timestamp,
    pub now: Timestamp,
    /// The time since which the managers have been working on due schedules without an outage. A delay after this
    /// time comes from their backlog, and does not make an occurrence late.
    pub seen_at: Timestamp,
    /// Minutes by which an occurrence may be late.
    pub slip: i32,
    /// Whether the execution of an earlier occurrence is still running.
    pub is_busy: bool,
}

/// The action for the latest due occurrence. Earlier ones are skipped, so the workflow runs only once to catch up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DueAction {
    /// The occurrence starts now.
    Start(Timestamp),
    /// The occurrence is skipped, because no manager was available to start it in time.
    TooLate,
    /// The occurrence is skipped, because an earlier execution is still running.
    Busy(Timestamp),
}

/// The action to take now, and the time when the schedule is next due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    /// The action to take now.
    pub action: DueAction,
    /// The next occurrence, if there is one.
    pub next: Option<Timestamp>,
}

/// Returns the longest time for which an outage may delay an occurrence of a schedule with this `slip`.
pub(crate) fn max_delay(slip: i32) -> SignedDuration {
    SignedDuration::from_secs(GRACE_PERIOD_SECS + 60 * i64::from(slip.max(0)))
}

/// Decides what to do with all occurrences up to now.
pub fn decide(schedule: &DueSchedule<'_>) -> Decision {
    let seen_at = schedule.seen_at.min(schedule.now);
    let earliest = seen_at.as_second().saturating_sub(max_delay(schedule.slip).as_secs());
    let earliest = Timestamp::from_second(earliest).unwrap_or(Timestamp::MIN);
    let last = schedule
        .timetable
        .last_between(schedule.due.max(earliest), schedule.now);
    Decision {
        action: match last {
            None => DueAction::TooLate,
            Some(at) if schedule.is_busy => DueAction::Busy(at),
            Some(at) => DueAction::Start(at),
        },
        next: schedule.timetable.after(schedule.now).next(),
    }
}
