//! The merged interfaces and resolved operations that all templates of a type share. They are computed once per type.

use std::sync::Arc;

use conclave_yaml::{SharedStr, SourcePosition};

use super::context::Context;
use super::interfaces::{Interface, Interfaces, RawOperation, merge};
use super::resolve::{Plugins, SharedOperation, Subject, report_resolve_error};
use crate::document::Named;
use crate::plan::Operations;
use crate::{BlueprintError, Map, Value};

/// The interfaces and operations of a template that overrides nothing in its type.
pub(super) struct TypeOperations {
    interfaces: Named<Named<Operation>>,
    plan_form: Map,
    operations: Operations,
    /// For each operation name, the number of interfaces that contain it.
    counts: Named<u32>,
    has_errors: bool,
}

/// A merged and resolved operation of a template.
#[derive(Clone)]
struct Operation {
    of_type: Arc<RawOperation>,
    /// Whether the type declares this operation.
    is_declared_by_type: bool,
    plan_form: Value,
    resolved: SharedOperation,
    missing_inputs: Vec<SharedStr>,
    /// The error from resolving the implementation, and a suggested name.
    error: Option<(BlueprintError, Option<String>)>,
    position: SourcePosition,
}

/// The interfaces of a template in plan format, and its resolved operations.
#[derive(Clone)]
pub(super) struct ResolvedInterfaces {
    pub(super) plan_form: Map,
    pub(super) operations: Operations,
}

/// Resolves the operations of types, and applies the overrides of templates to them.
pub(super) struct OperationResolver<'p> {
    plugins: &'p Plugins<'p>,
    /// The error code for an implementation that cannot be resolved.
    code: i32,
    no_op: SharedOperation,
}

impl<'p> OperationResolver<'p> {
    pub(super) fn new(plugins: &'p Plugins<'p>, code: i32) -> Self {
        Self {
            plugins,
            code,
            no_op: Arc::new(crate::plan::Operation::no_op()),
        }
    }

    fn operation(
        &self,
        name: &str,
        of_type: Option<&Arc<RawOperation>>,
        own: Option<&Arc<RawOperation>>,
        path: &str,
    ) -> Operation {
        let (merged, missing_inputs) = merge(of_type.map(|raw| &**raw), own);
        let subject = Subject {
            kind: "operation",
            name,
            code: self.code,
            path,
        };
        let may_come_from_plugin = self.plugins.is_incomplete && of_type.is_none();
        let (resolved, error) = if merged.implementation.is_empty() && may_come_from_plugin {
            // The inputs are kept, so that the function calls in them are checked.
            let operation = crate::plan::Operation {
                inputs: merged.inputs.clone(),
                ..crate::plan::Operation::no_op()
            };
            (Arc::new(operation), None)
        } else if merged.implementation.is_empty() {
            (self.no_op.clone(), None)
        } else {
            match self.plugins.resolve_operation(&merged, subject) {
                Ok(operation) => (Arc::new(operation), None),
                Err(error) => (self.no_op.clone(), Some(error)),
            }
        };
        Operation {
            is_declared_by_type: of_type.is_some(),
            of_type: of_type.or(own).cloned().unwrap_or_else(|| merged.clone()),
            plan_form: merged.to_map().into(),
            resolved,
            missing_inputs,
            error,
            position: merged.position,
        }
    }

    /// Resolves the operations of a type.
    pub(super) fn base(&self, interfaces: &Interfaces, path: &str) -> TypeOperations {
        let mut all = Named::default();
        for (interface_name, operations) in interfaces.iter() {
            let mut interface = Named::default();
            for (name, raw) in operations.iter() {
                let path = format!("{path}.{interface_name}.{name}");
                interface.insert(name.clone(), self.operation(name, Some(raw), None, &path));
            }
            all.insert(interface_name.clone(), interface);
        }
        let mut counts = Named::default();
        for name in all.values().flat_map(Named::keys) {
            *counts.entry(name.clone()).or_insert(0) += 1;
        }
        TypeOperations {
            counts,
            plan_form: plan_form(&all),
            operations: flatten(&all),
            has_errors: all.values().flat_map(Named::values).any(Operation::has_error),
            interfaces: all,
        }
    }

