//! Numbers and times in words. Pure.

use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

const SMALL: [&str; 13] = [
    "no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve",
];

/// `two deployments`, `48 deployments`. The plural has an `s`.
pub(crate) fn count(number: usize, what: &str) -> String {
    let end = if number == 1 { "" } else { "s" };
    match SMALL.get(number) {
        Some(word) => format!("{word} {what}{end}"),
        None => format!("{} {what}{end}", grouped(number)),
    }
}

/// With a capital.
pub(crate) fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_uppercase().to_string());
    first.unwrap_or_default() + letters.as_str()
}

/// The beginning of what has more letters than there is room for.
pub(crate) fn cut(text: &str, letters: usize) -> String {
    if text.chars().count() <= letters {
        return text.to_owned();
    }
    text.chars().take(letters.saturating_sub(1)).chain(['…']).collect()
}

/// `1,204`
pub(crate) fn grouped(number: usize) -> String {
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

/// A time as the API writes it.
pub(crate) fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

/// `12 s`, `4 min`, `3 h`, `6 days`
pub(crate) fn lasting(from: Timestamp, to: Timestamp) -> String {
    let seconds = to.duration_since(from).as_secs().max(0);
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// How long ago something was. It says less of what was just now, so that it need not change each second.
pub(crate) fn ago(at: Timestamp, now: Timestamp) -> String {
    if now.duration_since(at).as_secs() < 60 {
        "just now".to_owned()
    } else {
        format!("{} ago", lasting(at, now))
    }
}

/// The time of day, which the script shows in the zone of whoever looks.
pub(crate) fn clock(at: Timestamp) -> Markup {
    html! { time datetime=(at) title={(at.strftime("%Y-%m-%d %H:%M:%S")) " UTC"} { (at.strftime("%H:%M:%S")) } }
}

/// What went wrong, without the function and the file in which it did.
pub(crate) fn gist(error: &str) -> String {
    let line = error.lines().next().unwrap_or_default();
    let of_task = || {
        let (place, what) = line
            .strip_prefix("Task failed: ")?
            .split_once(" (")?
            .1
            .split_once("): ")?;
        let (instance, operation) = place.split_once(':')?;
        let what = match what.split_once(", exit_code: ") {
            Some((_, end)) => format!("exit code {}", end.trim_end_matches('`')),
            None => what.to_owned(),
        };
        Some(format!("{} of {instance}: {what}", operation.rsplit('.').next()?))
    };
    of_task().unwrap_or_else(|| line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_words() {
        assert_eq!(sentence(&count(1, "deployment")), "One deployment");
        assert_eq!(count(0, "node"), "no nodes");
        assert_eq!(count(1204, "instance"), "1,204 instances");
        assert_eq!((cut("short", 5), cut("longer", 5)), ("short".into(), "long…".into()));
        assert_eq!(grouped(123), "123");
        assert_eq!(grouped(1_234_567), "1,234,567");
    }

    #[test]
    fn times_are_as_exact_as_people_are() {
        let now: Timestamp = "2026-12-20T12:00:00Z".parse().unwrap();
        for (at, words) in [
            ("2026-12-20T12:00:07Z", "just now"),
            ("2026-12-20T11:59:30Z", "just now"),
            ("2026-12-20T11:56:30Z", "3 min ago"),
            ("2026-12-19T10:00:00Z", "26 h ago"),
            ("2026-12-10T12:00:00Z", "10 days ago"),
        ] {
            assert_eq!(ago(at.parse().unwrap(), now), words);
        }
    }
}
