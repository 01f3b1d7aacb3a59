//! Infers which inputs a user has given to a deployment that stores only its resolved inputs, such as one from version
//! 0.6 or from Cloudify.

use super::DeploymentRequest;
use super::constraints::EntitySearch;
use super::evaluation::{ValueEvaluator, evaluate};
use super::inputs::{coerce, resolve_inputs};
use crate::functions::is_call;
use crate::primitive::is_id_type;
use crate::schema::{DataTypes, complete};
use crate::{BlueprintError, Map, Plan, Text, Value};

/// Returns given inputs from which `plan` derives exactly the `stored` inputs, so that an update without changes alters
/// no value. A value that equals its default counts as not given, unless `earlier` has it. `earlier` are the given
/// inputs of an outdated record.
pub fn infer_given_inputs(plan: &Plan, stored: &Map, earlier: &Map, runtime_only: bool) -> Map {
    let mut inference = Inference {
        types: DataTypes::new(&plan.data_types),
        evaluator: ValueEvaluator::new(plan, stored.clone(), runtime_only),
    };
    let mut given = Map::new();
    for (name, value) in stored.iter() {
        let Some(schema) = plan.inputs.get(name) else { continue };
        if let Some(given_value) = inference.given_value(schema, value, earlier.get(name)) {
            given.insert(name.clone(), given_value);
        }
    }
    // A call in an input is replaced only where the plan reads it, so only the whole plan can confirm the result.
    loop {
        let Ok(replayed) = replay(plan, &given, runtime_only) else {
            return stored.clone();
        };
        let is_lost = |(name, value): &(&Text, &Value)| {
            replayed.get(*name).is_some_and(|replayed| replayed != *value) && given.get(*name) != Some(value)
        };
        let lost = Vec::from_iter(stored.iter().filter(is_lost));
        if lost.is_empty() {
            return given;
        }
        for (name, value) in lost {
            given.insert(name.clone(), value.clone());
        }
    }
}

/// Returns the inputs that a new deployment would store.
fn replay(plan: &Plan, given: &Map, runtime_only: bool) -> Result<Map, BlueprintError> {
    let request = DeploymentRequest {
        inputs: given.clone(),
        auto_correct: true,
        ..DeploymentRequest::default()
    };
    let inputs = resolve_inputs(plan, &request, Some(&AlreadyAccepted))?;
    // The child of a component defers all functions if one of them needs the value of a secret.
    let evaluated = evaluate(plan, inputs.clone(), runtime_only).or_else(|_| evaluate(plan, inputs, true))?;
    Ok(evaluated.inputs)
}

struct Inference<'p> {
    types: DataTypes,
    evaluator: ValueEvaluator<'p>,
}

impl Inference<'_> {
    /// Returns what the user must have given for an input to have the `stored` value, if anything.
    fn given_value(&mut self, schema: &Value, stored: &Value, earlier: Option<&Value>) -> Option<Value> {
        let type_name = schema.get("type").and_then(Value::as_str);
        if let Some(earlier) = earlier
            && self.resolves_to(earlier, type_name, stored)
        {
            return Some(earlier.clone());
        }
        let is_default = match schema.get("default").filter(|default| !default.is_null()) {
            // Such a default fails its validation, so every deployment has been given a value.
            Some(default) if is_call(default) && rejects_calls(schema, type_name) => false,
            Some(default) => self.resolves_to(default, type_name, stored),
            None if stored.is_null() => schema.get("required").is_some_and(|required| !required.is_truthy()),
            None => stored.is_truthy() && self.resolves_to(&Map::new().into(), type_name, stored),
        };
        (!is_default).then(|| self.without_default_properties(type_name, stored))
    }

    fn resolves_to(&mut self, value: &Value, type_name: Option<&str>, stored: &Value) -> bool {
        let resolved = complete(&coerce(value.clone(), type_name), type_name, &self.types, "");
        resolved.is_ok_and(|resolved| self.evaluator.have_same_result(&resolved, stored))
    }

    /// Removes the properties that have the defaults of the value's data type.
    fn without_default_properties(&mut self, type_name: Option<&str>, stored: &Value) -> Value {
        let properties = type_name.and_then(|type_name| self.types.get(type_name));
        let (Some(properties), Some(values)) = (properties, stored.as_map()) else {
            return stored.clone();
        };
        let mut given = Map::new();
        for (name, value) in values.iter() {
            let default = properties.get(&**name).and_then(|property| property.default.as_ref());
            if !default.is_some_and(|default| self.evaluator.have_same_result(default, value)) {
                given.insert(name.clone(), value.clone());
            }
        }
        given.into()
    }
}

