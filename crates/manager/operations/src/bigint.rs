//! Integers larger than 64 bits. Plans encode them as `{"$int": "18446744073709551616"}`, and operations receive them
//! as plain numbers.

use serde::ser::Error;
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

const BIGINT_KEY: &str = "$int";

/// Returns the digits if the value is an encoded big integer.
pub(crate) fn digits(value: &Value) -> Option<&str> {
    let digits = value
        .as_object()
        .filter(|fields| fields.len() == 1)?
        .get(BIGINT_KEY)?
        .as_str()?;
    let unsigned = digits.strip_prefix('-').unwrap_or(digits);
    let is_number =
        unsigned.bytes().all(|byte| byte.is_ascii_digit()) && !unsigned.is_empty() && !unsigned.starts_with('0');
    is_number.then_some(digits)
}

/// Serializes a value as JSON, and writes big integers as plain numbers.
pub(crate) fn serialize<S: Serializer>(value: &Value, serializer: S) -> Result<S::Ok, S::Error> {
    WithBigInts(value).serialize(serializer)
}

/// A wrapper that serializes a value as [`serialize`] does.
pub(crate) struct WithBigInts<'v>(pub(crate) &'v Value);

impl Serialize for WithBigInts<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(items) => serializer.collect_seq(items.iter().map(WithBigInts)),
            Value::Object(fields) => match digits(self.0) {
                Some(digits) => RawValue::from_string(digits.to_owned())
                    .map_err(S::Error::custom)?
                    .serialize(serializer),
                None => serializer.collect_map(fields.iter().map(|(name, value)| (name, WithBigInts(value)))),
            },
            scalar => scalar.serialize(serializer),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn big_integers_serialize_without_precision_loss() {
        let value = json!({"a": [{"$int": "-18446744073709551616"}], "b": {"$int": "x"}, "c": {"$int": "1", "d": 2}});
        let text = serde_json::to_string(&WithBigInts(&value)).unwrap();
        assert_eq!(
            text,
            r#"{"a":[-18446744073709551616],"b":{"$int":"x"},"c":{"$int":"1","d":2}}"#
        );
    }
}
