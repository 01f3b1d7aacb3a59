//! Computes the occurrences of a rule.

use chrono::{DateTime, Utc};
use jiff::Timestamp;
use rrule::{Frequency, RRule, Tz, Unvalidated};

use crate::rule::{ParsedRule, Rule, RuleError};

/// An iterator over occurrences in ascending order.
type Occurrences = Box<dyn Iterator<Item = Timestamp> + Send>;

/// The times at which a schedule occurs.
#[derive(Debug, Clone)]
pub struct Timetable {
    since: Timestamp,
    until: Option<Timestamp>,
    rule: ParsedRule,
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
        let until = self.until;
        let all: Occurrences = match &self.rule {
            ParsedRule::Once => Box::new(std::iter::once(self.since)),
            ParsedRule::Calendar(rule) => self.rrule_occurrences(rule, time),
            ParsedRule::Cron(cron, count) => {
                // A rule with a count must be counted from its start.
                let begin = if count.is_some() {
                    self.since
                } else {
                    self.since.max(time)
                };
                let times = cron.occurrences_from(begin);
                Box::new(times.take(count.map_or(usize::MAX, |count| count as usize)))
            }
        };
        let is_over = move |at: &Timestamp| until.is_some_and(|until| *at > until);
        Box::new(all.skip_while(move |at| *at <= time).take_while(move |at| !is_over(at)))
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
        let unit = match rule.get_freq() {
            Frequency::Secondly => 1,
            Frequency::Minutely => 60,
            Frequency::Hourly => 60 * 60,
            Frequency::Daily => 24 * 60 * 60,
            Frequency::Weekly => 7 * 24 * 60 * 60,
            Frequency::Monthly | Frequency::Yearly => return self.since,
        };
        if rule.get_count().is_some() {
            return self.since;
        }
        let period = unit * i64::from(rule.get_interval());
        let elapsed_periods = (time.as_second() - self.since.as_second()).div_euclid(period);
        add_seconds(self.since, (elapsed_periods - 1).max(0) * period)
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
