//! Computes when schedules start workflows.
//!
//! This crate does no I/O. A [`Timetable`] yields the occurrences of a user's rule, and [`decide`] determines what to
//! do with those that are due. Times are whole seconds in UTC.
//!
//! Invariants: occurrences are strictly increasing, and an occurrence that has been handled is never due again.

mod decision;
mod interval;
mod postponements;
mod rule;
mod time;
mod timetable;

pub use decision::{Decision, DueAction, DueSchedule, decide};
pub use postponements::Postponements;
pub use rule::{Rule, RuleError, split_zone, with_zone};
pub use time::parse_schedule_time;
pub use timetable::Timetable;
