//! Evaluates all functions in a plan that do not need a running deployment.

use std::sync::Arc;

use crate::functions::{CallFreeCache, CallSite, Engine, PlanContext, PlanEvaluator, Scope, ValuePath, call};
use crate::plan::{Operation, Operations};
use crate::{BlueprintError, Map, Plan, Value};

/// Evaluates the scanned parts of a plan in order: first those of each node, then the other sections.
///
/// Values without function calls are shared with `plan` instead of being copied.
pub(super) fn evaluate(plan: &Plan, inputs: Map, runtime_only: bool) -> Result<Plan, BlueprintError> {
    let mut result = plan.clone();
    let mut evaluation = Evaluation {
        evaluator: PlanEvaluator::new(&plan.nodes, inputs, runtime_only),
        call_free: CallFreeCache::default(),
    };
    for (index, node) in result.nodes.iter_mut().enumerate() {
        let name = node.name.clone();
        if let Some(properties) = evaluation
            .evaluator
            .evaluate_properties(index, &ValuePath::Root(&["nodes", &name, "properties"]))?
        {
            node.properties = properties;
        }
        let node_context = PlanContext::Node {
            node: index,
            operation: false,
        };
        let location = ValuePath::Root(&["nodes", &name, "capabilities", "scalable"]);
        let scalable = &mut node.capabilities.scalable.properties;
        evaluation.map(scalable, Scope::Node, node_context, &location)?;
        let node_context = PlanContext::Node {
            node: index,
            operation: true,
        };
        evaluation.operations(
            &mut node.operations,
            Scope::Node,
            node_context,
            &["nodes", &name, "operations"],
        )?;
        for relationship in &mut node.relationships {
            let target = evaluation.evaluator.node(&relationship.target_id);
            let relationship_context = PlanContext::Relationship { source: index, target };
            let path = ["nodes", &name, &relationship.type_name.clone()];
            evaluation.operations(
                &mut relationship.source_operations,
                Scope::Relationship,
                relationship_context,
                &path,
            )?;
            evaluation.operations(
                &mut relationship.target_operations,
                Scope::Relationship,
                relationship_context,
                &path,
            )?;
        }
    }
    let section = Scope::Section;
    evaluation.section(&mut result.outputs, Scope::Outputs, "outputs", None)?;
    evaluation.section(
        &mut result.policies,
        section("policies"),
        "policies",
        Some("properties"),
    )?;
    evaluation.section(
        &mut result.scaling_groups,
        section("scaling_groups"),
        "scaling_groups",
        Some("properties"),
    )?;
    evaluation.section(&mut result.capabilities, section("capabilities"), "capabilities", None)?;
    evaluation.settings(&mut result.labels, &mut result.deployment_settings)?;
    result.inputs = evaluation.evaluator.into_inputs();
    Ok(result)
}

/// The sections of a plan that a manager applies to a deployment instead of storing them with it.
#[derive(Debug, Clone, PartialEq)]
pub struct PlanSettings {
    pub labels: Map,
    pub deployment_settings: Map,
}

/// Returns the labels and settings that a deployment plan with these resolved inputs has, without creating that plan.
///
/// # Errors
/// If a function cannot be evaluated.
pub fn evaluate_settings(plan: &Plan, inputs: Map, runtime_only: bool) -> Result<PlanSettings, BlueprintError> {
    let mut settings = PlanSettings {
        labels: plan.labels.clone(),
        deployment_settings: plan.deployment_settings.clone(),
    };
    let mut evaluation = Evaluation {
        evaluator: PlanEvaluator::new(&plan.nodes, inputs, runtime_only),
        call_free: CallFreeCache::default(),
    };
    evaluation.settings(&mut settings.labels, &mut settings.deployment_settings)?;
    Ok(settings)
}

/// Evaluates single values outside any node, with the same inputs.
pub(super) struct ValueEvaluator<'p>(PlanEvaluator<'p>);

impl<'p> ValueEvaluator<'p> {
    pub(super) fn new(plan: &'p Plan, inputs: Map, runtime_only: bool) -> Self {
        Self(PlanEvaluator::new(&plan.nodes, inputs, runtime_only))
    }

    /// Returns whether two values are equal, before or after their evaluation. A value that fails equals only itself.
    pub(super) fn have_same_result(&mut self, first: &Value, second: &Value) -> bool {
        if first == second {
            return true;
        }
        let site = CallSite {
            scope: Scope::Section("inputs"),
            context: &PlanContext::Global,
            location: &ValuePath::Root(&["inputs"]),
            depth: 0,
            in_place: true,
        };
        let pair = Map::from_iter([("first", first.clone()), ("second", second.clone())]);
        match self.0.evaluate_entries(&pair, &site) {
            Ok(Some(results)) => results.get("first") == results.get("second"),
            Ok(None) | Err(_) => false,
        }
    }
}

