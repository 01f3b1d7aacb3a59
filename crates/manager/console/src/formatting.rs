//! Formats numbers, times and errors for display.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use maud::{Markup, html};

/// Formats a count with its noun, such as `48 deployments`. The plural is formed by adding `s`.
pub(crate) fn pluralize(number: usize, noun: &str) -> String {
    let suffix = if number == 1 { "" } else { "s" };
    match number {
        0 => format!("no {noun}s"),
        _ => format!("{} {noun}{suffix}", format_number(number)),
    }
}

/// Capitalizes the first letter.
pub(crate) fn capitalize(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_uppercase().to_string());
    first.unwrap_or_default() + letters.as_str()
}

/// Truncates `text` to `max_chars` characters, including an ellipsis.
pub(crate) fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    text.chars().take(max_chars.saturating_sub(1)).chain(['…']).collect()
}

/// Formats a number with thousands separators: `1,204`.
pub(crate) fn format_number(number: usize) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats the duration between two times: `12 s`, `4 min`, `3 h` or `6 days`.
pub(crate) fn format_duration(from: Timestamp, to: Timestamp) -> String {
    let seconds = to.duration_since(from).as_secs().max(0);
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a relative time. Anything under a minute is "just now", so that the page does not change every second.
pub(crate) fn ago(at: Timestamp, now: Timestamp) -> String {
    if now.duration_since(at).as_secs() < 60 {
        "just now".to_owned()
    } else {
        format!("{} ago", format_duration(at, now))
    }
}

/// Renders a date and time, which the script converts to the user's time zone.
pub(crate) fn render_time(at: Timestamp) -> Markup {
    html! {
        // Fractions of a second would make a page change with each estimate of the same time.
        time.nowrap datetime=(format!("{at:.0}")) title={(at.strftime("%Y-%m-%d %H:%M:%S")) " UTC"} {
            (at.strftime("%-d %b %Y, %H:%M:%S"))
        }
    }
}

/// Converts the value of a `datetime-local` field, given the browser's offset from UTC in minutes.
pub(crate) fn parse_local_time(text: &str, offset_minutes: &str) -> Option<Timestamp> {
    let offset = jiff::tz::Offset::from_seconds(offset_minutes.parse::<i16>().map_or(0, i32::from) * 60).ok()?;
    offset.to_timestamp(text.parse().ok()?).ok()
}

const ENTERED_TIME: &str = "%Y-%m-%d %H:%M";

pub(crate) fn zone_name(zone: &TimeZone) -> &str {
    zone.iana_name().unwrap_or("UTC")
}

/// Formats a time as [`entered_time_in_utc`] reads it.
pub(crate) fn format_entered_time(at: Timestamp, zone: &TimeZone) -> String {
    zone.to_datetime(at).strftime(ENTERED_TIME).to_string()
}

/// Converts a time that the user has typed to the form that the API and `cfy` read. A relative time stays as it is.
pub(crate) fn entered_time_in_utc(text: &str, zone: &TimeZone) -> Result<String, String> {
    let text = text.trim();
    if text.starts_with('+') {
        return Ok(text.to_owned());
    }
    let invalid = |_| format!("{text:?} is not a time such as 2027-01-31 22:00 or +2h.");
    let civil = jiff::civil::DateTime::strptime(ENTERED_TIME, text.replace('T', " ")).map_err(invalid)?;
    let skipped = |_| {
        format!(
            "The clocks of {} skip or repeat {text}. Choose another time.",
            zone_name(zone)
        )
    };
    let at = zone.to_ambiguous_timestamp(civil).unambiguous().map_err(skipped)?;
    Ok(format_entered_time(at, &TimeZone::UTC))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_numbers_are_formatted() {
        assert_eq!(capitalize(&pluralize(1, "deployment")), "1 deployment");
        assert_eq!(pluralize(0, "node"), "no nodes");
        assert_eq!(pluralize(1204, "instance"), "1,204 instances");
        assert_eq!(
            (truncate("short", 5), truncate("longer", 5)),
            ("short".into(), "long…".into())
        );
        assert_eq!(format_number(123), "123");
        assert_eq!(format_number(1_234_567), "1,234,567");
    }

    #[test]
    fn relative_times_are_rounded() {
        let now: Timestamp = "2026-12-20T12:00:00Z".parse().unwrap();
        for (at, expected) in [
            ("2026-12-20T12:00:07Z", "just now"),
            ("2026-12-20T11:59:30Z", "just now"),
            ("2026-12-20T11:56:30Z", "3 min ago"),
            ("2026-12-19T10:00:00Z", "26 h ago"),
            ("2026-12-10T12:00:00Z", "10 days ago"),
        ] {
            assert_eq!(ago(at.parse().unwrap(), now), expected);
        }
    }
}
