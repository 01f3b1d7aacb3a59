//! Decides whether a stored part of a plan has the same effect as a new one.
//!
//! The same files give different plans in different versions of Cloudify and Conclave, because the parser and the
//! built-in types have changed. The lists in this module cover the types of Cloudify 3.4 to 7.0.

use crate::plan::{Operation, Operations, Plugin};
use crate::{Map, Value};

const SCRIPT_FUNCTION: &str = "script_runner.tasks.run";
const AGENT_UPGRADE_FUNCTION: &str = "cloudify_agent.operations.create_agent_amqp";
const COMPONENT_WORKFLOW_FUNCTION: &str = "cloudify_types.component.execute_start";
/// The functions of the operations that later releases added to the built-in types. No install runs them.
const ADDED_FUNCTIONS: [&str; 10] = [
    "cloudify_agent.operations.uninstall_plugins",
    "cloudify_types.component.check_drift",
    "cloudify_types.component.check_status",
    "cloudify_types.component.heal",
    "cloudify_types.component.refresh",
    "cloudify_types.component.update",
    "cloudify_types.shared_resource.check_drift",
    "cloudify_types.shared_resource.check_status",
    "cloudify_types.shared_resource.disconnect_deployment",
    "cloudify_types.shared_resource.refresh",
];
/// The primitive types of Cloudify 6.3.
const PRIMITIVE_TYPES: [&str; 7] = ["string", "integer", "float", "boolean", "list", "dict", "regex"];
/// The location of the scripts of `cloudify.nodes.FileSystem`.
const BUILTIN_SCRIPTS: &str = "file:///opt/manager/resources/";
/// The location of the same scripts until Cloudify 4.2. The release follows it.
const FORMER_BUILTIN_SCRIPTS: &str = "https://raw.githubusercontent.com/cloudify-cosmo/cloudify-manager/";

/// Returns whether a value is a default that a later release added to the built-in types. `parent` is the key of the
/// mapping that contains it, or `None` for a node's property.
fn is_added_default(parent: Option<&str>, key: &str, value: &Value) -> bool {
    match (parent, key) {
        (None, "use_external_resource") | (Some("deployment"), "external_resource") => value.as_bool() == Some(false),
        (Some("agent_config"), "network") => value.as_str() == Some("default"),
        _ => false,
    }
}

/// Returns whether a property has the same effect in both mappings.
pub(super) fn is_same_property(name: &str, new: &Map, old: &Map) -> bool {
    is_same_entry(None, name, new, old)
}

fn is_same_entry(parent: Option<&str>, key: &str, new: &Map, old: &Map) -> bool {
    match (new.get(key), old.get(key)) {
        (Some(new), Some(old)) => is_same_value(key, new, old),
        (Some(new), None) => is_added_default(parent, key, new),
        (None, old) => old.is_none(),
    }
}

/// Returns each key of the two mappings once.
fn all_keys<'m>(new: &'m Map, old: &'m Map) -> impl Iterator<Item = &'m str> {
    let removed = old.keys().filter(|key| !new.contains_key(*key));
    new.keys().chain(removed).map(|key| &**key)
}

fn is_same_value(key: &str, new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Map(new), Value::Map(old)) => {
            new.ptr_eq(old) || all_keys(new, old).all(|inner| is_same_entry(Some(key), inner, new, old))
        }
        (Value::List(new), Value::List(old)) => {
            let mut pairs = new.iter().zip(old.iter());
            new.len() == old.len() && pairs.all(|(new, old)| is_same_value(key, new, old))
        }
        // The import of version 0.4 rounded large integers.
        (Value::BigInt(digits), Value::Float(rounded)) => {
            let exact = digits.parse::<f64>();
            exact.is_ok_and(|exact| (exact / rounded - 1.0).abs() <= 4.0 * f64::EPSILON)
        }
        // An import stores the infinities as strings.
        (Value::Float(number), Value::String(name)) if number.is_infinite() => name.parse::<f64>() == Ok(*number),
        _ => new == old,
    }
}

