//! Validates input values against their constraints (docs/reference/language.md#inputs).

use crate::constraint::{Constraint, parse_list};
use crate::functions::{is_call, python_literal, python_text};
use crate::primitive::{is_id_type, matches_primitive_type};
use crate::{BlueprintError, ErrorClass, Map, Value};

/// The error code for a function call as the value of an input that has constraints.
const FUNCTION_AND_CONSTRAINTS: i32 = 213;
/// The error code for a list item of the wrong type.
const WRONG_TYPE: i32 = 105;

/// Searches the manager's data for the entities that inputs of ID types refer to.
pub trait EntitySearch {
    /// Returns whether an input with constraints may be a call, because the caller checks its evaluated value.
    fn checks_calls(&self) -> bool {
        false
    }

    /// Returns whether the deployment that the inputs belong to is known.
    fn has_deployment(&self) -> bool;

    /// Returns whether the blueprint that the inputs belong to is known.
    fn has_blueprint(&self) -> bool;

    /// Returns whether `value` identifies an entity of type `type_name` that satisfies `constraints`, which are pairs
    /// of operator and argument. `input` is the name of the input or parameter that has the value.
    fn entity_exists(
        &self,
        input: &str,
        type_name: &str,
        value: &Value,
        constraints: &[(&str, &Value)],
    ) -> Result<bool, BlueprintError>;
}

/// Checks a value against the constraints in an input's schema. If the schema is a list with an `item_type`, each item
/// is checked instead.
///
/// # Errors
/// [`ErrorClass::Constraint`] if a constraint is violated, [`ErrorClass::Logic`] if an item has the wrong type, and
/// another class if the constraints cannot be applied to the value.
pub fn check_value(
    name: &str,
    schema: &Map,
    value: &Value,
    search: Option<&dyn EntitySearch>,
) -> Result<(), BlueprintError> {
    let text = |key: &str| schema.get(key).and_then(Value::as_str);
    let path = format!("inputs.{name}");
    let constraints = match schema.get("constraints") {
        Some(constraints) => parse_list(constraints)?,
        None => Vec::new(),
    };
    let type_name = text("type");
    let check = InputChecker {
        name,
        path: &path,
        constraints: &constraints,
        search,
    };
    let Some(item_type) = text("item_type").filter(|_| type_name == Some("list")) else {
        return check.value(value, type_name);
    };
    for item in items(value, &path)? {
        if !matches_primitive_type(item_type, &item) {
            let message = format!(
                "Property type validation failed in '{name}': the defined type is '{item_type}', \
                 yet it was assigned with the value '{}'",
                python_text(&item)
            );
            return Err(BlueprintError::logic(WRONG_TYPE, message, path));
        }
        check.value(&item, Some(item_type))?;
    }
    Ok(())
}

/// Returns what Python yields when Cloudify iterates over the value: items, keys or characters. The type check rejects
/// non-lists later.
fn items(value: &Value, path: &str) -> Result<Vec<Value>, BlueprintError> {
    match value {
        Value::List(items) => Ok(items.to_vec()),
        Value::Map(map) => Ok(map.keys().map(Value::from).collect()),
        Value::String(text) => Ok(text
            .chars()
            .map(|character| Value::from(character.to_string()))
            .collect()),
        other => {
            let message = format!("{} has no items", python_literal(other));
            Err(BlueprintError::new(ErrorClass::Type, message, path))
        }
    }
}

struct InputChecker<'c> {
    name: &'c str,
    path: &'c str,
    constraints: &'c [Constraint],
    search: Option<&'c dyn EntitySearch>,
}

