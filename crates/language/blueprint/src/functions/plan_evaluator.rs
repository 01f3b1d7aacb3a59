//! Evaluates functions when a deployment plan is created. Inputs and properties are known at that point; instances and
//! secrets are not.

use rustc_hash::FxHashMap as HashMap;

use super::arguments::Arguments;
use super::call::{Call, FunctionName, call, is_call};
use super::compute;
use super::engine::{CallResult, CallSite, Engine, EvaluationBudget, Scope};
use super::property;
use super::python;
use super::value_path::{self, ValuePath};
use crate::plan::Node;
use crate::primitive::matches_primitive_type;
use crate::{BlueprintError, ErrorClass, Map, MemoryBudget, Value};

/// The context that determines what `SELF`, `SOURCE` and `TARGET` refer to in a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlanContext {
    /// A node, by index. `operation` is set if the call is in one of its operations.
    Node { node: usize, operation: bool },
    /// An operation of a relationship.
    Relationship { source: usize, target: Option<usize> },
    /// Outside any node or relationship.
    Global,
}

/// Evaluates the functions in a plan.
pub(crate) struct PlanEvaluator<'p> {
    nodes: HashMap<&'p str, usize>,
    names: Vec<&'p str>,
    /// The properties of each node, as evaluated so far.
    properties: Vec<Map>,
    /// The node whose properties are currently being evaluated.
    current: Option<usize>,
    inputs: Map,
    runtime_only: bool,
    /// Whether a call in an operation's inputs was deferred to run time since this flag was last reset.
    has_deferred_call: bool,
    budget: EvaluationBudget,
}

impl<'p> PlanEvaluator<'p> {
    /// Creates an evaluator for these nodes. With `runtime_only`, it evaluates nothing and only detects which
    /// operations contain calls.
    pub(crate) fn new(nodes: &'p [Node], inputs: Map, runtime_only: bool) -> Self {
        // If two nodes have the same name, the first wins. This cannot happen in a parsed plan.
        let mut by_name = HashMap::default();
        for (index, node) in nodes.iter().enumerate() {
            by_name.entry(&*node.name).or_insert(index);
        }
        Self {
            nodes: by_name,
            names: nodes.iter().map(|node| &*node.name).collect(),
            properties: nodes.iter().map(|node| node.properties.clone()).collect(),
            current: None,
            inputs,
            runtime_only,
            has_deferred_call: false,
            budget: EvaluationBudget::new(MemoryBudget::for_plan("the results of the functions").into()),
        }
    }

    /// Returns the index of the node with this name.
    pub(crate) fn node(&self, name: &str) -> Option<usize> {
        self.nodes.get(name).copied()
    }

    /// Evaluates a node's properties. Each result is immediately visible to later calls, in this node and in others.
    ///
    /// # Errors
    /// If a call cannot be evaluated.
    pub(crate) fn evaluate_properties(
        &mut self,
        node: usize,
        location: &ValuePath<'_>,
    ) -> Result<Option<Map>, BlueprintError> {
        let Some(properties) = self.properties.get(node).cloned() else {
            return Ok(None);
        };
        let site = CallSite {
            scope: Scope::Node,
            context: &PlanContext::Node { node, operation: false },
            location,
            depth: 0,
            in_place: true,
        };
        self.current = Some(node);
        let changed = self.evaluate_entries(&properties, &site);
        self.current = None;
        let changed = changed?;
        if let Some(changed) = &changed {
            self.properties[node] = changed.clone();
        }
        // Evaluating an earlier node may have already evaluated some of these properties.
        Ok(changed.or(Some(properties)))
    }

