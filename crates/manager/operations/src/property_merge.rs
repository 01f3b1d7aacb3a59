//! Three-way merge of runtime properties (docs/applications/scripts.md#concurrent-changes).
//!
//! `conclave_properties.py` applies the same rules to Python operations. Both are tested with
//! `property_merge_cases.json`.

use serde_json::{Map, Value};

/// Applies the changes from `base` to `ours` to `theirs`. Returns `None` if both sides have changed the same key.
///
/// Equal changes conflict too: two writers that each raise a counter from 1 to 2 would otherwise lose an increment.
pub(crate) fn merge(
    base: &Map<String, Value>,
    ours: &Map<String, Value>,
    theirs: &Map<String, Value>,
) -> Option<Map<String, Value>> {
    let mut merged = theirs.clone();
    let added_keys = ours.keys().filter(|key| !base.contains_key(*key));
    for key in base.keys().chain(added_keys) {
        let (original, our_value, their_value) = (base.get(key), ours.get(key), theirs.get(key));
        if our_value == original {
            continue;
        }
        let value = if their_value == original {
            our_value.cloned()
        } else {
            Some(merge_mappings(original, our_value?, their_value?)?)
        };
        match value {
            Some(value) => merged.insert(key.clone(), value),
            None => merged.shift_remove(key),
        };
    }
    Some(merged)
}

/// Merges a value that both sides have changed, which is possible only for a mapping. Both may have created it.
fn merge_mappings(original: Option<&Value>, ours: &Value, theirs: &Value) -> Option<Value> {
    let empty = Map::new();
    let base = match original {
        Some(original) => original.as_object()?,
        None => &empty,
    };
    merge(base, ours.as_object()?, theirs.as_object()?).map(Value::Object)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Properties = Map<String, Value>;
    /// A name, the base, our properties, their properties, and the result.
    type Case = (String, Properties, Properties, Properties, Option<Properties>);

    #[test]
    fn different_keys_merge_and_the_same_key_conflicts() {
        let cases: Vec<Case> = serde_json::from_str(include_str!("property_merge_cases.json")).unwrap();
        for (name, base, ours, theirs, expected) in cases {
            assert_eq!(merge(&base, &ours, &theirs), expected, "{name}");
            assert_eq!(merge(&base, &theirs, &ours), expected, "{name}, reversed");
        }
    }
}