impl InputChecker<'_> {
    fn violation(&self, message: String) -> BlueprintError {
        BlueprintError::new(ErrorClass::Constraint, message, self.path)
    }

    fn has_constraint(&self, operator: &str) -> bool {
        self.constraints.iter().any(|constraint| constraint.name() == operator)
    }

    fn value(&self, value: &Value, type_name: Option<&str>) -> Result<(), BlueprintError> {
        let name = self.name;
        if !self.constraints.is_empty() && is_call(value) {
            if self.search.is_some_and(EntitySearch::checks_calls) {
                return Ok(());
            }
            let message = format!(
                "Input value {}, of input {name}, cannot contain an intrinsic function and also have constraints.",
                python_literal(value)
            );
            return Err(BlueprintError::with_code(
                ErrorClass::Parsing,
                FUNCTION_AND_CONSTRAINTS,
                message,
                self.path,
            ));
        }
        if let Some(type_name) = type_name.filter(|type_name| is_id_type(type_name)) {
            self.check_entity_id(value, type_name)?;
        }
        let mut searched: Vec<&Constraint> = Vec::new();
        for constraint in self.constraints {
            if constraint.requires_search(type_name) {
                searched.push(constraint);
            } else if !constraint
                .accepts(value)
                .map_err(|error| self.violation(error.message))?
            {
                let reason = match constraint.error_message() {
                    Some(message) => format!("is invalid. {message}"),
                    None => format!("violates constraint {constraint}."),
                };
                return Err(self.violation(format!("Value {} of input {name} {reason}", python_text(value))));
            }
        }
        let needs_search = matches!(type_name, Some("capability_value" | "node_instance")) || !searched.is_empty();
        if needs_search && !self.entity_exists(value, type_name, &searched)? {
            let descriptions: Vec<String> = searched.iter().map(ToString::to_string).collect();
            return Err(self.violation(format!(
                "Value '{}' of input '{name}' does not match any relevant entity or violates at least one of the \
                 constraints: {}.",
                python_text(value),
                descriptions.join(", ")
            )));
        }
        Ok(())
    }

    /// Checks a value that is the ID of an entity in the manager.
    fn check_entity_id(&self, value: &Value, type_name: &str) -> Result<(), BlueprintError> {
        let Some(search) = self.search else {
            return Err(self.violation(
                "values of this type can only be validated by a manager, when a deployment is created".into(),
            ));
        };
        let name = self.name;
        let deployment = search.has_deployment() || self.has_constraint("deployment_id");
        let is_blueprint_scoped = matches!(type_name, "scaling_group" | "operation_name" | "node_id" | "node_type");
        let is_deployment_scoped = matches!(type_name, "capability_value" | "node_instance");
        if is_blueprint_scoped && !deployment && !search.has_blueprint() {
            return Err(self.violation(format!(
                "Input '{name}' of type '{type_name}' lacks 'blueprint_id' or 'deployment_id' constraint."
            )));
        }
        if is_deployment_scoped && !deployment {
            return Err(self.violation(format!(
                "Input '{name}' of type '{type_name}' lacks 'deployment_id' constraint."
            )));
        }
        let uses_own_deployment = !self.has_constraint("deployment_id") && search.has_deployment();
        if (!(is_blueprint_scoped || is_deployment_scoped) || uses_own_deployment)
            && !search.entity_exists(name, type_name, value, &[])?
        {
            return Err(self.violation(format!(
                "Value '{}' of '{name}' is not a valid value for data type '{type_name}'.",
                python_text(value)
            )));
        }
        Ok(())
    }

    fn entity_exists(
        &self,
        value: &Value,
        type_name: Option<&str>,
        constraints: &[&Constraint],
    ) -> Result<bool, BlueprintError> {
        let type_label = type_name.unwrap_or("None");
        for constraint in constraints {
            if !constraint.is_defined_for(type_label) {
                let operator = constraint.name();
                return Err(self.violation(format!(
                    "'{operator}' constraint is not defined for '{type_label}' data types"
                )));
            }
        }
        let Some(search) = self.search else {
            return Err(self.violation(
                "values of this type can only be validated by a manager, when a deployment is created".into(),
            ));
        };
        let constraints: Vec<(&str, &Value)> = constraints
            .iter()
            .map(|constraint| (constraint.name(), constraint.argument()))
            .collect();
        search.entity_exists(self.name, type_label, value, &constraints)
    }
}
