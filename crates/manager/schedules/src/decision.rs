//! Decides what to do with an occurrence that is due.

use jiff::Timestamp;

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

/// Decides what to do with all occurrences up to now.
pub fn decide(schedule: &DueSchedule<'_>) -> Decision {
    let max_delay = GRACE_PERIOD_SECS + 60 * i64::from(schedule.slip.max(0));
    let earliest = schedule.now.as_second().saturating_sub(max_delay);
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