/// Returns whether the operation `name` has the same effect in both collections. `data_types` are the new ones.
pub(super) fn is_same_operation(name: &str, new: &Operations, old: &Operations, data_types: &Map) -> bool {
    let (operation, owner) = match (new.get(name), old.get(name)) {
        (Some(new), Some(old)) => return is_same_call(new, old, data_types),
        (Some(added), None) if ADDED_FUNCTIONS.contains(&&*added.operation) => return true,
        (Some(added), None) => (added, new),
        (None, Some(removed)) => (removed, old),
        (None, None) => return true,
    };
    if operation.is_no_op() {
        return true;
    }
    // A short name exists only while no other interface has an operation of that name, even an empty one.
    let suffix = format!(".{name}");
    let mut candidates = owner.iter();
    let full_name = candidates.find(|(other_name, other)| other_name.ends_with(&suffix) && *other == operation);
    full_name.is_some_and(|(full_name, _)| is_same_operation(full_name, new, old, data_types))
}

/// Compares two operations without the fields that the parser derives from their inputs.
fn is_same_call(new: &Operation, old: &Operation, data_types: &Map) -> bool {
    if old.is_no_op() {
        return new.is_no_op() || ADDED_FUNCTIONS.contains(&&*new.operation);
    }
    // Older parsers gave a script without an executor the executor of the script plugin.
    let has_default_executor = new.executor.as_str() == Some("auto") && old.executor.as_str() == Some("host_agent");
    new.plugin == old.plugin
        && new.operation == old.operation
        && (new.executor == old.executor || has_default_executor)
        && new.max_retries == old.max_retries
        && new.retry_interval == old.retry_interval
        && new.timeout == old.timeout
        && new.timeout_recoverable.is_truthy() == old.timeout_recoverable.is_truthy()
        && all_keys(&new.inputs, &old.inputs).all(|name| is_same_input(name, new, old, data_types))
}

fn is_same_input(name: &str, new: &Operation, old: &Operation, data_types: &Map) -> bool {
    match (&*new.operation, name, new.inputs.get(name), old.inputs.get(name)) {
        (AGENT_UPGRADE_FUNCTION, _, Some(added), None) => !added.is_truthy(),
        // Cloudify 5.2 shortened the default interval between polls.
        (COMPONENT_WORKFLOW_FUNCTION, "interval", Some(Value::Int(1)), Some(Value::Int(10))) => true,
        (SCRIPT_FUNCTION, "script_path", Some(Value::String(new)), Some(Value::String(old))) => {
            new == old || is_moved_builtin_script(new, old)
        }
        (_, _, Some(Value::Map(new_value)), Some(Value::Map(old_value)))
            if has_added_type(name, new, old, data_types) =>
        {
            let mut keys = all_keys(new_value, old_value).filter(|key| *key != "type");
            keys.all(|key| is_same_entry(Some(name), key, new_value, old_value))
        }
        (_, _, Some(new), Some(old)) => is_same_value(name, new, old),
        _ => false,
    }
}

/// Returns whether only the new parser has written an input's declared type into its value, under the key `type`. The
/// parsers of Cloudify 6.3 and earlier did not do that.
fn has_added_type(input: &str, new: &Operation, old: &Operation, data_types: &Map) -> bool {
    let recorded = new.inputs_types.as_ref().and_then(|types| types.get(input)?.as_str());
    let is_type = |name: &str| PRIMITIVE_TYPES.contains(&name) || data_types.contains_key(name);
    old.inputs_types.is_none() && recorded.is_some_and(is_type)
}

fn is_moved_builtin_script(new: &str, old: &str) -> bool {
    let script = new.strip_prefix(BUILTIN_SCRIPTS);
    old.starts_with(FORMER_BUILTIN_SCRIPTS) && script.is_some_and(|script| old.ends_with(script))
}

/// Compares two plugins without the empty fields that only one of the parsers wrote.
pub(super) fn is_same_plugin(Plugin(new): &Plugin, Plugin(old): &Plugin) -> bool {
    all_keys(new, old).all(|key| match (new.get(key), old.get(key)) {
        (Some(only), None) | (None, Some(only)) => !only.is_truthy(),
        (new, old) => new == old,
    })
}
