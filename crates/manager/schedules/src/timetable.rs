//! Computes the occurrences of a rule.

use chrono::{DateTime, Utc};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use rrule::{Frequency, RRule, Tz, Unvalidated};

use crate::rule::{ParsedRule, Rule, RuleError};

/// An iterator over occurrences in ascending order.
type Occurrences = Box<dyn Iterator<Item = Timestamp> + Send>;

/// No time zone moves its clocks by more than this.
const MAX_CLOCK_CHANGE_SECS: i64 = 3 * 60 * 60;

/// The times at which a schedule occurs.
///
/// The rule is evaluated in clock times, which are the readings of the zone's clocks as if they were in UTC. A time
/// that the clocks skip occurs after the change, and one that they repeat occurs the first time.
#[derive(Debug, Clone)]
pub struct Timetable {
    since: Timestamp,
    until: Option<Timestamp>,
    rule: ParsedRule,
    zone: TimeZone,
}

/// Converts a timestamp to `chrono`, in whole seconds. Every `jiff` timestamp is within the range of `chrono`.
fn to_chrono(time: Timestamp) -> DateTime<Utc> {
    DateTime::from_timestamp(time.as_second(), 0).unwrap_or_default()
}

fn from_chrono(seconds: i64) -> Option<Timestamp> {
    Timestamp::from_second(seconds).ok()
}

fn add_seconds(time: Timestamp, seconds: i64) -> Timestamp {
    let moved = time.as_second().saturating_add(seconds);
    from_chrono(moved).unwrap_or(if seconds < 0 { Timestamp::MIN } else { Timestamp::MAX })
}

impl Timetable {
    /// Creates the timetable of a rule from `since` to `until`, inclusive.
    ///
    /// # Errors
    /// See [`RuleError`].
    pub fn new(rule: &Rule, since: Timestamp, until: Option<Timestamp>) -> Result<Self, RuleError> {
        if until.is_some_and(|until| until < since) {
            return Err(RuleError::UntilBeforeSince);
        }
        let table = Self {
            since: add_seconds(since, 0),
            until,
            rule: rule.parse()?,
            zone: rule.zone()?,
        };
        if let ParsedRule::Calendar(rule) = &table.rule {
            let checked = rule.clone().validate(to_chrono(since).with_timezone(&Tz::UTC));
            checked.map_err(|error| RuleError::Calendar(error.to_string()))?;
        }
        Ok(table)
    }

    /// Creates the timetable of a rule that is stored as JSON.
    ///
    /// # Errors
    /// See [`RuleError`].
    pub fn from_stored(
        rule: &serde_json::Value,
        since: Timestamp,
        until: Option<Timestamp>,
    ) -> Result<Self, RuleError> {
        let rule: Rule = serde::Deserialize::deserialize(rule)
            .map_err(|error: serde_json::Error| RuleError::Unsupported(error.to_string()))?;
        Self::new(&rule, since, until)
    }

    /// Returns the occurrences after `time` in ascending order.
    pub fn after(&self, time: Timestamp) -> Occurrences {
        let Self { since, until, .. } = *self;
        let earlier_offset = self.offset(add_seconds(time, -MAX_CLOCK_CHANGE_SECS));
        let clock_times = self.clock_times_near(add_seconds(time, self.offset(time).min(earlier_offset)));
        let zone = self.zone.clone();
        let all = clock_times.map_while(move |at| zone.to_timestamp(Offset::UTC.to_datetime(at)).ok());
        let mut latest = time;
        let is_new = move |at: &Timestamp| {
            let is_later = *at > latest;
            latest = latest.max(*at);
            is_later
        };
        let is_over = move |at: &Timestamp| until.is_some_and(|until| *at > until);
        Box::new(
            all.map(move |at| at.max(since))
                .filter(is_new)
                .take_while(move |at| !is_over(at)),
        )
    }

    fn offset(&self, time: Timestamp) -> i64 {
        self.zone.to_offset(time).seconds().into()
    }

    fn clock_start(&self) -> Timestamp {
        add_seconds(self.since, self.offset(self.since))
    }

    /// Returns the clock times of the rule, which include all from the clock time `time` on.
    fn clock_times_near(&self, time: Timestamp) -> Occurrences {
        let since = self.clock_start();
        match &self.rule {
            ParsedRule::Once => Box::new(std::iter::once(since)),
            ParsedRule::Calendar(rule) => self.rrule_occurrences(rule, time),
            ParsedRule::Cron(cron, count) => {
                // A rule with a count must be counted from its start.
                let begin = if count.is_some() { since } else { since.max(time) };
                let times = cron.occurrences_from(begin);
                Box::new(times.take(count.map_or(usize::MAX, |count| count as usize)))
            }
        }
    }

