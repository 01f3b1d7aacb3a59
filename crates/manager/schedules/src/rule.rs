//! What repeats, as users write it.

use chrono::Weekday;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use rrule::{Frequency, NWeekday, RRule, Tz, Unvalidated};
use serde::{Deserialize, Serialize};

use crate::interval::Interval;

/// All occurrences of a rule with a count are gone through to find the next one.
const COUNT_MAX: u32 = 10_000;

/// How a schedule repeats, in the form in which it is stored and shown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Rule {
    /// A rule of RFC 5545, such as `RRULE:FREQ=DAILY;INTERVAL=3`.
    Calendar {
        /// As written.
        rrule: String,
    },
    /// An interval or a cron expression.
    Repeated {
        /// Such as `2 weeks` or `0 3 * * mon-fri`; none for a schedule with one occurrence.
        recurrence: Option<String>,
        /// The number of occurrences; none for no end.
        count: Option<u32>,
        /// The days to which an interval is narrowed, such as `MO`, or `1SU` and `L-FR` for the first and last of a month.
        weekdays: Option<Vec<String>>,
    },
}

/// Why a rule makes no sense.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// It is neither an interval nor a cron expression.
    #[error(
        "`{0}` is not a legal recurrence expression. Supported format is: <number> seconds|minutes|hours|days|weeks|months|years, or a \
         cron expression of five fields"
    )]
    Recurrence(String),
    /// Nothing says how it repeats.
    #[error("recurrence must be specified for execution count larger than 1")]
    NoRecurrence,
    /// Its number of occurrences cannot be had.
    #[error("count: {0} is not a number from 1 to {COUNT_MAX}")]
    Count(u32),
    /// A day that there is not.
    #[error(
        "weekdays list contains an invalid weekday `{0}`. Valid weekdays are: SU|MO|TU|WE|TH|FR|SA or their lowercase values, optionally \
         prefixed by 1-4 or l-/L-"
    )]
    Weekday(String),
    /// `1SU` is a day of a month.
    #[error("complex weekday expression {0} can only be used with a months|years recurrence")]
    WeekdayOfMonth(String),
    /// Cron expressions have days of their own.
    #[error("a cron expression includes its weekdays: omit weekdays")]
    CronWeekdays,
    /// No rule of RFC 5545.
    #[error("invalid RRULE string provided: {0}")]
    Calendar(String),
    /// No time.
    #[error("{0} is not a legal time format: write it as 2026-12-31 23:59:00, in UTC")]
    Time(String),
    /// It would be over before it begins.
    #[error("until is before since")]
    Backwards,
    /// What is stored was made by a later version, or is damaged.
    #[error("unsupported rule: {0}")]
    Unknown(String),
}

/// A rule that was understood.
#[derive(Debug, Clone)]
pub(crate) enum Repeats {
    Once,
    Calendar(Box<RRule<Unvalidated>>),
    Cron(Box<Cron>, Option<u32>),
}

impl Rule {
    pub(crate) fn read(&self) -> Result<Repeats, RuleError> {
        match self {
            Self::Calendar { rrule } => Ok(Repeats::Calendar(Box::new(calendar(rrule)?))),
            Self::Repeated { count: Some(count), .. } if !(1..=COUNT_MAX).contains(count) => {
                Err(RuleError::Count(*count))
            }
            Self::Repeated {
                recurrence: None,
                count,
                ..
            } => match count {
                Some(1) => Ok(Repeats::Once),
                _ => Err(RuleError::NoRecurrence),
            },
            Self::Repeated {
                recurrence: Some(text),
                count,
                weekdays,
            } => {
                let weekdays = weekdays.as_deref().unwrap_or_default();
                let Some(interval) = Interval::read(text) else {
                    let parser = CronParser::builder()
                        .seconds(Seconds::Disallowed)
                        .year(Year::Disallowed);
                    let cron = parser.build().parse(text);
                    let cron = cron.map_err(|_| RuleError::Recurrence(text.clone()))?;
                    return match weekdays {
                        [] => Ok(Repeats::Cron(Box::new(cron), *count)),
                        _ => Err(RuleError::CronWeekdays),
                    };
                };
                let mut rule = RRule::new(interval.unit).interval(interval.number);
                if let Some(count) = count {
                    rule = rule.count(*count);
                }
                let days = weekdays.iter().map(|day| weekday(day, interval.unit));
                let days: Vec<NWeekday> = days.collect::<Result<_, _>>()?;
                Ok(Repeats::Calendar(Box::new(rule.by_weekday(days))))
            }
        }
    }
}

fn calendar(text: &str) -> Result<RRule<Unvalidated>, RuleError> {
    let wrong = |why: String| RuleError::Calendar(why);
    let rule = text.trim();
    if rule.lines().count() > 1 || rule.contains("DTSTART") {
        return Err(wrong("a single rule is expected; use `since` to set its start".into()));
    }
    let rule: RRule<Unvalidated> = rule
        .parse()
        .map_err(|error: rrule::RRuleError| wrong(error.to_string()))?;
    if rule.get_interval() == 0 {
        return Err(wrong("INTERVAL must be at least 1".into()));
    }
    if let Some(count) = rule.get_count().filter(|count| !(1..=COUNT_MAX).contains(count)) {
        return Err(RuleError::Count(count));
    }
    // The library would count on from the hour or minute that it has skipped to.
    let skipped = match rule.get_freq() {
        Frequency::Minutely => vec![rule.get_by_hour()],
        Frequency::Secondly => vec![rule.get_by_hour(), rule.get_by_minute()],
        _ => Vec::new(),
    };
    if rule.get_interval() > 1 && skipped.iter().any(|list| !list.is_empty()) {
        return Err(wrong(
            "MINUTELY and SECONDLY with an INTERVAL can't be restricted to certain hours or minutes".into(),
        ));
    }
    // All times of a period are held at once.
    let lists = [rule.get_by_hour(), rule.get_by_minute(), rule.get_by_second()];
    if lists.iter().map(|list| list.len().max(1)).product::<usize>() > 24 * 60 {
        return Err(wrong("it specifies more than 1440 times per day".into()));
    }
    // Without a zone it is in UTC, as all times of schedules are.
    Ok(match rule.get_until().copied() {
        Some(until) if until.timezone().is_local() => rule.until(until.naive_local().and_utc().with_timezone(&Tz::UTC)),
        _ => rule,
    })
}

fn weekday(text: &str, unit: Frequency) -> Result<NWeekday, RuleError> {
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
    let (place, day) = found.ok_or_else(|| RuleError::Weekday(text.to_owned()))?;
    let place = match place {
        "" => return Ok(NWeekday::Every(day)),
        "L-" => -1,
        "1" | "2" | "3" | "4" => i16::from(place.as_bytes()[0] - b'0'),
        _ => return Err(RuleError::Weekday(text.to_owned())),
    };
    match unit {
        Frequency::Monthly | Frequency::Yearly => Ok(NWeekday::Nth(place, day)),
        _ => Err(RuleError::WeekdayOfMonth(text.to_owned())),
    }
}
