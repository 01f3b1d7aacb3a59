//! Parses the recurrence rules that users write.

use chrono::Weekday;
use conclave_types::{CronSchedule, CronSeconds};
use jiff::tz::TimeZone;
use rrule::{Frequency, NWeekday, RRule, Tz, Unvalidated};
use serde::{Deserialize, Serialize};

use crate::interval::Interval;

/// Maximum `count` of a rule. Finding the next occurrence of a rule with a count iterates over all earlier occurrences.
const MAX_COUNT: u32 = 10_000;
const ZONE_PREFIX: &str = "TZ=";

/// A schedule's recurrence rule, in the form that is stored and returned by the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Rule {
    /// An RFC 5545 rule, such as `RRULE:FREQ=DAILY;INTERVAL=3`.
    Calendar {
        /// The rule as the user wrote it.
        rrule: String,
    },
    /// An interval or a cron expression.
    Repeated {
        /// For example `2 weeks` or `TZ=Europe/Berlin 0 3 * * mon-fri`. `None` for a schedule with a single occurrence.
        recurrence: Option<String>,
        /// The number of occurrences, or `None` for no limit.
        count: Option<u32>,
        /// The weekdays that an interval is restricted to, such as `MO`. `1SU` is the first Sunday of a month and
        /// `L-FR` is the last Friday.
        weekdays: Option<Vec<String>>,
    },
}

/// The reason why a rule is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The recurrence is neither an interval nor a cron expression.
    #[error(
        "`{0}` is not a legal recurrence expression. Supported format is: <number> \
         seconds|minutes|hours|days|weeks|months|years, or a cron expression of five fields"
    )]
    Recurrence(String),
    /// The time zone database has no such zone.
    #[error("recurrence: `{0}` is not a time zone such as Europe/Berlin")]
    Zone(String),
    /// The rule has no recurrence, and its count is not 1.
    #[error("recurrence must be specified for execution count larger than 1")]
    NoRecurrence,
    /// The count is out of range.
    #[error("count: {0} is not a number from 1 to {MAX_COUNT}")]
    Count(u32),
    /// A weekday is invalid.
    #[error(
        "weekdays list contains an invalid weekday `{0}`. Valid weekdays are: SU|MO|TU|WE|TH|FR|SA or their \
         lowercase values, optionally prefixed by 1-4 or l-/L-"
    )]
    Weekday(String),
    /// A weekday such as `1SU` is used with an interval that is not in months or years.
    #[error("complex weekday expression {0} can only be used with a months|years recurrence")]
    WeekdayOfMonth(String),
    /// Weekdays are combined with a cron expression, which has its own weekday field.
    #[error("a cron expression includes its weekdays: omit weekdays")]
    CronWeekdays,
    /// The RFC 5545 rule is invalid or unsupported.
    #[error("invalid RRULE string provided: {0}")]
    Calendar(String),
    /// A time cannot be parsed.
    #[error("{0} is not a legal time format: write it as 2026-12-31 23:59:00, in UTC")]
    Time(String),
    /// The schedule would end before it starts.
    #[error("until is before since")]
    UntilBeforeSince,
    /// The stored rule was written by a later version or is corrupt.
    #[error("unsupported rule: {0}")]
    Unsupported(String),
}

/// A parsed rule.
#[derive(Debug, Clone)]
pub(crate) enum ParsedRule {
    Once,
    Calendar(Box<RRule<Unvalidated>>),
    Cron(Box<CronSchedule>, Option<u32>),
}

/// Splits a recurrence into the name of its time zone, if it has one, and its interval or cron expression.
pub fn split_zone(recurrence: &str) -> (Option<&str>, &str) {
    let prefixed = recurrence.trim_start().strip_prefix(ZONE_PREFIX);
    match prefixed.and_then(|rest| rest.split_once(' ')) {
        Some((zone, rest)) => (Some(zone), rest),
        None => (None, recurrence),
    }
}

/// The inverse of [`split_zone`].
pub fn with_zone(zone: &str, recurrence: &str) -> String {
    format!("{ZONE_PREFIX}{zone} {recurrence}")
}

impl Rule {
    /// Returns the time zone whose clocks the rule follows. A plain interval of less than a day counts elapsed time.
    pub(crate) fn zone(&self) -> Result<TimeZone, RuleError> {
        let Self::Repeated {
            recurrence: Some(text),
            weekdays,
            ..
        } = self
        else {
            return Ok(TimeZone::UTC);
        };
        let (Some(name), text) = split_zone(text) else {
            return Ok(TimeZone::UTC);
        };
        let zone = TimeZone::get(name).map_err(|_| RuleError::Zone(name.to_owned()))?;
        let is_short = |unit| matches!(unit, Frequency::Secondly | Frequency::Minutely | Frequency::Hourly);
        let counts_elapsed_time =
            weekdays.is_none() && Interval::parse(text).is_some_and(|interval| is_short(interval.unit));
        Ok(if counts_elapsed_time { TimeZone::UTC } else { zone })
    }