    fn rrule_occurrences(&self, rule: &RRule<Unvalidated>, time: Timestamp) -> Occurrences {
        let start = to_chrono(self.start_near(rule, time)).with_timezone(&Tz::UTC);
        // The rule was valid at `since`, so an error for a later start can only mean that it has ended.
        let Ok(set) = rule.clone().build(start) else {
            return Box::new(std::iter::empty());
        };
        let found = (&set.limit()).into_iter();
        Box::new(found.map_while(|time| from_chrono(time.timestamp())))
    }

    /// Returns a later start time that yields the same occurrences after `time`. This avoids iterating over years of
    /// occurrences of a frequent rule.
    fn start_near(&self, rule: &RRule<Unvalidated>, time: Timestamp) -> Timestamp {
        let since = self.clock_start();
        let unit = match rule.get_freq() {
            Frequency::Secondly => 1,
            Frequency::Minutely => 60,
            Frequency::Hourly => 60 * 60,
            Frequency::Daily => 24 * 60 * 60,
            Frequency::Weekly => 7 * 24 * 60 * 60,
            Frequency::Monthly | Frequency::Yearly => return since,
        };
        if rule.get_count().is_some() {
            return since;
        }
        let period = unit * i64::from(rule.get_interval());
        let elapsed_periods = (time.as_second() - since.as_second()).div_euclid(period);
        add_seconds(since, (elapsed_periods - 1).max(0) * period)
    }

    /// Returns the last occurrence between `from` and `to`, inclusive.
    pub(crate) fn last_between(&self, from: Timestamp, to: Timestamp) -> Option<Timestamp> {
        // There may be very many occurrences, so this searches back from the end and doubles the window each time.
        let mut window = 60;
        loop {
            let begin = from.max(add_seconds(to, -window));
            let found = self.after(add_seconds(begin, -1)).take_while(|at| *at <= to).last();
            if found.is_some() || begin == from {
                return found;
            }
            window *= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first occurrences, and checks that a search from each one finds the next.
    fn first_occurrences(recurrence: &str, since: &str, count: usize) -> Vec<String> {
        let rule = Rule::Repeated {
            recurrence: Some(format!("TZ=Europe/Berlin {recurrence}")),
            count: None,
            weekdays: None,
        };
        let table = Timetable::new(&rule, since.parse().unwrap(), None).unwrap();
        let all = Vec::from_iter(table.after(Timestamp::UNIX_EPOCH).take(count));
        for pair in all.windows(2) {
            assert_eq!(table.after(pair[0]).next(), Some(pair[1]));
            assert_eq!(table.last_between(pair[0], pair[1]), Some(pair[1]));
        }
        all.iter().map(|at| at.strftime("%d %H:%M").to_string()).collect()
    }

    #[test]
    fn a_rule_with_a_zone_keeps_its_clock_time_across_daylight_saving_time() {
        for recurrence in ["1 day", "0 22 * * *"] {
            let spring = first_occurrences(recurrence, "2027-03-26T21:00:00Z", 3);
            assert_eq!(spring, ["26 21:00", "27 21:00", "28 20:00"], "{recurrence}");
        }
    }

    #[test]
    fn a_skipped_or_repeated_clock_time_occurs_once() {
        let skipped = first_occurrences("1 day", "2027-03-27T01:30:00Z", 3);
        assert_eq!(skipped, ["27 01:30", "28 01:30", "29 00:30"]);
        let repeated = first_occurrences("30 2 * * *", "2027-10-30T00:00:00Z", 3);
        assert_eq!(repeated, ["30 00:30", "31 00:30", "01 01:30"]);
        let half_hours = first_occurrences("*/30 * * * *", "2027-03-28T00:30:00Z", 4);
        assert_eq!(half_hours, ["28 00:30", "28 01:00", "28 01:30", "28 02:00"]);
    }

    #[test]
    fn a_short_interval_counts_elapsed_time() {
        let hours = first_occurrences("1 hour", "2027-10-31T00:00:00Z", 3);
        assert_eq!(hours, ["31 00:00", "31 01:00", "31 02:00"]);
    }
}
