//! Keeps the secrets that have replaced the paths of SSH keys.
//!
//! Restoring a Cloudify snapshot, here or on Cloudify, turns a key file into a secret and changes the stored nodes.
//! The blueprint and the inputs still have the path, which does not exist on the new manager.

use std::sync::Arc;

use crate::plan::Node;
use crate::{Map, Value};

const SECRET_PREFIX: &str = "cfyagent_key__";

/// Returns the name of the secret for the key file at `path`. If the name is taken, `_NUMBER` is appended.
pub fn key_secret_name(path: &str) -> String {
    let is_forbidden = |letter: char| !letter.is_ascii_alphanumeric() && !"-._".contains(letter);
    format!("{SECRET_PREFIX}{}", path.replace(is_forbidden, "_"))
}

/// Replaces each path in `node` for which the stored node has the path's secret.
pub fn keep_key_secrets(node: &mut Node, stored: &Node) {
    if let Some(properties) = with_key_secrets(&node.properties, &stored.properties) {
        node.properties = properties;
    }
    for (name, stored_operation) in stored.operations.iter() {
        let Some(mut operation) = node.operations.get(name).cloned() else {
            continue;
        };
        if let Some(inputs) = with_key_secrets(&operation.inputs, &stored_operation.inputs) {
            let changed = Arc::make_mut(&mut operation);
            changed.inputs = inputs;
            changed.has_intrinsic_functions = true;
            node.operations.insert(name.clone(), operation);
        }
    }
}

/// Returns `None` if there is nothing to replace.
fn with_key_secrets(new: &Map, stored: &Map) -> Option<Map> {
    let mut result = None;
    for (name, value) in new.iter() {
        // The Fabric plugin has different settings for a key's path and for its content.
        let stored_name = if &**name == "key_filename" && !stored.contains_key(name) {
            "key"
        } else {
            &**name
        };
        let replacement = match (value, stored.get(stored_name)) {
            (Value::String(path), Some(call)) if is_secret_of(call, path) => Some(call.clone()),
            (Value::Map(new), Some(Value::Map(stored))) => with_key_secrets(new, stored).map(Value::Map),
            _ => None,
        };
        if let Some(replacement) = replacement {
            let changed = result.get_or_insert_with(|| new.clone());
            changed.remove(name);
            changed.insert(stored_name, replacement);
        }
    }
    result
}

fn is_secret_of(call: &Value, path: &str) -> bool {
    let secret = call.get("get_secret").and_then(Value::as_str);
    let Some(suffix) = secret.and_then(|secret| secret.strip_prefix(&key_secret_name(path))) else {
        return false;
    };
    let number = suffix.strip_prefix('_');
    suffix.is_empty() || number.is_some_and(|number| number.parse::<u32>().is_ok())
}
