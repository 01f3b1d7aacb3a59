//! The limit on the runtime properties of one node instance, which holds for every kind of writer.

use serde_json::{Map, Value};

const MAX_BYTES: usize = 128 << 20;
/// The memory that a value takes in addition to its text, roughly.
pub(crate) const BYTES_PER_VALUE: usize = 100;
/// Deeper values cannot be read back from the database, and much deeper ones overflow the stack.
const MAX_DEPTH: usize = 100;

/// The size of a request body that can carry the largest runtime properties. Python escapes text that is not ASCII,
/// which triples its size, and the request has other fields too.
pub const MAX_REQUEST_BYTES: usize = 3 * MAX_BYTES + (2 << 20);

/// The reason why runtime properties cannot be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitExceeded {
    #[error("runtime properties must not take more than {} MiB; store large data in a file", MAX_BYTES >> 20)]
    Size,
    #[error("runtime properties must not be nested more than {MAX_DEPTH} levels deep")]
    Depth,
}

/// Checks all runtime properties of an instance.
///
/// # Errors
/// Fails if they are too large or too deep.
pub fn check(properties: &Map<String, Value>) -> Result<(), LimitExceeded> {
    for value in properties.values() {
        check_depth(1, value)?;
    }
    check_size(size_of_map(properties))
}

pub(crate) fn check_size(bytes: usize) -> Result<(), LimitExceeded> {
    if bytes > MAX_BYTES {
        return Err(LimitExceeded::Size);
    }
    Ok(())
}

/// Checks a value whose path has this many segments.
pub(crate) fn check_depth(segments: usize, value: &Value) -> Result<(), LimitExceeded> {
    if segments + depth_of(value) > MAX_DEPTH {
        return Err(LimitExceeded::Depth);
    }
    Ok(())
}

pub(crate) fn size_of_map(map: &Map<String, Value>) -> usize {
    map.iter().map(|(key, value)| key.len() + size_of_value(value)).sum()
}

pub(crate) fn size_of_value(value: &Value) -> usize {
    let contents = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(size_of_value).sum(),
        Value::Object(map) => size_of_map(map),
        _ => 0,
    };
    BYTES_PER_VALUE + contents
}

fn depth_of(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth_of).max().unwrap_or_default(),
        Value::Object(map) => 1 + map.values().map(depth_of).max().unwrap_or_default(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn properties_at_the_limits_are_allowed_and_larger_ones_are_not() {
        let checked = |value: Value| check(&Map::from_iter([("k".to_owned(), value)]));
        let text = |bytes: usize| Value::String("x".repeat(bytes - BYTES_PER_VALUE - 1));
        let nested = |levels: usize| (1..levels).fold(json!(0), |inner, _| json!([inner]));
        assert_eq!(checked(text(MAX_BYTES)), Ok(()));
        assert_eq!(checked(text(MAX_BYTES + 1)), Err(LimitExceeded::Size));
        assert_eq!(checked(nested(MAX_DEPTH)), Ok(()));
        assert_eq!(checked(nested(MAX_DEPTH + 1)), Err(LimitExceeded::Depth));
    }
}