struct Evaluation<'p> {
    evaluator: PlanEvaluator<'p>,
    call_free: CallFreeCache,
}

impl Evaluation<'_> {
    fn settings(&mut self, labels: &mut Map, deployment_settings: &mut Map) -> Result<(), BlueprintError> {
        self.section(labels, Scope::Section("labels"), "labels", None)?;
        let scope = Scope::Section("deployment_settings");
        let location = ValuePath::Root(&["deployment_settings"]);
        self.map(deployment_settings, scope, PlanContext::Global, &location)
    }

    /// Evaluates the values of a mapping.
    fn map(
        &mut self,
        map: &mut Map,
        scope: Scope,
        context: PlanContext,
        location: &ValuePath<'_>,
    ) -> Result<(), BlueprintError> {
        let site = CallSite {
            scope,
            context: &context,
            location,
            depth: 0,
            in_place: true,
        };
        if let Some(changed) = self.evaluator.evaluate_entries(map, &site)? {
            *map = changed;
        }
        Ok(())
    }

    /// Evaluates each entry of a section, or only the mapping under the entry's key `inner`.
    fn section(
        &mut self,
        section: &mut Map,
        scope: Scope,
        name: &str,
        inner: Option<&str>,
    ) -> Result<(), BlueprintError> {
        let mut changed: Vec<(crate::Text, Value)> = Vec::new();
        for (key, entry) in section.iter() {
            let values = match inner {
                None => entry.as_map(),
                Some(inner) => entry.get(inner).and_then(Value::as_map),
            };
            let Some(values) = values else { continue };
            let mut path = vec![name, key];
            path.extend(inner);
            let mut evaluated = values.clone();
            self.map(&mut evaluated, scope, PlanContext::Global, &ValuePath::Root(&path))?;
            if evaluated.ptr_eq(values) {
                continue;
            }
            let entry = match (inner, entry) {
                (Some(inner), Value::Map(entry)) => {
                    let mut entry = entry.clone();
                    entry.insert(inner, evaluated);
                    entry
                }
                _ => evaluated,
            };
            changed.push((key.clone(), entry.into()));
        }
        for (key, entry) in changed {
            section.insert(key, entry);
        }
        Ok(())
    }

    /// Evaluates the inputs of operations, and marks the operations that still contain a call to evaluate at run time.
    fn operations(
        &mut self,
        operations: &mut Operations,
        scope: Scope,
        context: PlanContext,
        path: &[&str],
    ) -> Result<(), BlueprintError> {
        if self.call_free.operations(operations) {
            return Ok(());
        }
        // An operation appears under its qualified name and its short name, but it is evaluated only once.
        let mut done: Vec<(Arc<Operation>, Arc<Operation>)> = Vec::new();
        let mut changed = Vec::new();
        for (name, operation) in operations.iter() {
            if self.call_free.mapping(&operation.inputs) {
                continue;
            }
            if let Some((_, result)) = done.iter().find(|(before, _)| Arc::ptr_eq(before, operation)) {
                changed.push((name.clone(), result.clone()));
                continue;
            }
            let mut parts = path.to_vec();
            parts.extend([&**name, "inputs"]);
            let mut inputs = operation.inputs.clone();
            self.evaluator.take_deferred_flag();
            self.map(&mut inputs, scope, context, &ValuePath::Root(&parts))?;
            let has_deferred_calls = self.evaluator.take_deferred_flag() || inputs.values().any(has_runtime_call);
            if inputs.ptr_eq(&operation.inputs) && !has_deferred_calls {
                continue;
            }
            let result = Arc::new(Operation {
                inputs,
                has_intrinsic_functions: operation.has_intrinsic_functions || has_deferred_calls,
                ..(**operation).clone()
            });
            done.push((operation.clone(), result.clone()));
            changed.push((name.clone(), result));
        }
        for (name, operation) in changed {
            operations.insert(name, operation);
        }
        Ok(())
    }
}

/// Returns whether the value still contains a call that needs a running deployment, regardless of where the call came
/// from.
fn has_runtime_call(value: &Value) -> bool {
    match value {
        Value::List(items) => items.iter().any(has_runtime_call),
        Value::Map(map) => call(value).is_some_and(|call| !call.name.is_hybrid()) || map.values().any(has_runtime_call),
        _ => false,
    }
}
