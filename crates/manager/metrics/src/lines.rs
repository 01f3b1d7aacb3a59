//! InfluxDB's line protocol. Pure.

use std::fmt::Write;

/// Of each part of a name: a line that InfluxDB refuses would take others with it.
const LETTERS_MAX: usize = 256;

/// What could end a name becomes `_`: the protocol cannot escape all of it.
fn push(lines: &mut String, text: &str) {
    let plain = |letter: char| {
        if letter.is_control() || matches!(letter, ' ' | ',' | '=' | '\\' | '"' | '#') {
            '_'
        } else {
            letter
        }
    };
    lines.extend(text.chars().take(LETTERS_MAX).map(plain));
}

/// Adds a point of the series whose name is `parts` joined; whether it can be stored.
pub(crate) fn add(lines: &mut String, parts: &[&str], tags: &[(&str, &str)], value: f64, milliseconds: i64) -> bool {
    if !value.is_finite() {
        return false;
    }
    parts.iter().for_each(|part| push(lines, part));
    for (name, value) in tags.iter().filter(|(_, value)| !value.is_empty()) {
        lines.push(',');
        push(lines, name);
        lines.push('=');
        push(lines, value);
    }
    writeln!(lines, " value={value:?} {milliseconds}").is_ok()
}

/// Name, value and time of each line that [`add`] wrote without tags.
pub(crate) fn points(lines: &str) -> impl Iterator<Item = (&str, f64, i64)> {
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
        fn any_name_stays_one_name(name in "(?s).{1,20}") {
            let mut line = String::new();
            assert!(super::add(&mut line, &[&name], &[("tag", &name), ("none", "")], 1.5, 7));
            assert_eq!([' ', ',', '=', '\n', '\\'].map(|mark| line.matches(mark).count()), [2, 1, 2, 1, 0]);
            assert!(line.ends_with(" value=1.5 7\n") && !line.starts_with('#'));
        }

        #[test]
        fn points_are_read_as_they_were_written(name in "(?s).{1,20}", value: f64, time: i64) {
            let mut line = String::new();
            let is_stored = super::add(&mut line, &[&name], &[], value, time);
            let read = super::points(&line).map(|(_, value, time)| (value, time));
            assert!(read.eq(is_stored.then_some((value, time))));
        }
    }
}
