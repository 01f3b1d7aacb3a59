//! Redacts secrets from evaluation errors, because those messages end up in events and logs.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::Text;

/// The replacement for a redacted secret.
pub const MASK: &str = "********";

/// Returns the text with these secrets redacted, including the individual values of secrets that are JSON.
pub fn redact_secrets(text: &str, secrets: &[Text]) -> String {
    let parts = secret_parts(secrets);
    parts
        .iter()
        .fold(text.to_owned(), |text, part| text.replace(part.as_str(), MASK))
}

/// Returns the strings that would reveal these secrets or a part of them, longest first.
pub fn secret_parts(secrets: &[Text]) -> Vec<String> {
    let mut parts = BTreeSet::new();
    for secret in secrets {
        parts.insert((secret.len(), secret.to_string()));
        // Messages format values as Python does, which escapes quotes and control characters, so the pieces between
        // them are redacted too.
        let pieces = secret.split(|c: char| c.is_control() || "'\"\\".contains(c));
        pieces.filter(|piece| piece.len() > 3).for_each(|part| {
            parts.insert((part.len(), part.to_owned()));
        });
        if let Ok(json @ (Value::Object(_) | Value::Array(_))) = serde_json::from_str(secret) {
            collect_json_leaves(&json, &mut parts);
        }
    }
    // The longest strings come first, because one secret may be a substring of another.
    let parts = parts.into_iter().rev().map(|(_, part)| part);
    parts.filter(|part| !part.trim().is_empty()).collect()
}

fn collect_json_leaves(value: &Value, parts: &mut BTreeSet<(usize, String)>) {
    match value {
        Value::Object(fields) => fields.values().for_each(|value| collect_json_leaves(value, parts)),
        Value::Array(items) => items.iter().for_each(|value| collect_json_leaves(value, parts)),
        Value::Null | Value::Bool(_) => {}
        Value::String(text) => drop(parts.insert((text.len(), text.clone()))),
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
        assert_eq!(mask("nothing to hide"), "nothing to hide");
    }
}
