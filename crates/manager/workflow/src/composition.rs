//! Instances that stand for another deployment: components and shared resources (docs/applications/composition.md).
//!
//! Uninstalling such an instance can destroy that deployment, so no workflow does it to recover from a failure.

use serde_json::Value;

use crate::graph::{Graph, OperationTask, RelationshipSide, TaskKind};
use crate::lifecycle::LIFECYCLE;

/// The Python package of the built-in operations.
const PACKAGE: &str = "cloudify_types.";
const START_WORKFLOW: &str = "cloudify_types.component.execute_start";
const DELETE: &str = "cloudify_types.component.delete";
const START_WORKFLOW_FOR_REINSTALL: &str = "cloudify_types.component.execute_start_for_reinstall";
const DELETE_FOR_REINSTALL: &str = "cloudify_types.component.delete_for_reinstall";
const HEAL: &str = "cloudify_types.component.heal";
const UPDATE: &str = "cloudify_types.component.update";
const DISCONNECT: &str = "cloudify_types.shared_resource.disconnect_deployment";
const PREPARE_RECONNECTION: &str = "cloudify_types.shared_resource.prepare_reconnection";
const SHARED_WORKFLOW: &str = "cloudify_types.shared_resource.execute_workflow";
/// The input that tells [`SHARED_WORKFLOW`] to skip a workflow that would delete instances. Version 0.6 ignores it.
const KEEP_INPUT: &str = "_keep_instances";
/// The input of [`START_WORKFLOW`] that names the child's workflow.
const WORKFLOW_INPUT: &str = "workflow_id";
/// The input of [`HEAL`] and [`UPDATE`] with the `allow_reinstall` for the child. Version 0.6 ignores it.
const CONSENT_INPUT: &str = "_allow_reinstall";
/// The workflows whose request is itself the consent to delete.
const REMOVING_WORKFLOWS: [&str; 3] = ["uninstall", "reinstall", "rollback"];
/// Each function of an uninstall, and its variant that keeps a deployment which the instance has not created. Only
/// version 0.6 needs the variants of a component, because it otherwise deletes an adopted child.
const REINSTALL_VARIANTS: [(&str, &str); 3] = [
    (DISCONNECT, PREPARE_RECONNECTION),
    (START_WORKFLOW, START_WORKFLOW_FOR_REINSTALL),
    (DELETE, DELETE_FOR_REINSTALL),
];
const ROLLBACK_VARIANTS: [(&str, &str); 1] = [(UPDATE, "cloudify_types.component.revert")];

/// The way in which an instance stands for another deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Composition {
    /// The instance owns the deployment.
    Component,
    /// The instance only uses the deployment.
    SharedResource,
}

/// A workflow that a component runs in its child, and that deletes only some of the child's instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildWorkflow {
    Heal { allow_reinstall: Option<bool> },
    Update { allow_reinstall: bool },
    Rollback,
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

    /// Returns whether this operation asks the other deployment to remove instances. A child's heal or update does not
    /// count, because it deletes only with the consent that [`Graph::passing_consent`] gives it, or with its own label.
    pub(crate) fn removes_child(&self) -> bool {
        match self.function.as_str() {
            DELETE | DELETE_FOR_REINSTALL | DISCONNECT | PREPARE_RECONNECTION => true,
            _ => (self.started_workflow()).is_some_and(|workflow| REMOVING_WORKFLOWS.contains(&workflow)),
        }
    }

    pub(crate) fn child_workflow(&self) -> Option<ChildWorkflow> {
        let allow_reinstall = self.inputs[CONSENT_INPUT].as_bool();
        match self.function.as_str() {
            HEAL => Some(ChildWorkflow::Heal { allow_reinstall }),
            UPDATE => Some(ChildWorkflow::Update {
                allow_reinstall: allow_reinstall == Some(true),
            }),
            _ => (self.started_workflow() == Some("rollback")).then_some(ChildWorkflow::Rollback),
        }
    }

    /// Adapts a `stop` or `start` operation that is not part of an uninstall or install. The types of all releases map
    /// these operations to the child's `uninstall` and `install`.
    pub(crate) fn keeping_child_installed(mut self) -> Self {
        let name = self.operation.rsplit('.').next();
        let workflow = match (name, self.started_workflow()) {
            (Some("stop"), Some("uninstall")) => "stop",
            (Some("start"), Some("install")) => "start",
            _ => return self,
        };
        self.set_input(WORKFLOW_INPUT, Some(workflow.into()));
        self
    }

    /// Forbids a relationship to delete in its shared deployment. Every planned call starts like this, so that also a
    /// lifecycle retry lacks the consent that only [`Graph::deleting_shared_instances`] gives.
    pub(crate) fn keeping_shared_instances(mut self) -> Self {
        if self.function == SHARED_WORKFLOW {
            self.set_input(KEEP_INPUT, Some(true.into()));
        }
        self
    }

    /// Copies what the planner has chosen for the child from a stored call, whose inputs this call replaces.
    pub(crate) fn with_child_request_of(mut self, stored: &Self) -> Self {
        if let Some(workflow @ ("stop" | "start" | "rollback")) = stored.started_workflow() {
            self.set_input(WORKFLOW_INPUT, Some(workflow.into()));
        }
        if stored.function == HEAL {
            self.set_input(CONSENT_INPUT, stored.inputs.get(CONSENT_INPUT).cloned());
        }
        if stored.function == SHARED_WORKFLOW {
            self.set_input(KEEP_INPUT, stored.inputs.get(KEEP_INPUT).cloned());
        }
        self
    }

    /// Returns the workflow that this operation starts in the child, unless a function computes its name.
    fn started_workflow(&self) -> Option<&str> {
        if ![START_WORKFLOW, START_WORKFLOW_FOR_REINSTALL].contains(&self.function.as_str()) {
            return None;
        }
        self.inputs.get(WORKFLOW_INPUT).map_or(Some("install"), Value::as_str)
    }

    /// Sets an input, or removes it if there is no value.
    fn set_input(&mut self, name: &str, value: Option<Value>) {
        let mut inputs = match self.inputs.take() {
            Value::Object(inputs) => inputs,
            _ => serde_json::Map::new(),
        };
        match value {
            Some(value) => inputs.insert(name.to_owned(), value),
            None => inputs.remove(name),
        };
        self.inputs = Value::Object(inputs);
    }
}

