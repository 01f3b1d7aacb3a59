//! Parses the time formats that clients and blueprints use.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::RuleError;
use crate::interval::Interval;

/// Parses a date with an optional time, in UTC unless it has an offset, or a time relative to `now` such as
/// `+1 day+2h`.
///
/// # Errors
/// [`RuleError::Time`] if the text has neither form.
pub fn parse_schedule_time(text: &str, now: Timestamp) -> Result<Timestamp, RuleError> {
    let time = match text.trim().strip_prefix('+') {
        Some(parts) => parse_relative(parts, now),
        None => parse_absolute(text.trim()),
    };
    time.ok_or_else(|| RuleError::Time(text.to_owned()))
}

fn parse_absolute(text: &str) -> Option<Timestamp> {
    let parse_as_utc = |text: &str| text.parse::<DateTime>().ok()?.to_zoned(TimeZone::UTC).ok();
    let zoned = text.parse::<Timestamp>().ok();
    zoned.or_else(|| Some(parse_as_utc(text)?.timestamp()))
}

fn parse_relative(parts: &str, now: Timestamp) -> Option<Timestamp> {
    // Relative times start from the current whole minute, because a user who writes "in an hour" does not care about
    // seconds.
    let minute = Timestamp::from_second(now.as_second().div_euclid(60) * 60).ok()?;
    let mut time = minute.to_zoned(TimeZone::UTC);
    for part in parts.split('+') {
        time = time.checked_add(Interval::parse(part)?.span()).ok()?;
    }
    Some(time.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_absolute_and_relative_times() {
        let now: Timestamp = "2026-01-31T10:20:30Z".parse().unwrap();
        let parse = |text: &str| {
            parse_schedule_time(text, now)
                .map(|time| time.to_string())
                .map_err(drop)
        };
        for (text, time) in [
            ("2026-03-01", "2026-03-01T00:00:00Z"),
            ("2026-03-01 08:00:00", "2026-03-01T08:00:00Z"),
            ("2026-03-01T08:00:00", "2026-03-01T08:00:00Z"),
            ("2026-03-01T08:00:00.250Z", "2026-03-01T08:00:00.25Z"),
            ("2026-03-01T08:00:00+02:00", "2026-03-01T06:00:00Z"),
            ("+1 day+2h", "2026-02-01T12:20:00Z"),
            ("+1 month", "2026-02-28T10:20:00Z"),
        ] {
            assert_eq!(parse(text), Ok(time.to_owned()), "{text}");
        }
        for text in ["", "soon", "+", "+1 parsec", "2026-13-01"] {
            assert_eq!(parse(text), Err(()), "{text}");
        }
    }
}
