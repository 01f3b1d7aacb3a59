//! Writes and parses InfluxDB's line protocol. This module does no I/O.

use std::fmt::Write;

/// Maximum number of characters in each part of a name. If InfluxDB rejected a line, other lines in the batch would be
/// lost with it.
const MAX_PART_CHARS: usize = 256;

/// Appends `text`, replacing delimiter characters with `_`, because the protocol cannot escape all of them.
fn push_sanitized(lines: &mut String, text: &str) {
    let sanitize = |character: char| {
        if character.is_control() || matches!(character, ' ' | ',' | '=' | '\\' | '"' | '#') {
            '_'
        } else {
            character
        }
    };
    lines.extend(text.chars().take(MAX_PART_CHARS).map(sanitize));
}

/// Appends a point for the series whose name is the concatenation of `parts`. Returns `false` if the value cannot be
/// stored.
pub(crate) fn add(lines: &mut String, parts: &[&str], tags: &[(&str, &str)], value: f64, milliseconds: i64) -> bool {
    if !value.is_finite() {
        return false;
    }
    parts.iter().for_each(|part| push_sanitized(lines, part));
    for (name, value) in tags.iter().filter(|(_, value)| !value.is_empty()) {
        lines.push(',');
        push_sanitized(lines, name);
        lines.push('=');
        push_sanitized(lines, value);
    }
    writeln!(lines, " value={value:?} {milliseconds}").is_ok()
}

/// Parses the name, value and time of each line that [`add`] wrote without tags.
pub(crate) fn parse_points(lines: &str) -> impl Iterator<Item = (&str, f64, i64)> {
    lines.lines().filter_map(|line| {
        let (name, rest) = line.split_once(' ')?;
        let (value, time) = rest.strip_prefix("value=")?.split_once(' ')?;
        Some((name, value.parse().ok()?, time.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn names_cannot_inject_delimiters(name in "(?s).{1,20}") {
            let mut line = String::new();
            assert!(super::add(&mut line, &[&name], &[("tag", &name), ("none", "")], 1.5, 7));
            assert_eq!([' ', ',', '=', '\n', '\\'].map(|delimiter| line.matches(delimiter).count()), [2, 1, 2, 1, 0]);
            assert!(line.ends_with(" value=1.5 7\n") && !line.starts_with('#'));
        }

        #[test]
        fn points_round_trip(name in "(?s).{1,20}", value: f64, time: i64) {
            let mut line = String::new();
            let is_stored = super::add(&mut line, &[&name], &[], value, time);
            let parsed = super::parse_points(&line).map(|(_, value, time)| (value, time));
            assert!(parsed.eq(is_stored.then_some((value, time))));
        }
    }
}