    /// Returns whether a call in an operation was deferred to run time since the last check, and resets the flag.
    pub(crate) fn take_deferred_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_deferred_call)
    }

    /// Returns the input values. Calls inside them were evaluated where they were first used.
    pub(crate) fn into_inputs(self) -> Map {
        self.inputs
    }

    fn input(
        &self,
        name: &Value,
        path: &[Value],
        return_type: Option<&Value>,
        site: &CallSite<'_, PlanContext>,
    ) -> Result<Value, BlueprintError> {
        reject_unevaluated(FunctionName::GetInput, std::iter::once(name).chain(path))?;
        let key = python::text(name);
        let value = self.inputs.get(key.as_str()).ok_or_else(|| unknown_input(&key))?;
        let value = value_path::lookup_in_input(name, value, path)?;
        check_type(name, &value, return_type, site.location)?;
        Ok(value)
    }

    fn property(
        &self,
        node: &Value,
        path: &[Value],
        site: &CallSite<'_, PlanContext>,
    ) -> Result<(Value, PlanContext), BlueprintError> {
        reject_unevaluated(FunctionName::GetProperty, std::iter::once(node).chain(path))?;
        let (node, context) = self.resolve(node, site)?;
        let name = self.names.get(node).copied().unwrap_or_default();
        let properties = self.properties.get(node).cloned().unwrap_or_default();
        let value = property::lookup(&properties, path, &mut |_| Ok(None))?.map_err(|lookup_error| {
            property::lookup_failure("get_property", name, path, &lookup_error, site.location)
        })?;
        Ok((value, context))
    }

    /// Returns the index of the node that a call refers to, and the context in which to evaluate its properties.
    fn resolve(&self, node: &Value, site: &CallSite<'_, PlanContext>) -> Result<(usize, PlanContext), BlueprintError> {
        let name = python::text(node);
        let context = *site.context;
        let missing =
            |kind: &str| BlueprintError::new(ErrorClass::Key, format!("{name} does not refer to any {kind} here"), "");
        match name.as_str() {
            "SELF" => {
                expect_scope(&name, Scope::Node, site)?;
                match context {
                    PlanContext::Node { node, .. } => Ok((node, context)),
                    _ => Err(missing("node")),
                }
            }
            "SOURCE" | "TARGET" => {
                expect_scope(&name, Scope::Relationship, site)?;
                let PlanContext::Relationship { source, target } = context else {
                    return Err(missing("end of a relationship"));
                };
                let end = if name == "SOURCE" { Some(source) } else { target };
                Ok((end.ok_or_else(|| missing("node"))?, context))
            }
            name => {
                let node = self.node(name).ok_or_else(|| unknown_node(name))?;
                // The properties of another node are evaluated in that node's context.
                Ok((node, PlanContext::Node { node, operation: false }))
            }
        }
    }

    /// Checks that a property exists without evaluating it. This is used at parse time.
    ///
    /// # Errors
    /// If the node or property does not exist, or the keyword is not valid in this scope.
    pub(crate) fn check_property(
        &self,
        node: &Value,
        path: &[Value],
        site: &CallSite<'_, PlanContext>,
    ) -> Result<(), BlueprintError> {
        let (index, _) = self.resolve(node, site)?;
        let properties = self.properties.get(index);
        if properties.is_some_and(|properties| property::leads_into_unknown_type(properties, path)) {
            return Ok(());
        }
        self.property(node, path, site).map(|_| ())
    }
}

impl Engine for PlanEvaluator<'_> {
    type Context = PlanContext;

    fn budget(&mut self) -> &mut EvaluationBudget {
        &mut self.budget
    }

    fn apply(
        &mut self,
        call: &Call<'_>,
        arguments: &Arguments<'_>,
        site: &CallSite<'_, PlanContext>,
    ) -> Result<CallResult<PlanContext>, BlueprintError> {
        if self.runtime_only || !call.name.is_hybrid() {
            let in_operation = match site.context {
                PlanContext::Node { operation, .. } => *operation,
                PlanContext::Relationship { .. } => true,
                PlanContext::Global => false,
            };
            self.has_deferred_call |= in_operation;
            return Ok(CallResult::Deferred);
        }
        let context = *site.context;
        let to_result =
            |value: Option<Value>| value.map_or(CallResult::Deferred, |value| CallResult::Value(value, context));
        match *arguments {
            Arguments::Input {
                name,
                path,
                return_type,
            } => Ok(to_result(Some(self.input(name, path, return_type, site)?))),
            Arguments::Entity { node, path } => {
                let (value, context) = self.property(node, path, site)?;
                let reads_own_node = match (*site.context, context) {
                    (PlanContext::Node { node: reader, .. }, PlanContext::Node { node: owner, .. }) => {
                        node.as_str() == Some("SELF") || reader == owner && site.in_place
                    }
                    _ => false,
                };
                if reads_own_node {
                    return Ok(CallResult::Value(value, context));
                }
                let value = property::with_owner(&value, node).unwrap_or(value);
                Ok(CallResult::Value(value, context))
            }
            Arguments::Items(items) if call.name == FunctionName::Concat => Ok(to_result(compute::concat(items)?)),
            Arguments::Items(items) => Ok(to_result(compute::merge(items)?)),
            Arguments::Strings(items) => {
                let result = compute::evaluate_string_function(call.name, items, &self.budget.memory)?;
                Ok(to_result(Some(result)))
            }
            // Hybrid functions do not have any other kind of argument.
            _ => Ok(CallResult::Deferred),
        }
    }

    /// Writes the result back, so that a call inside a referenced value is evaluated only once, where it is first read.
    /// Cloudify does the same.
    fn on_read_evaluated(&mut self, read: &Value, context: &PlanContext, value: &Value) {
        let Some(call) = call(read) else { return };
        match Arguments::parse(&call) {
            Ok(Arguments::Input { name, path, .. }) => {
                if let Some(slot) = self.inputs.get_mut(python::text(name).as_str()) {
                    replace_at_path(slot, path, value);
                }
            }
            Ok(Arguments::Entity { node, path }) => {
                let owner = match (node.as_str(), *context) {
                    (Some("SELF"), PlanContext::Node { node, .. }) => Some(node),
                    (Some("SOURCE"), PlanContext::Relationship { source, .. }) => Some(source),
                    (Some("TARGET"), PlanContext::Relationship { target, .. }) => target,
                    (Some(name), _) => self.node(name),
                    (None, _) => None,
                };
                let Some(properties) = owner.and_then(|owner| self.properties.get_mut(owner)) else {
                    return;
                };
                // The reader's copy has another name in place of `SELF`, which the owner must keep.
                let stored = property::lookup(properties, path, &mut |_| Ok(None));
                let has_self = matches!(&stored, Ok(Ok(stored)) if property::with_owner(stored, node).is_some());
                if node.as_str() == Some("SELF") || !has_self {
                    replace_entry(properties, path, value);
                }
            }
            _ => {}
        }
    }

    fn on_child_evaluated(&mut self, location: &ValuePath<'_>, value: &Value) {
        let Some(node) = self.current else { return };
        let mut path = Vec::new();
        push_segments(location, &mut path);
        if let Some(properties) = self.properties.get_mut(node) {
            replace_entry(properties, &path, value);
        }
    }
}