fn rejects_calls(schema: &Value, type_name: Option<&str>) -> bool {
    schema.get("constraints").is_some_and(Value::is_truthy) || type_name.is_some_and(is_id_type)
}

/// The search for inputs that a manager has validated before.
struct AlreadyAccepted;

impl EntitySearch for AlreadyAccepted {
    fn checks_calls(&self) -> bool {
        true
    }

    fn has_deployment(&self) -> bool {
        true
    }

    fn has_blueprint(&self) -> bool {
        true
    }

    fn entity_exists(&self, _: &str, _: &str, _: &Value, _: &[(&str, &Value)]) -> Result<bool, BlueprintError> {
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(object: serde_json::Value) -> Map {
        Value::from(object).as_map().unwrap().clone()
    }

    /// Returns a plan that reads every input except `unread`.
    fn plan() -> Plan {
        let url = json!({"concat": ["https://", {"get_input": "host"}]});
        let properties = json!({"name": {"default": "main"}, "url": {"default": url}});
        let read = ["health", "database"].map(|name| json!({"get_input": name}));
        Plan {
            inputs: map(json!({
                "host": {"default": "prod"},
                "port": {"type": "integer", "default": 80},
                "url": {"default": url},
                "health": {"default": {"concat": [{"get_input": "url"}, "/health"]}},
                "unread": {"default": url},
                "source": {"type": "blueprint_id", "required": false},
                "database": {"type": "Database"},
            })),
            data_types: map(json!({"Database": {"properties": properties}})),
            outputs: map(json!({"all": {"value": read}})),
            ..Plan::default()
        }
    }

    #[test]
    fn inference_finds_the_inputs_that_differ_from_their_defaults() {
        let plan = plan();
        for given in [
            json!({}),
            json!({"host": "test"}),
            json!({"host": "test", "url": "https://prod"}),
            json!({"port": 81, "source": "other", "health": "none"}),
            json!({"host": "test", "database": {"name": "shop"}}),
            json!({"unread": "https://prod"}),
        ] {
            for runtime_only in [false, true] {
                let given = map(given.clone());
                let stored = replay(&plan, &given, runtime_only).unwrap();
                assert_eq!(infer_given_inputs(&plan, &stored, &Map::new(), runtime_only), given);
            }
        }
    }

    #[test]
    fn inference_keeps_a_value_that_an_earlier_release_has_not_derived_again() {
        let plan = plan();
        let mut stored = replay(&plan, &Map::new(), false).unwrap();
        stored.insert("host", "test");
        let given = infer_given_inputs(&plan, &stored, &Map::new(), false);
        let url = json!({"concat": ["https://", "prod"]});
        let expected = json!({"host": "test", "url": url, "database": {"url": "https://prod"}});
        assert_eq!(given, map(expected));
        assert_eq!(replay(&plan, &given, false).unwrap(), stored);
    }

    #[test]
    fn an_outdated_record_counts_only_for_the_values_that_it_still_explains() {
        let plan = plan();
        let url = json!({"concat": ["ftp://", {"get_input": "host"}]});
        let earlier = map(json!({"host": "test", "port": "80", "url": url, "source": "first"}));
        let current = map(json!({"port": "80", "url": url, "source": "second"}));
        let stored = replay(&plan, &current, false).unwrap();
        assert_eq!(infer_given_inputs(&plan, &stored, &earlier, false), current);
    }

    #[test]
    fn all_inputs_count_as_given_if_the_plan_rejects_them() {
        let stored = map(json!({"host": "prod", "port": "text"}));
        assert_eq!(infer_given_inputs(&plan(), &stored, &Map::new(), false), stored);
    }
}
