//! Entry points for runtime evaluation of payloads, outputs, capabilities, nodes and node instances.

use std::sync::Arc;

use super::call::{FunctionName, call};
use super::engine::{CallSite, Engine, Scope};
use super::runtime_evaluator::{EvaluationContext, RuntimeContext, RuntimeEvaluator};
use super::storage::Storage;
use super::value_path::ValuePath;
use crate::{BlueprintError, Map, Text, Value};

/// The root path of a payload in error messages.
const PAYLOAD: &str = "payload";

fn request_context(context: &EvaluationContext, outputs: bool) -> RuntimeContext {
    RuntimeContext::Request {
        keywords: Arc::new(context.clone()),
        outputs,
    }
}

/// Returns the scope of a payload: a relationship if both source and target are set, or a node if `SELF` is set.
fn scope_of(context: &EvaluationContext) -> Scope {
    if context.source_id.is_some() && context.target_id.is_some() {
        Scope::Relationship
    } else if context.self_id.is_some() {
        Scope::Node
    } else {
        Scope::Unscoped
    }
}

fn site<'s>(scope: Scope, context: &'s RuntimeContext, location: &'s ValuePath<'s>) -> CallSite<'s, RuntimeContext> {
    CallSite {
        scope,
        context,
        location,
        depth: 0,
        in_place: true,
    }
}

/// Evaluates every call in a value, including the value itself.
///
/// Values without calls are shared with the result instead of being copied.
///
/// # Errors
/// If a call cannot be evaluated. The error's path identifies the call.
pub fn evaluate(value: &Value, context: &EvaluationContext, storage: &dyn Storage) -> Result<Value, BlueprintError> {
    let runtime_context = request_context(context, false);
    let location = ValuePath::Root(&[PAYLOAD]);
    let mut evaluator = RuntimeEvaluator::new(storage);
    let result = evaluator.evaluate(value, &site(scope_of(context), &runtime_context, &location));
    let result = result.map_err(|error| evaluator.redact(error))?;
    Ok(result.unwrap_or_else(|| value.clone()))
}

/// Evaluates every call in the values of a mapping.
///
/// # Errors
/// See [`evaluate`].
pub fn evaluate_payload(
    payload: &Map,
    context: &EvaluationContext,
    storage: &dyn Storage,
) -> Result<Map, BlueprintError> {
    evaluate_map(
        payload,
        scope_of(context),
        &request_context(context, false),
        &ValuePath::Root(&[PAYLOAD]),
        storage,
    )
}

fn evaluate_map(
    map: &Map,
    scope: Scope,
    context: &RuntimeContext,
    location: &ValuePath<'_>,
    storage: &dyn Storage,
) -> Result<Map, BlueprintError> {
    let mut evaluator = RuntimeEvaluator::new(storage);
    let changed = evaluator.evaluate_entries(map, &site(scope, context, location));
    let changed = changed.map_err(|error| evaluator.redact(error))?;
    Ok(changed.unwrap_or_else(|| map.clone()))
}

/// Evaluates a deployment's outputs and returns them by name. An attribute whose instance cannot be resolved becomes an
/// error string. An output whose value is a `get_secret` call for a missing secret is omitted.
///
/// # Errors
/// See [`evaluate`].
pub fn evaluate_outputs(outputs: &Map, storage: &dyn Storage) -> Result<Map, BlueprintError> {
    let values = without_missing_secrets(outputs, storage)?;
    let context = request_context(&EvaluationContext::default(), true);
    evaluate_map(
        &values,
        Scope::Unscoped,
        &context,
        &ValuePath::Root(&["outputs"]),
        storage,
    )
}

/// Evaluates a deployment's capabilities and returns them by name. A capability whose value is a `get_secret` call for
/// a missing secret is omitted.
///
/// # Errors
/// See [`evaluate`].
pub fn evaluate_capabilities(capabilities: &Map, storage: &dyn Storage) -> Result<Map, BlueprintError> {
    let values = without_missing_secrets(capabilities, storage)?;
    let context = request_context(&EvaluationContext::default(), false);
    evaluate_map(
        &values,
        Scope::Unscoped,
        &context,
        &ValuePath::Root(&["capabilities"]),
        storage,
    )
}

fn without_missing_secrets(declared: &Map, storage: &dyn Storage) -> Result<Map, BlueprintError> {
    let mut values = Map::with_capacity(declared.len());
    for (name, entry) in declared.iter() {
        let value = entry.get("value").cloned().unwrap_or_default();
        if let Some(secret) = secret_of(&value)
            && storage.secret(secret)?.is_none()
        {
            continue;
        }
        values.insert(name.clone(), value);
    }
    Ok(values)
}

/// Returns the secret name if the value is a `get_secret` call with a literal name.
fn secret_of(value: &Value) -> Option<&str> {
    let call = call(value).filter(|call| call.name == FunctionName::GetSecret)?;
    match call.argument {
        Value::List(items) => items.first()?.as_str(),
        single => single.as_str(),
    }
}

/// Evaluates the properties of a node and of its capabilities. `SELF` refers to the node, or for `get_attribute` to its
/// only instance. `instance` selects the instance for calls that refer to the node by name.
///
/// # Errors
/// See [`evaluate`].
pub fn evaluate_node(node: &Map, instance: Option<&str>, storage: &dyn Storage) -> Result<Map, BlueprintError> {
    let text = |key: &str| node.get(key).and_then(Value::as_str);
    let name = text("name").or_else(|| text("id")).unwrap_or_default();
    let context = entity_context(node, instance);
    let mut result = node.clone();
    if let Some(Value::Map(properties)) = node.get("properties") {
        let location = ValuePath::Root(&["nodes", name, "properties"]);
        result.insert(
            "properties",
            evaluate_map(properties, Scope::Node, &context, &location, storage)?,
        );
    }
    let Some(Value::Map(capabilities)) = node.get("capabilities") else {
        return Ok(result);
    };
    for (key, capability) in capabilities.iter() {
        let Some(Value::Map(properties)) = capability.get("properties") else {
            continue;
        };
        let location = ValuePath::Root(&["nodes", name, "capabilities", key]);
        let properties = evaluate_map(properties, Scope::Node, &context, &location, storage)?;
        let location = result.get_mut("capabilities").and_then(Value::as_map_mut);
        if let Some(Value::Map(capability)) = location.and_then(|capabilities| capabilities.get_mut(key)) {
            capability.insert("properties", properties);
        }
    }
    Ok(result)
}

/// Evaluates the runtime properties of a node instance.
///
/// # Errors
/// See [`evaluate`].
pub fn evaluate_node_instance(instance: &Map, storage: &dyn Storage) -> Result<Map, BlueprintError> {
    let id = instance.get("id").and_then(Value::as_str).unwrap_or_default();
    let mut result = instance.clone();
    if let Some(Value::Map(properties)) = instance.get("runtime_properties") {
        let location = ValuePath::Root(&["node_instances", id, "runtime_properties"]);
        let context = entity_context(instance, None);
        result.insert(
            "runtime_properties",
            evaluate_map(properties, Scope::Node, &context, &location, storage)?,
        );
    }
    Ok(result)
}

fn entity_context(record: &Map, hint: Option<&str>) -> RuntimeContext {
    let text = |key: &str| record.get(key).and_then(Value::as_str).map(Text::from);
    RuntimeContext::Entity {
        id: text("id").unwrap_or_else(|| "".into()),
        name: text("name"),
        properties: record
            .get("properties")
            .and_then(Value::as_map)
            .cloned()
            .unwrap_or_default(),
        hint: hint.map(Into::into),
    }
}
