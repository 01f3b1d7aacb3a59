//! Instances that stand for another deployment: components and shared resources (docs/applications/composition.md).
//!
//! Uninstalling such an instance can destroy that deployment, so no workflow does it to recover from a failure.

use serde_json::Value;

use crate::graph::{Graph, OperationTask, TaskKind};
use crate::lifecycle::LIFECYCLE;

/// The Python package of the built-in operations.
const PACKAGE: &str = "cloudify_types.";
const START_WORKFLOW: &str = "cloudify_types.component.execute_start";
const DELETE: &str = "cloudify_types.component.delete";
const START_WORKFLOW_FOR_REINSTALL: &str = "cloudify_types.component.execute_start_for_reinstall";
const DELETE_FOR_REINSTALL: &str = "cloudify_types.component.delete_for_reinstall";
/// Each function of an uninstall, and its variant that keeps a deployment which the instance has not created.
const REINSTALL_VARIANTS: [(&str, &str); 3] = [
    (
        "cloudify_types.shared_resource.disconnect_deployment",
        "cloudify_types.shared_resource.prepare_reconnection",
    ),
    (START_WORKFLOW, START_WORKFLOW_FOR_REINSTALL),
    (DELETE, DELETE_FOR_REINSTALL),
];
const ROLLBACK_VARIANTS: [(&str, &str); 1] = [("cloudify_types.component.update", "cloudify_types.component.revert")];

/// The way in which an instance stands for another deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Composition {
    /// The instance owns the deployment.
    Component,
    /// The instance only uses the deployment.
    SharedResource,
}

impl Composition {
    /// Recognizes a node by its operations. `function_of` returns the function that implements an operation.
    pub fn of<'f>(function_of: impl Fn(&str) -> Option<&'f str>) -> Option<Self> {
        [Self::Component, Self::SharedResource].into_iter().find(|kind| {
            let (operation, function) = kind.defining_operation();
            function_of(operation) == Some(function)
        })
    }

    /// Returns the operation that creates the connection to the other deployment, and its function.
    pub fn defining_operation(self) -> (&'static str, &'static str) {
        match self {
            Self::Component => (
                "cloudify.interfaces.lifecycle.configure",
                "cloudify_types.component.create",
            ),
            Self::SharedResource => (
                "cloudify.interfaces.lifecycle.create",
                "cloudify_types.shared_resource.connect_deployment",
            ),
        }
    }

    /// Returns the function for an operation that the node's type does not map. Cloudify's types map `update` and
    /// `heal` only for components, and only since DSL 1.4.
    pub(crate) fn implicit_function(self, operation: &str) -> Option<String> {
        let name = operation.strip_prefix(LIFECYCLE)?;
        let module = match self {
            Self::Component => "component",
            Self::SharedResource => "shared_resource",
        };
        [".update", ".heal"]
            .contains(&name)
            .then(|| format!("{PACKAGE}{module}{name}"))
    }
}

impl OperationTask {
    /// Returns whether the package `cloudify_types` implements this operation.
    pub(crate) fn is_built_in(&self) -> bool {
        self.function.starts_with(PACKAGE)
    }

    /// Adds the inputs of another call that this one does not set.
    pub(crate) fn with_default_inputs(mut self, other: Self) -> Self {
        if let (Some(own), Value::Object(defaults)) = (self.inputs.as_object_mut(), other.inputs) {
            for (name, value) in defaults {
                own.entry(name).or_insert(value);
            }
            self.has_functions |= other.has_functions;
        }
        self
    }

    /// Returns whether this operation uninstalls or deletes the child of a component.
    pub(crate) fn removes_child(&self) -> bool {
        match self.function.as_str() {
            DELETE | DELETE_FOR_REINSTALL => true,
            START_WORKFLOW | START_WORKFLOW_FOR_REINSTALL => self.inputs["workflow_id"] == "uninstall",
            _ => false,
        }
    }
}

impl Graph {
    /// Adapts an uninstall for the instances that are installed again afterwards.
    pub(crate) fn keeping_shared_deployments(self, is_reinstalled: impl Fn(&str) -> bool) -> Self {
        self.with_variants(&REINSTALL_VARIANTS, is_reinstalled)
    }

    /// Adapts the update operations for the rollback of an update.
    pub(crate) fn reverting_components(self) -> Self {
        self.with_variants(&ROLLBACK_VARIANTS, |_| true)
    }

    fn with_variants(mut self, variants: &[(&str, &str)], is_selected: impl Fn(&str) -> bool) -> Self {
        for task in &mut self.tasks {
            if let TaskKind::Operation(call) = &mut task.kind
                && let Some((_, variant)) = variants.iter().find(|(function, _)| call.function == *function)
                && is_selected(&call.instance)
            {
                call.function = (*variant).to_owned();
            }
        }
        self
    }
}
