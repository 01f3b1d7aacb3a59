//! Limits the runtime properties that a script can build up in the shared worker.

use serde_json::{Map, Value};

use super::CtxError;

const MAX_BYTES: usize = 128 << 20;
/// The memory that a value takes in addition to its text, roughly.
const BYTES_PER_VALUE: usize = 100;
/// Deeper values cannot be read back from the database, and much deeper ones overflow the stack.
const MAX_DEPTH: usize = 100;

/// An upper bound on the memory of an operation's runtime properties.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// `None` until the first change.
    estimate: Option<usize>,
}

impl Budget {
    /// Admits a value at a path of `depth` segments. `properties` is measured only when the estimate reaches the limit,
    /// because the estimate ignores what was overwritten or removed.
    pub(super) fn admit<'p>(
        &mut self,
        key: &str,
        depth: usize,
        value: &Value,
        properties: impl Iterator<Item = &'p Map<String, Value>>,
    ) -> Result<(), CtxError> {
        if depth + depth_of(value) > MAX_DEPTH {
            return Err(CtxError::runtime(format!(
                "runtime properties must not be nested more than {MAX_DEPTH} levels deep"
            )));
        }
        let added = key.len() + depth * BYTES_PER_VALUE + bytes_of(value);
        let used = self.estimate.filter(|estimate| estimate + added <= MAX_BYTES);
        let used = used.unwrap_or_else(|| properties.map(bytes_of_map).sum());
        if used + added > MAX_BYTES {
            let limit = MAX_BYTES >> 20;
            return Err(CtxError::runtime(format!(
                "runtime properties must not take more than {limit} MiB; use a file"
            )));
        }
        self.estimate = Some(used + added);
        Ok(())
    }
}

fn bytes_of_map(map: &Map<String, Value>) -> usize {
    map.iter().map(|(key, value)| key.len() + bytes_of(value)).sum()
}

fn bytes_of(value: &Value) -> usize {
    let contents = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(bytes_of).sum(),
        Value::Object(map) => bytes_of_map(map),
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