    pub(crate) fn parse(&self) -> Result<ParsedRule, RuleError> {
        match self {
            Self::Calendar { rrule } => Ok(ParsedRule::Calendar(Box::new(parse_rrule(rrule)?))),
            Self::Repeated { count: Some(count), .. } if !(1..=MAX_COUNT).contains(count) => {
                Err(RuleError::Count(*count))
            }
            Self::Repeated {
                recurrence: None,
                count,
                ..
            } => match count {
                Some(1) => Ok(ParsedRule::Once),
                _ => Err(RuleError::NoRecurrence),
            },
            Self::Repeated {
                recurrence: Some(text),
                count,
                weekdays,
            } => {
                let weekdays = weekdays.as_deref().unwrap_or_default();
                let (_, text) = split_zone(text);
                let Some(interval) = Interval::parse(text) else {
                    let cron = CronSchedule::parse(text, CronSeconds::Disallowed);
                    let cron = cron.map_err(|_| RuleError::Recurrence(text.to_owned()))?;
                    return match weekdays {
                        [] => Ok(ParsedRule::Cron(Box::new(cron), *count)),
                        _ => Err(RuleError::CronWeekdays),
                    };
                };
                let mut rule = RRule::new(interval.unit).interval(interval.number);
                if let Some(count) = count {
                    rule = rule.count(*count);
                }
                let days = weekdays.iter().map(|day| parse_weekday(day, interval.unit));
                let days: Vec<NWeekday> = days.collect::<Result<_, _>>()?;
                Ok(ParsedRule::Calendar(Box::new(rule.by_weekday(days))))
            }
        }
    }
}

fn parse_rrule(text: &str) -> Result<RRule<Unvalidated>, RuleError> {
    let invalid = |reason: String| RuleError::Calendar(reason);
    let rule = text.trim();
    if rule.lines().count() > 1 || rule.contains("DTSTART") {
        return Err(invalid(
            "a single rule is expected; use `since` to set its start".into(),
        ));
    }
    let rule: RRule<Unvalidated> = rule
        .parse()
        .map_err(|error: rrule::RRuleError| invalid(error.to_string()))?;
    if rule.get_interval() == 0 {
        return Err(invalid("INTERVAL must be at least 1".into()));
    }
    if let Some(count) = rule.get_count().filter(|count| !(1..=MAX_COUNT).contains(count)) {
        return Err(RuleError::Count(count));
    }
    // The `rrule` crate would restart the interval at the hour or minute that it skips to, which shifts the
    // occurrences.
    let skipped = match rule.get_freq() {
        Frequency::Minutely => vec![rule.get_by_hour()],
        Frequency::Secondly => vec![rule.get_by_hour(), rule.get_by_minute()],
        _ => Vec::new(),
    };
    if rule.get_interval() > 1 && skipped.iter().any(|list| !list.is_empty()) {
        return Err(invalid(
            "MINUTELY and SECONDLY with an INTERVAL can't be restricted to certain hours or minutes".into(),
        ));
    }
    // The `rrule` crate holds all times of a period in memory at the same time.
    let lists = [rule.get_by_hour(), rule.get_by_minute(), rule.get_by_second()];
    if lists.iter().map(|list| list.len().max(1)).product::<usize>() > 24 * 60 {
        return Err(invalid("it specifies more than 1440 times per day".into()));
    }
    // An `UNTIL` without a time zone is in UTC, like all schedule times.
    Ok(match rule.get_until().copied() {
        Some(until) if until.timezone().is_local() => rule.until(until.naive_local().and_utc().with_timezone(&Tz::UTC)),
        _ => rule,
    })
}

fn parse_weekday(text: &str, unit: Frequency) -> Result<NWeekday, RuleError> {
    const DAYS: [(&str, Weekday); 7] = [
        ("MO", Weekday::Mon),
        ("TU", Weekday::Tue),
        ("WE", Weekday::Wed),
        ("TH", Weekday::Thu),
        ("FR", Weekday::Fri),
        ("SA", Weekday::Sat),
        ("SU", Weekday::Sun),
    ];
    let upper = text.trim().to_uppercase();
    let found = DAYS
        .iter()
        .find_map(|(name, day)| Some((upper.strip_suffix(name)?, *day)));
    let (ordinal, day) = found.ok_or_else(|| RuleError::Weekday(text.to_owned()))?;
    let ordinal = match ordinal {
        "" => return Ok(NWeekday::Every(day)),
        "L-" => -1,
        "1" | "2" | "3" | "4" => i16::from(ordinal.as_bytes()[0] - b'0'),
        _ => return Err(RuleError::Weekday(text.to_owned())),
    };
    match unit {
        Frequency::Monthly | Frequency::Yearly => Ok(NWeekday::Nth(ordinal, day)),
        _ => Err(RuleError::WeekdayOfMonth(text.to_owned())),
    }
}
