//! Redacts secrets from evaluation errors, because those messages end up in events and logs.

use std::collections::BTreeSet;

use serde_json::Value;

use super::encoded_forms::{base64_encoded, percent_encoded, shell_word};
use crate::Text;

/// The replacement for a redacted secret.
pub const MASK: &str = "********";
/// A longer message is withheld, because replacing short secrets would multiply its size.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The limits for escaped forms, which multiply the size of a mask. In a longer value, the pieces between the escapes
/// cover almost everything.
const MAX_ESCAPED_BYTES: usize = 256;
/// This limit for Base64 includes private keys with their certificates.
const MAX_BASE64_BYTES: usize = 16 << 10;
const MAX_PARTS_WITH_ESCAPES: usize = 10_000;

/// Returns the text with these secrets redacted, including the individual values of secrets that are JSON.
pub fn redact_secrets(text: &str, secrets: &[Text]) -> String {
    if text.len() > MAX_MESSAGE_BYTES && !secrets.is_empty() {
        return format!("the error is longer than {MAX_MESSAGE_BYTES} bytes, and may contain a secret");
    }
    let parts = secret_parts(secrets);
    parts
        .iter()
        .fold(text.to_owned(), |text, part| text.replace(part.as_str(), MASK))
}

/// Returns the strings that would reveal these secrets or a part of them, longest first.
pub fn secret_parts(secrets: &[Text]) -> Vec<String> {
    let mut parts = BTreeSet::new();
    for secret in secrets {
        collect_parts(secret, &mut parts);
    }
    // The longest strings come first, because one secret may be a substring of another.
    let parts = parts.into_iter().rev().map(|(_, part)| part);
    let is_informative = |part: &String| part.contains(|c: char| !c.is_whitespace() && c != '*');
    parts.filter(is_informative).collect()
}

fn collect_parts(secret: &str, parts: &mut BTreeSet<(usize, String)>) {
    parts.insert((secret.len(), secret.to_owned()));
    if secret.len() <= MAX_BASE64_BYTES && parts.len() < MAX_PARTS_WITH_ESCAPES {
        parts.extend(base64_encoded(secret).into_iter().map(|form| (form.len(), form)));
    }
    // The keys of a JSON object are ordinary words, such as `host`.
    if let Ok(json @ (Value::Object(_) | Value::Array(_))) = serde_json::from_str(secret) {
        return collect_json_leaves(&json, parts);
    }
    if secret.len() <= MAX_ESCAPED_BYTES && parts.len() < MAX_PARTS_WITH_ESCAPES {
        let encoded = percent_encoded(secret).into_iter().chain([shell_word(secret)]);
        parts.extend(encoded.map(|form| (form.len(), form)));
        // An error often quotes a text that was already escaped, such as a JSON response.
        for once in escaped_forms(secret) {
            parts.extend(escaped_forms(&once).into_iter().map(|twice| (twice.len(), twice)));
            parts.insert((once.len(), once));
        }
    }
    // Messages format values as Python does, which escapes quotes and control characters, so the pieces between them
    // are redacted too.
    let pieces = secret.split(|c: char| c.is_control() || "'\"\\".contains(c));
    for piece in pieces.filter(|piece| piece.len() > 3) {
        parts.insert((piece.len(), piece.to_owned()));
    }
}

