//! The request for a deployment modification.

use indexmap::IndexMap;

use crate::{BlueprintError, ErrorClass, Map, Text, Value};

/// The requested change for one node or group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// The desired number of instances per container.
    pub instances: u64,
    /// Instances to remove first. They are instances of the node, or of a member of the group.
    pub remove: Vec<Text>,
    /// Instances to keep as long as others can be removed.
    pub keep: Vec<Text>,
}

/// The requested changes by node or group name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes(pub IndexMap<Text, Change>);

impl Changes {
    /// Parses a client request: for each name, `instances`, `removed_ids_include_hint` and `removed_ids_exclude_hint`.
    ///
    /// # Errors
    /// If an instance count is missing or negative, or a hint is not a list of strings.
    pub fn from_values(modified: &Map) -> Result<Self, BlueprintError> {
        let mut changes = IndexMap::with_capacity(modified.len());
        for (name, requested) in modified.iter() {
            let invalid = |problem: &str| {
                let message = format!("the modification of '{name}' {problem}");
                BlueprintError::new(ErrorClass::Value, message, name.to_string())
            };
            let ids = |key: &str| match requested.get(key) {
                None | Some(Value::Null) => Ok(Vec::new()),
                Some(Value::List(ids)) => {
                    let ids: Option<Vec<Text>> = ids.iter().map(|id| id.as_str().map(Into::into)).collect();
                    ids.ok_or_else(|| invalid("has a hint that does not name an instance"))
                }
                Some(_) => Err(invalid("has a hint that is not a list")),
            };
            let count = requested.get("instances").and_then(Value::as_i64);
            let instances = count
                .and_then(|count| u64::try_from(count).ok())
                .ok_or_else(|| invalid("lacks a number of instances"))?;
            let change = Change {
                instances,
                remove: ids("removed_ids_include_hint")?,
                keep: ids("removed_ids_exclude_hint")?,
            };
            changes.insert(name.clone(), change);
        }
        Ok(Self(changes))
    }
}
