//! Applies the limit on runtime properties to each change of a script, so that only that change fails.

use serde_json::{Map, Value};

use super::path;
use crate::call::EndOfRelationship;
use crate::property_limit::{BYTES_PER_VALUE, LimitExceeded, check_depth, check_size, size_of_map, size_of_value};

/// An upper bound on the size of the instance that was changed last. It ignores what was overwritten or removed, so
/// the properties are measured again when it reaches the limit.
#[derive(Debug, Default)]
pub(super) struct Budget {
    estimate: Option<(EndOfRelationship, usize)>,
}

/// The effect of one `ctx` command on the size of an instance's runtime properties.
pub(super) struct SizeChange {
    added: usize,
    replaced: usize,
}

impl SizeChange {
    /// Measures the assignment of a value to a path.
    pub(super) fn of_assignment(
        properties: &Map<String, Value>,
        key: &str,
        value: &Value,
    ) -> Result<Self, LimitExceeded> {
        let segments = key.split('.').count();
        check_depth(segments, value)?;
        // An assignment treats a final index as a part of the key, so it does not replace that item.
        let previous = path::get(properties, key).ok().filter(|_| !key.ends_with(']'));
        Ok(Self {
            added: key.len() + (segments - 1) * BYTES_PER_VALUE + size_of_value(value),
            replaced: previous.map_or(0, size_of_value),
        })
    }

    /// Measures the assignment of several top-level keys.
    pub(super) fn of_update(
        properties: &Map<String, Value>,
        entries: &Map<String, Value>,
    ) -> Result<Self, LimitExceeded> {
        for value in entries.values() {
            check_depth(1, value)?;
        }
        let previous = entries.keys().filter_map(|key| properties.get(key));
        Ok(Self {
            added: size_of_map(entries),
            replaced: previous.map(size_of_value).sum(),
        })
    }
}

impl Budget {
    pub(super) fn admit(
        &mut self,
        which: EndOfRelationship,
        properties: &Map<String, Value>,
        change: &SizeChange,
    ) -> Result<(), LimitExceeded> {
        let size = match self.estimate {
            Some((end, estimate)) if end == which && check_size(estimate + change.added).is_ok() => {
                estimate + change.added
            }
            _ => size_of_map(properties) - change.replaced + change.added,
        };
        check_size(size)?;
        self.estimate = Some((which, size));
        Ok(())
    }
}