/// Appends the path segments of a location, starting at the root.
fn push_segments(location: &ValuePath<'_>, segments: &mut Vec<Value>) {
    match location {
        ValuePath::Root(_) => {}
        ValuePath::Key(outer, key) => {
            push_segments(outer, segments);
            segments.push((*key).into());
        }
        ValuePath::Item(outer, index) => {
            push_segments(outer, segments);
            segments.extend(i64::try_from(*index).map(Value::Int));
        }
    }
}

fn replace_entry(properties: &mut Map, path: &[Value], value: &Value) {
    let Some((key, rest)) = path.split_first() else { return };
    if let Some(slot) = properties.get_mut(python::text(key).as_str()) {
        replace_at_path(slot, rest, value);
    }
}

fn replace_at_path(slot: &mut Value, path: &[Value], value: &Value) {
    let Some((key, rest)) = path.split_first() else {
        *slot = value.clone();
        return;
    };
    let inner = match slot {
        Value::Map(map) => map.get_mut(python::text(key).as_str()),
        list @ Value::List(_) => {
            let index = key.as_i64();
            list.as_list_mut().and_then(|items| {
                let index = compute::position(index?, items.len())?;
                items.get_mut(index)
            })
        }
        _ => None,
    };
    if let Some(inner) = inner {
        replace_at_path(inner, rest, value);
    }
}

fn expect_scope<C>(name: &str, scope: Scope, site: &CallSite<'_, C>) -> Result<(), BlueprintError> {
    if site.scope == scope {
        return Ok(());
    }
    let expected = match scope {
        Scope::Node => "a node template",
        _ => "a relationship",
    };
    let message = format!(
        "{name} can only be used in a context of {expected} but appears in {}.",
        site.location
    );
    Err(BlueprintError::new(ErrorClass::Value, message, ""))
}

/// Rejects arguments that are still unevaluated calls.
pub(crate) fn reject_unevaluated<'v>(
    function: FunctionName,
    mut arguments: impl Iterator<Item = &'v Value>,
) -> Result<(), BlueprintError> {
    match arguments.find(|argument| is_call(argument)) {
        None => Ok(()),
        Some(argument) => {
            let formatted = python::literal(argument);
            let message = format!("Unable to evaluate {function}: found an unresolved argument: {formatted}");
            Err(BlueprintError::new(ErrorClass::FunctionEvaluation, message, ""))
        }
    }
}

/// Returns the error for a reference to an unknown input.
pub(crate) fn unknown_input(name: &str) -> BlueprintError {
    let message = format!("get_input function references an unknown input '{name}'.");
    BlueprintError::new(ErrorClass::UnknownInput, message, "")
}

/// Returns the error for a reference to an unknown node.
pub(crate) fn unknown_node(name: &str) -> BlueprintError {
    BlueprintError::new(ErrorClass::Key, format!("Node {name} does not exist"), "")
}

/// Checks an input value against the call's `type`, if it has one.
pub(crate) fn check_type(
    name: &Value,
    value: &Value,
    return_type: Option<&Value>,
    location: &ValuePath<'_>,
) -> Result<(), BlueprintError> {
    let Some(expected) = return_type.filter(|expected| expected.is_truthy()) else {
        return Ok(());
    };
    if expected
        .as_str()
        .is_some_and(|expected| matches_primitive_type(expected, value))
    {
        return Ok(());
    }
    let message = format!(
        "Value '{}' of input '{}' does not match data type declared for '{location}': '{}'.",
        python::text(value),
        python::text(name),
        python::text(expected)
    );
    Err(BlueprintError::new(ErrorClass::InputEvaluation, message, ""))
}