impl Graph {
    /// Returns the components whose child the graph deletes, and the shared resources that it disconnects for good.
    pub fn released_compositions(&self) -> Vec<String> {
        let is_release = |call: &OperationTask| [DELETE, DELETE_FOR_REINSTALL, DISCONNECT].contains(&&*call.function);
        let released = self.tasks.iter().filter_map(|task| match &task.kind {
            TaskKind::Operation(call) if is_release(call) => Some(call.instance.clone()),
            _ => None,
        });
        released.collect()
    }

    /// Lets the workflows of the relationships that `has_consent` accepts delete instances of their shared deployments.
    pub(crate) fn deleting_shared_instances(mut self, has_consent: impl Fn(&RelationshipSide) -> bool) -> Self {
        for call in self.operations_mut() {
            if call.function == SHARED_WORKFLOW && call.relationship.as_ref().is_some_and(&has_consent) {
                call.set_input(KEEP_INPUT, None);
            }
        }
        self
    }

    /// Gives the heal or update of each component's child the `allow_reinstall` that `consent_of` returns for the
    /// component's instance.
    pub(crate) fn passing_consent(mut self, consent_of: impl Fn(&str) -> Option<bool>) -> Self {
        for call in self.operations_mut() {
            if [HEAL, UPDATE].contains(&call.function.as_str()) {
                let consent = consent_of(&call.instance);
                call.set_input(CONSENT_INPUT, consent.map(Value::Bool));
            }
        }
        self
    }

    /// Adapts the rollback of incomplete installs. It deletes nothing of an instance that has only failed to start, so
    /// the child of such a component is rolled back too, instead of uninstalled.
    pub(crate) fn rolling_back_children(mut self) -> Self {
        for call in self.operations_mut() {
            if call.started_workflow() == Some("uninstall") {
                call.set_input(WORKFLOW_INPUT, Some("rollback".into()));
            }
        }
        self
    }

    /// Adapts an uninstall for the instances that are installed again afterwards.
    pub(crate) fn keeping_shared_deployments(self, is_reinstalled: impl Fn(&str) -> bool) -> Self {
        self.with_variants(&REINSTALL_VARIANTS, is_reinstalled)
    }

    /// Adapts the update operations for the rollback of an update.
    pub(crate) fn reverting_components(self) -> Self {
        self.with_variants(&ROLLBACK_VARIANTS, |_| true)
    }

    fn with_variants(mut self, variants: &[(&str, &str)], is_selected: impl Fn(&str) -> bool) -> Self {
        for call in self.operations_mut() {
            if let Some((_, variant)) = variants.iter().find(|(function, _)| call.function == *function)
                && is_selected(&call.instance)
            {
                call.function = (*variant).to_owned();
            }
        }
        self
    }

    fn operations_mut(&mut self) -> impl Iterator<Item = &mut OperationTask> {
        self.tasks.iter_mut().filter_map(|task| match &mut task.kind {
            TaskKind::Operation(call) => Some(&mut **call),
            _ => None,
        })
    }
}