    /// Returns the interfaces of a template of this type. Errors are reported at the operation, or at the template if
    /// an input has no value.
    pub(super) fn resolve(
        &self,
        context: &mut Context<'_>,
        base: &TypeOperations,
        own: &Named<Interface>,
        path: &str,
        position: SourcePosition,
    ) -> ResolvedInterfaces {
        if own.is_empty() {
            if base.has_errors {
                report_errors(context, &base.interfaces, path, position);
            }
            return ResolvedInterfaces {
                plan_form: base.plan_form.clone(),
                operations: base.operations.clone(),
            };
        }
        context.parse_budget.record_copies(base.counts.len());
        let overrides = self.overrides(base, own, path);
        let mut plan_interfaces = base.plan_form.clone();
        for (interface, operations) in &overrides {
            // The interface is moved out instead of cloned, so that it is copied at most once.
            let mut plan_interface = match std::mem::take(plan_interfaces.entry((*interface).clone())) {
                Value::Map(map) => map,
                _ => Map::with_capacity(operations.len()),
            };
            for (name, operation) in operations {
                plan_interface.insert((*name).clone(), operation.plan_form.clone());
            }
            plan_interfaces.insert((*interface).clone(), plan_interface);
        }
        let overridden = || overrides.iter().flat_map(|(_, operations)| operations);
        let is_simple = !base.has_errors
            && overridden().all(|(name, operation)| {
                !operation.has_error() && operation.is_declared_by_type && base.counts.contains_key(&***name)
            });
        let operations = if is_simple {
            apply_overrides(base, &overrides)
        } else {
            let mut all = base.interfaces.clone();
            for (interface, operations) in &overrides {
                let interface = all.entry((*interface).clone()).or_default();
                for (name, operation) in operations {
                    interface.insert((*name).clone(), operation.clone());
                }
            }
            report_errors(context, &all, path, position);
            flatten(&all)
        };
        ResolvedInterfaces {
            plan_form: plan_interfaces,
            operations,
        }
    }

    fn overrides<'o>(&self, base: &TypeOperations, own: &'o Named<Interface>, path: &str) -> Overrides<'o> {
        let mut overrides = Vec::with_capacity(own.len());
        for (interface, operations) in own {
            let known = base.interfaces.get(interface);
            let operation = |(name, raw): (&'o SharedStr, &Arc<RawOperation>)| {
                let of_type = known
                    .and_then(|known| known.get(name))
                    .map(|operation| &operation.of_type);
                let path = format!("{path}.{interface}.{name}");
                (name, self.operation(name, of_type, Some(raw), &path))
            };
            overrides.push((interface, operations.iter().map(operation).collect()));
        }
        overrides
    }
}

/// The operations that a template declares, by interface and operation name.
type Overrides<'o> = Vec<(&'o SharedStr, Vec<(&'o SharedStr, Operation)>)>;

impl Operation {
    fn has_error(&self) -> bool {
        !self.missing_inputs.is_empty() || self.error.is_some()
    }
}

fn report_errors(
    context: &mut Context<'_>,
    interfaces: &Named<Named<Operation>>,
    path: &str,
    position: SourcePosition,
) {
    for (interface, operations) in interfaces {
        for (name, operation) in operations {
            let path = || format!("{path}.{interface}.{name}");
            if let Some(error) = &operation.error {
                let error_position = if operation.position.line > 0 {
                    operation.position
                } else {
                    position
                };
                report_resolve_error(context, error.clone(), error_position);
            }
            if !operation.missing_inputs.is_empty() {
                let names: Vec<String> = operation
                    .missing_inputs
                    .iter()
                    .map(|input| format!("'{input}'"))
                    .collect();
                let (inputs, are) = if names.len() == 1 {
                    ("Input", "is")
                } else {
                    ("Inputs", "are")
                };
                let message = format!(
                    "{inputs} {} of operation '{interface}.{name}' {are} missing a value",
                    names.join(", ")
                );
                context.fail(BlueprintError::logic(107, message, path()), position);
            }
        }
    }
}

fn plan_form(interfaces: &Named<Named<Operation>>) -> Map {
    let operations = |interface: &Named<Operation>| -> Map {
        interface
            .iter()
            .map(|(name, operation)| (name.clone(), operation.plan_form.clone()))
            .collect()
    };
    interfaces
        .iter()
        .map(|(name, interface)| (name.clone(), operations(interface)))
        .collect()
}

/// Indexes the operations by `interface.operation`, and also by short name if that name is unique.
fn flatten(interfaces: &Named<Named<Operation>>) -> Operations {
    let mut all: Named<Option<SharedOperation>> = Named::default();
    for (interface, operations) in interfaces {
        for (name, operation) in operations {
            let short = if all.contains_key(name) {
                None
            } else {
                Some(operation.resolved.clone())
            };
            all.insert(name.clone(), short);
            all.insert(qualified_name(interface, name), Some(operation.resolved.clone()));
        }
    }
    all.into_iter()
        .filter_map(|(name, operation)| Some((name, operation?)))
        .collect()
}

/// Returns the type's operations with the template's overrides applied. The template must not add new operations.
fn apply_overrides(base: &TypeOperations, overrides: &Overrides<'_>) -> Operations {
    let mut operations = base.operations.clone();
    for (interface, overridden) in overrides {
        for (name, operation) in overridden {
            operations.insert(qualified_name(interface, name), operation.resolved.clone());
            if base.counts.get(&***name) == Some(&1) {
                operations.insert((*name).clone(), operation.resolved.clone());
            }
        }
    }
    operations
}

fn qualified_name(interface: &str, name: &str) -> SharedStr {
    format!("{interface}.{name}").into()
}
