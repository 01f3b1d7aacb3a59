//! Validates function calls at parse time (docs/reference/language.md#functions), and collects the secrets and parent
//! capabilities that they require.

use super::arguments::Arguments;
use super::call::{Call, FunctionName, call, is_call};
use super::compute;
use super::engine::{CallSite, Scope};
use super::plan_evaluator::{PlanEvaluator, unknown_input};
use super::python;
use super::scan::{ScanTarget, for_each_call, for_each_scan_target};
use super::value_path::ValuePath;
use crate::{BlueprintError, ErrorClass, Map, Plan, Value};

/// The entities and properties that `get_sys` supports.
const SYS_PROPERTIES: [(&str, &[&str]); 2] = [
    ("tenant", &["name"]),
    ("deployment", &["id", "name", "blueprint", "owner"]),
];

/// Checks every call in the scanned parts of the plan: the structure of its arguments, whether the DSL version supports
/// it, and whether the inputs, nodes and properties that it refers to exist. Returns one error per invalid call.
pub fn check_plan(plan: &Plan) -> Vec<BlueprintError> {
    check_all(plan, None)
}

/// The inputs and nodes that are declared, but may be omitted from the plan because they are invalid.
pub(crate) trait OmittedEntries {
    fn has_input(&self, name: &str) -> bool;
    fn has_node(&self, name: &str) -> bool;
}

/// Like [`check_plan`], for an incomplete plan. Reports only errors that would also occur if the omitted entries were
/// present.
pub(crate) fn check_partial_plan(plan: &Plan, omitted: &dyn OmittedEntries) -> Vec<BlueprintError> {
    check_all(plan, Some(omitted))
}

fn check_all(plan: &Plan, omitted: Option<&dyn OmittedEntries>) -> Vec<BlueprintError> {
    let check = CallChecker {
        plan,
        evaluator: PlanEvaluator::new(&plan.nodes, Map::new(), false),
        omitted,
    };
    let mut errors = Vec::new();
    for_each_scan_target(plan, &mut |scan_target| {
        for_each_call(scan_target.values, &scan_target.location, &mut |_, call, location| {
            if let Err(error) = check.call(call, location, scan_target) {
                errors.push(super::engine::with_location(error, location));
            }
        });
    });
    errors
}

/// Checks the structure of the arguments if the value is a call.
///
/// # Errors
/// If the arguments are invalid for the function.
pub fn check_call_arguments(value: &Value, path: &str) -> Result<(), BlueprintError> {
    let Some(call) = call(value) else { return Ok(()) };
    Arguments::parse(&call).map(|_| ()).map_err(|error| BlueprintError {
        path: path.to_owned(),
        ..error
    })
}

struct CallChecker<'p> {
    plan: &'p Plan,
    evaluator: PlanEvaluator<'p>,
    omitted: Option<&'p dyn OmittedEntries>,
}

impl CallChecker<'_> {
    fn call(
        &self,
        call: &Call<'_>,
        location: &ValuePath<'_>,
        scan_target: &ScanTarget<'_>,
    ) -> Result<(), BlueprintError> {
        match Arguments::parse(call)? {
            Arguments::Input { name, .. } => self.input(name),
            Arguments::Entity { node, path } => {
                if is_call(node) || path.iter().any(is_call) {
                    return Ok(());
                }
                if call.name != FunctionName::GetProperty {
                    return self.entity(call.name, node, location, scan_target.scope);
                }
                if self.omitted.is_some() {
                    // The property path may lead through an omitted entry, so only the existence of the node can be
                    // checked.
                    return match node.as_str() {
                        Some("SELF" | "SOURCE" | "TARGET") | None => Ok(()),
                        Some(_) => self.entity(call.name, node, location, scan_target.scope),
                    };
                }
                let site = CallSite {
                    scope: scan_target.scope,
                    context: &scan_target.context,
                    location,
                    depth: 0,
                    in_place: true,
                };
                self.evaluator.check_property(node, path, &site)
            }
            // As in Cloudify, the path segments are not checked here.
            Arguments::EntityPaths { node, .. } if is_call(node) => Ok(()),
            Arguments::EntityPaths { node, .. } => self.entity(call.name, node, location, scan_target.scope),
            Arguments::Sys { entity, property } => check_system(entity, property),
            Arguments::Items(items) => check_items(call.name, items, location, self.plan),
            Arguments::Strings(items) => compute::validate_string_arguments(call.name, items),
            Arguments::Secret { .. } | Arguments::Capability(_) | Arguments::Label { .. } | Arguments::Consumers(_) => {
                Ok(())
            }
        }
    }

    fn input(&self, name: &Value) -> Result<(), BlueprintError> {
        let is_known = |name: &str| {
            self.plan.inputs.contains_key(name) || self.omitted.is_some_and(|omitted| omitted.has_input(name))
        };
        if is_call(name) || name.as_str().is_some_and(is_known) {
            return Ok(());
        }
        Err(unknown_input(&python::text(name)))
    }

    fn entity(
        &self,
        function: FunctionName,
        node: &Value,
        location: &ValuePath<'_>,
        scope: Scope,
    ) -> Result<(), BlueprintError> {
        let name = python::text(node);
        let forbidden: &[&str] = match (name.as_str(), scope) {
            ("SELF" | "SOURCE" | "TARGET", Scope::Outputs) => &["SELF", "SOURCE", "TARGET"],
            ("SELF" | "SOURCE" | "TARGET", Scope::Relationship) => &["SELF"],
            ("SELF" | "SOURCE" | "TARGET", Scope::Node) => &["SOURCE", "TARGET"],
            ("SELF" | "SOURCE" | "TARGET", Scope::Section(section)) => {
                let message = format!("{name} cannot be used in {section}");
                return Err(BlueprintError::new(ErrorClass::Key, message, ""));
            }
            ("SELF" | "SOURCE" | "TARGET", Scope::Unscoped) => &[],
            (other, _) => {
                if self.evaluator.node(other).is_some() || self.omitted.is_some_and(|omitted| omitted.has_node(other)) {
                    return Ok(());
                }
                let message = format!("{function} function node reference '{other}' does not exist.");
                return Err(BlueprintError::new(ErrorClass::Key, message, ""));
            }
        };
        if forbidden.contains(&name.as_str()) {
            let message = format!("{name} cannot be used with {function} function in {location}");
            return Err(BlueprintError::new(ErrorClass::Value, message, ""));
        }
        Ok(())
    }
}