/// Returns the other spellings of a text within the quotes of JSON, Python and the shell.
fn escaped_forms(text: &str) -> BTreeSet<String> {
    if !text.contains(|c: char| !c.is_ascii() || c.is_control() || "'\"\\<>&$`".contains(c)) {
        return BTreeSet::new();
    }
    let quoted = Value::from(text).to_string();
    let json = &quoted[1..quoted.len() - 1];
    let python = json.replace("\\\"", "\"");
    let python_bytes = text.as_bytes().escape_ascii().to_string().replace("\\\"", "\"");
    let mut forms = BTreeSet::from([
        json.to_owned(),
        with_unicode_escapes(json, |c| !c.is_ascii()),
        // Go's programs, such as Terraform, escape these characters.
        with_unicode_escapes(json, |c| "<>&".contains(c)),
        python.replace('\'', "\\'"),
        python,
        python_bytes.replace("\\'", "'"),
        python_bytes,
        text.replace('\'', r"'\''"),
        text.replace('\'', r#"'"'"'"#),
        json.replace('$', "\\$").replace('`', "\\`"),
    ]);
    forms.remove(text);
    forms
}

fn with_unicode_escapes(text: &str, needs_escape: fn(char) -> bool) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if needs_escape(character) {
            for unit in character.encode_utf16(&mut [0; 2]) {
                escaped += &format!("\\u{unit:04x}");
            }
        } else {
            escaped.push(character);
        }
    }
    escaped
}

fn collect_json_leaves(value: &Value, parts: &mut BTreeSet<(usize, String)>) {
    match value {
        Value::Object(fields) => fields.values().for_each(|value| collect_json_leaves(value, parts)),
        Value::Array(items) => items.iter().for_each(|value| collect_json_leaves(value, parts)),
        Value::Null | Value::Bool(_) => {}
        Value::String(text) => collect_parts(text, parts),
        Value::Number(number) => {
            let text = number.to_string();
            parts.insert((text.len(), text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_secrets_leave_no_fragment() {
        let secrets = [Text::from(r#"a'b"c\dé&$"#)];
        for printed in [
            r#"a'b\"c\\dé&$"#,
            r#"a'b\"c\\d\u00e9&$"#,
            r#"a'b\"c\\dé\u0026$"#,
            r#"a\'b"c\\dé&$"#,
            r#"a\'b"c\\d\xc3\xa9&$"#,
            r#"a'\''b"c\dé&$"#,
            r#"a'"'"'b"c\dé&$"#,
            r#"a'b\"c\\dé&\$"#,
            r#"a\'b\\"c\\\\d\\u00e9&$"#,
        ] {
            assert_eq!(redact_secrets(printed, &secrets), MASK, "{printed}");
        }
    }

    #[test]
    fn encoded_secrets_are_masked_and_other_encoded_text_is_not() {
        let secrets = [Text::from("p@ss w/rd(1)?>>")];
        for (printed, expected) in [
            (
                "db://app:p%40ss%20w%2Frd%281%29%3F%3E%3E@host",
                "db://app:********@host",
            ),
            ("p%40ss%20w/rd%281%29%3F%3E%3E", MASK),
            ("p%40ss+w%2frd%281%29%3f%3e%3e", MASK),
            ("p%40ss%20w%2Frd(1)%3F%3E%3E", MASK),
            (r"p@ss\ w/rd\(1\)\?\>\>", MASK),
            ("cEBzcyB3L3JkKDEpPz4+", MASK),
            ("cEBzcyB3L3JkKDEpPz4-", MASK),
            ("Basic YTpwQHNzIHcvcmQoMSk/Pj4=", "Basic YTp********4="),
            ("Basic YWJjOnBAc3Mgdy9yZCgxKT8+Pg==", "Basic YWJjOn********g=="),
            ("b3RoZXIgdGV4dA== other%20text", "b3RoZXIgdGV4dA== other%20text"),
        ] {
            assert_eq!(redact_secrets(printed, &secrets), expected, "{printed}");
        }
    }

    #[test]
    fn secrets_and_their_parts_are_masked() {
        let secrets = [
            "open sesame",
            "sesame",
            r#"{"user": "ali", "codes": [4711]}"#,
            "it's\nlong",
            "",
        ];
        let secrets = secrets.map(Text::from);
        let mask = |text: &str| redact_secrets(text, &secrets);
        assert_eq!(mask("no 'open sesame' here"), "no '********' here");
        assert_eq!(mask("ali has 4711"), "******** has ********");
        assert!(!mask(r"'it\'s\nlong'").contains("long"));
        assert_eq!(mask("no user has codes"), "no user has codes");
    }
}
