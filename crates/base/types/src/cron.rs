//! Cron expressions in UTC, for the schedules of backups, drills and executions.

use chrono::{DateTime, Utc};
use croner::errors::CronError;
use croner::parser::{CronParser, Seconds, Year};
use croner::{Cron, Direction};
use jiff::Timestamp;

/// Specifies whether a cron expression may start with a sixth field, which gives the seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CronSeconds {
    Disallowed,
    Optional,
}

/// The reason why a cron expression cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct InvalidCron(CronError);

/// A parsed cron expression. It may match no date at all, as `0 0 30 2 *` does.
#[derive(Debug, Clone)]
pub struct CronSchedule(Cron);

impl CronSchedule {
    /// Parses a cron expression. A field for the year is not accepted.
    ///
    /// # Errors
    /// Fails if the expression is invalid.
    pub fn parse(expression: &str, seconds: CronSeconds) -> Result<Self, InvalidCron> {
        let seconds = match seconds {
            CronSeconds::Disallowed => Seconds::Disallowed,
            CronSeconds::Optional => Seconds::Optional,
        };
        let parser = CronParser::builder().seconds(seconds).year(Year::Disallowed).build();
        parser.parse(expression).map(Self).map_err(InvalidCron)
    }

    /// Returns the first occurrence after `time`, or `None` if there is none.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let next = self.0.find_next_occurrence(&to_chrono(time), false).ok()?;
        from_chrono(next)
    }

    /// Returns the occurrences at or after the second of `start`, in ascending order.
    pub fn occurrences_from(&self, start: Timestamp) -> impl Iterator<Item = Timestamp> + Send + use<> {
        let occurrences = self.0.iter_from(to_chrono(start), Direction::Forward);
        occurrences.map_while(from_chrono)
    }
}

/// Converts a timestamp to `chrono`, in whole seconds. Every `jiff` timestamp is within the range of `chrono`.
fn to_chrono(time: Timestamp) -> DateTime<Utc> {
    DateTime::from_timestamp(time.as_second(), 0).unwrap_or_default()
}

fn from_chrono(time: DateTime<Utc>) -> Option<Timestamp> {
    Timestamp::from_second(time.timestamp()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_field_is_accepted_only_when_optional() {
        assert!(CronSchedule::parse("*/5 * * * * *", CronSeconds::Optional).is_ok());
        assert!(CronSchedule::parse("0 3 * * *", CronSeconds::Optional).is_ok());
        assert!(CronSchedule::parse("*/5 * * * * *", CronSeconds::Disallowed).is_err());
        assert!(CronSchedule::parse("0 0 3 * * * 2030", CronSeconds::Optional).is_err());
    }

    #[test]
    fn occurrences_include_the_start_but_next_after_excludes_it() {
        let hourly = CronSchedule::parse("0 * * * *", CronSeconds::Disallowed).unwrap();
        let start = Timestamp::UNIX_EPOCH;
        assert_eq!(hourly.occurrences_from(start).next(), Some(start));
        assert_eq!(hourly.next_after(start).unwrap().as_second(), 3600);
    }
}