fn check_system(entity: &Value, property: &Value) -> Result<(), BlueprintError> {
    if is_call(entity) {
        return Ok(());
    }
    let known = SYS_PROPERTIES.iter().find(|(name, _)| entity.as_str() == Some(*name));
    let Some((_, properties)) = known else {
        let message = format!("get_sys function unable to determine entity: {}", python::text(entity));
        return Err(BlueprintError::new(ErrorClass::UnknownSysEntity, message, ""));
    };
    if is_call(property) || property.as_str().is_some_and(|property| properties.contains(&property)) {
        return Ok(());
    }
    let entity = python::text(entity);
    let property = python::text(property);
    let message = format!("get_sys function unable to determine property: {entity} {property}");
    Err(BlueprintError::new(ErrorClass::UnknownSysProperty, message, ""))
}

fn check_items(
    function: FunctionName,
    items: &[Value],
    location: &ValuePath<'_>,
    plan: &Plan,
) -> Result<(), BlueprintError> {
    let since = if function == FunctionName::Concat {
        (1, 1)
    } else {
        (1, 3)
    };
    let validation_error = |message: String| Err(BlueprintError::new(ErrorClass::FunctionValidation, message, ""));
    if plan.version.definitions_version < since {
        return validation_error(format!(
            "Unable to validate Using {function} requires using dsl version {}_{} or greater, but found: \
             {} in {location}. function",
            since.0, since.1, plan.version.raw
        ));
    }
    if function == FunctionName::Merge
        && let Some(item) = items.iter().find(|item| item.as_map().is_none())
    {
        let formatted = python::text(item);
        return validation_error(format!(
            "Unable to validate Encountered non-dict element for merge: {formatted} function"
        ));
    }
    Ok(())
}

/// Returns what the plan's calls require from outside: `parent_capabilities` lists the arguments of
/// `get_environment_capability`, and `secrets` those of `get_secret`. Order and duplicates are preserved. Calls with
/// malformed arguments are omitted.
pub fn requirements(plan: &Plan) -> Map {
    let mut capabilities: Vec<Value> = Vec::new();
    let mut secrets: Vec<Value> = Vec::new();
    for_each_scan_target(plan, &mut |scan_target| {
        for_each_call(scan_target.values, &scan_target.location, &mut |_, call, _| match (
            call.name,
            Arguments::parse(call),
        ) {
            (FunctionName::GetEnvironmentCapability, Ok(Arguments::Capability(path))) => {
                capabilities.push(path.to_vec().into());
            }
            (FunctionName::GetSecret, Ok(_)) => secrets.push(call.argument.clone()),
            _ => {}
        });
    });
    Map::from_iter([
        ("parent_capabilities", Value::from(capabilities)),
        ("secrets", Value::from(secrets)),
    ])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn plan(outputs: serde_json::Value) -> Plan {
        let mut definitions = serde_json::Map::new();
        for (name, value) in outputs.as_object().unwrap() {
            definitions.insert(name.clone(), json!({"value": value}));
        }
        Plan::from_json(&json!({
            "version": {"raw": "cloudify_dsl_1_3", "definitions_name": "cloudify_dsl", "definitions_version": [1, 3]},
            "inputs": {"i": {}},
            "outputs": definitions,
        }))
        .unwrap()
    }

    #[test]
    fn every_invalid_call_is_reported_with_its_path() {
        let plan = plan(json!({
            "a": {"get_input": "i"},
            "b": [{"get_input": "x"}],
            "c": {"get_property": ["n", "p"]},
            "d": {"get_attribute": ["SELF", "p"]},
            "e": {"merge": [1]},
            "f": {"get_sys": ["deployment", "x"]},
            "g": {"concat": [{"get_input": "y"}]},
        }));
        let errors = check_plan(&plan);
        let seen: Vec<_> = errors.iter().map(|error| (error.path.as_str(), error.class)).collect();
        assert_eq!(
            seen,
            [
                ("outputs.b.value[0]", ErrorClass::UnknownInput),
                ("outputs.c.value", ErrorClass::Key),
                ("outputs.d.value", ErrorClass::Value),
                ("outputs.e.value", ErrorClass::FunctionValidation),
                ("outputs.f.value", ErrorClass::UnknownSysProperty),
                ("outputs.g.value.concat[0]", ErrorClass::UnknownInput),
            ]
        );
    }

    #[test]
    fn requirements_keep_duplicates() {
        let plan = plan(json!({
            "a": [{"get_secret": "s"}, {"get_secret": ["s", "k"]}],
            "b": {"get_environment_capability": "c"},
            "c": {"get_secret": "s"},
        }));
        let requirements = Value::from(requirements(&plan));
        assert_eq!(
            requirements.to_json(),
            json!({"parent_capabilities": [["c"]], "secrets": ["s", ["s", "k"], "s"]})
        );
    }
}
