//! Replaces the values that Python stores but JSON or PostgreSQL cannot, so that one of them does not fail an import.

use serde_json::Value;

const REPLACEMENT: &str = "\u{fffd}";
/// The numbers that Python writes as bare words. They become strings.
const SPECIAL_NUMBERS: [&str; 3] = ["NaN", "Infinity", "-Infinity"];
/// Every integer with fewer digits fits into 64 bits.
const MIN_LARGE_INTEGER_DIGITS: usize = 19;

/// Parses JSON as Python writes it. Unpaired surrogates become NUL, which [`replace_nul`] then reports, and a special
/// number becomes its name with a leading NUL. An integer beyond 64 bits becomes `{"$int": …}`.
pub(super) fn parse_python_json(text: &str) -> serde_json::Result<Value> {
    let mut digit_runs = text.as_bytes().split(|byte| !byte.is_ascii_digit());
    if digit_runs.any(|digits| digits.len() >= MIN_LARGE_INTEGER_DIGITS) {
        return serde_json::from_str(&to_standard_json(text));
    }
    serde_json::from_str(text).or_else(|_| serde_json::from_str(&to_standard_json(text)))
}

fn to_standard_json(mut rest: &str) -> String {
    let code_unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let mut output = String::with_capacity(rest.len());
    let mut is_in_string = false;
    while let Some(first) = rest.chars().next() {
        let special = SPECIAL_NUMBERS
            .iter()
            .find(|name| !is_in_string && rest.starts_with(**name));
        let (length, replacement) = match (first, special, code_unit(rest)) {
            (_, Some(name), _) => (name.len(), Some(format!("\"\\u0000{name}\""))),
            (_, _, Some(0xd800..=0xdbff)) if matches!(code_unit(&rest[6..]), Some(0xdc00..=0xdfff)) => (12, None),
            (_, _, Some(0xd800..=0xdfff)) => (6, Some("\\u0000".into())),
            ('\\', ..) => (1 + rest[1..].chars().next().map_or(0, char::len_utf8), None),
            ('-' | '0'..='9', ..) if !is_in_string => convert_number(rest),
            _ => (first.len_utf8(), None),
        };
        is_in_string ^= first == '"';
        output += replacement.as_deref().unwrap_or(&rest[..length]);
        rest = &rest[length..];
    }
    output
}

/// Returns the length of the number at the start of `text`, and its replacement if it needs one.
fn convert_number(text: &str) -> (usize, Option<String>) {
    let end = text.find(|letter: char| !letter.is_ascii_digit() && !"+-.eE".contains(letter));
    let number = &text[..end.unwrap_or(text.len())];
    let digits = number.strip_prefix('-').unwrap_or(number);
    let is_integer = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    let is_large = is_integer && number.parse::<i64>().is_err() && number.parse::<u64>().is_err();
    (number.len(), is_large.then(|| format!(r#"{{"$int":"{number}"}}"#)))
}

/// Removes NUL from all strings and keys. Returns whether there was any.
pub(super) fn replace_nul(value: &mut Value) -> bool {
    match value {
        Value::String(text) if text.contains('\0') => {
            let number = text.strip_prefix('\0').filter(|name| SPECIAL_NUMBERS.contains(name));
            *text = number.map_or_else(|| text.replace('\0', REPLACEMENT), str::to_owned);
            true
        }
        Value::Array(items) => items.iter_mut().fold(false, |any, item| replace_nul(item) | any),
        Value::Object(map) => {
            let has_odd_key = map.keys().any(|key| key.contains('\0'));
            if has_odd_key {
                let entries = std::mem::take(map).into_iter();
                *map = entries
                    .map(|(key, value)| (key.replace('\0', REPLACEMENT), value))
                    .collect();
            }
            map.values_mut().fold(has_odd_key, |any, item| replace_nul(item) | any)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn large_integers_keep_their_digits() {
        let text = r#"[-9223372036854775809, 18446744073709551615, 0.50000000000000000000, "18446744073709551617"]"#;
        let expected = json!([{"$int": "-9223372036854775809"}, u64::MAX, 0.5, "18446744073709551617"]);
        assert_eq!(parse_python_json(text).unwrap(), expected);
    }

    #[test]
    fn only_values_that_cannot_be_stored_change() {
        let text = r#"{"a\u0000": [NaN, -Infinity, "NaN \" \\ud800", "\ud800é", "\ud83d\ude00", "x\u0000"]}"#;
        let mut value = parse_python_json(text).unwrap();
        assert!(replace_nul(&mut value));
        let expected = json!({"a\u{fffd}": ["NaN", "-Infinity", "NaN \" \\ud800", "\u{fffd}é", "😀", "x\u{fffd}"]});
        assert_eq!(value, expected);
        assert!(!replace_nul(&mut value));
        parse_python_json("[\"\\").unwrap_err();
    }
}
