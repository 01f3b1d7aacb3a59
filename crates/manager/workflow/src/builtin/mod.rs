//! The built-in workflows (docs/applications/workflows.md). Each is a program that chooses its next phase when the
//! previous one ends.
//!
//! The choice depends only on the outcomes of the earlier phases. A manager that takes over an execution therefore
//! reruns the program, finds the stored phases and resumes the unfinished one.

mod agents;
mod check;
mod consent;
mod dependencies;
mod execute;
mod forecast;
mod heal;
mod reinstall;
mod scale;
mod update;
mod update_batches;
mod update_checks;
mod update_pending;
mod update_rollback;
mod update_selection;
mod update_unapplied;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use conclave_types::OperationState;
use serde_json::Value;

pub use consent::{Consent, MissingConsent};
pub use forecast::{Action, Change, Effects, Forecast};
pub use scale::Scaling;
use update::UPDATE_OPERATIONS;
pub use update::{Link, UpdateDiff};
pub(crate) use update_checks::is_impaired;
pub use update_pending::PendingChanges;
pub use update_rollback::RollbackResult;
pub use update_unapplied::KeptCount;

use crate::engine::GraphOutcome;
use crate::graph::{Graph, IdSource, OnFailure, TaskKind};
use crate::lifecycle::{INCOMPLETE_STATES, InstanceAction, build_lifecycle_graph, install, rollback, uninstall};
use crate::rows::ScalingGroups;
use crate::topology::Topology;

/// The plugin and module of the built-in workflows in a deployment's plan.
const PLUGIN: &str = "default_workflows";
const MODULE: &str = "cloudify.plugins.workflows.";
const UPDATE: &str = "update";
/// The last phase of a workflow that repairs what it can. It has no tasks, and its planning fails if something is left.
const VERIFY: &str = "verify";
/// Installs the instances whose `delete` has succeeded only after a resume.
const REINSTALL_REMAINING: &str = "reinstall-remaining";

/// A workflow of a deployment, with the parameters of an execution.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkflowCall {
    /// The workflow's name in the deployment.
    pub name: String,
    /// The plugin that provides the workflow.
    pub plugin: String,
    /// The plugin's function, such as `cloudify.plugins.workflows.install`.
    pub function: String,
    /// The parameters, merged with their defaults.
    pub parameters: Value,
}

/// Error from planning a workflow.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// A parameter is missing or invalid.
    #[error("{0}")]
    Parameter(String),
    /// The instances have a dependency cycle.
    #[error("node instances have a dependency cycle: {0}")]
    Cycle(String),
    /// A precondition of the workflow is not met.
    #[error("{0}")]
    Rejected(String),
    /// An update needs reinstalls to which the user has not consented.
    #[error("{}", .0.message)]
    MissingConsent(MissingConsent),
}

/// A completed phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Phase {
    /// The name of its graph.
    pub name: String,
    pub outcome: GraphOutcome,
    /// The instances for which a failure was ignored.
    pub ignored_failures: BTreeSet<String>,
    /// The instances for which the ignored failure has an unknown outcome.
    pub unknown_outcomes: BTreeSet<String>,
    /// The error of each instance's first ignored failure.
    pub ignored_causes: BTreeMap<String, String>,
    /// The instances whose tasks a failed phase has not completed.
    pub unfinished: BTreeSet<String>,
    /// The unfinished instances whose tasks the phase has not begun.
    pub unstarted: BTreeSet<String>,
    /// The instances that the phase changed or was meant to change.
    pub instances: BTreeSet<String>,
    /// The changes of a deployment update. Set if the phase is one of the update's effects.
    pub difference: Option<UpdateDiff>,
}

impl Phase {
    /// Returns a phase that has succeeded without acting on any instance.
    pub fn succeeded(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            outcome: GraphOutcome::Succeeded,
            ignored_failures: BTreeSet::new(),
            unknown_outcomes: BTreeSet::new(),
            ignored_causes: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            unstarted: BTreeSet::new(),
            instances: BTreeSet::new(),
            difference: None,
        }
    }

    fn has_succeeded_on(&self, instance: &str) -> bool {
        let has_failed = self.ignored_failures.contains(instance) || self.unfinished.contains(instance);
        self.instances.contains(instance) && !has_failed
    }
}

/// A change to the deployment that a workflow requests. Every effect is idempotent.
///
/// The `Debug` text of a variant is the name of its phase, so the variants must not be renamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Creates the new instances without running operations, and marks the instances to remove.
    StartModification,
    /// Deletes the instances that the modification removes.
    FinishModification,
    /// Restores the state from before the modification.
    RollBackModification,
    /// Finds the instances that an unfinished modification of another execution or client has added.
    FindAbandonedModification,
    /// Rolls that modification back.
    RollBackAbandonedModification,
    /// Applies the new blueprint and inputs. The nodes and instances to remove still exist.
    StartUpdate,
    /// Deletes the nodes, instances and relationships that the update removes.
    FinishUpdate,
    /// Restores the previous blueprint and inputs.
    RollBackUpdate,
    /// Uninstalls the child deployments.
    UninstallChildren,
}

/// A program's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextAction {
    /// Run the graph with this name, which is unique within the execution.
    Graph(String),
    /// Change the deployment.
    Effect(Effect),
    /// Finish the workflow.
    End(GraphOutcome),
}

/// A built-in workflow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Install,
    Uninstall,
    Reinstall,
    Start,
    Stop,
    Restart,
    Pull,
    ExecuteOperation,
    CheckStatus,
    CheckDrift,
    Heal,
    Rollback,
    Scale,
    Update,
    ValidateAgents,
    InstallNewAgents,
}

impl Kind {
    fn of_function(function: &str) -> Option<Self> {
        Some(match function {
            "install" => Self::Install,
            "uninstall" => Self::Uninstall,
            "reinstall" => Self::Reinstall,
            "start" => Self::Start,
            "stop" => Self::Stop,
            "restart" => Self::Restart,
            "pull" => Self::Pull,
            "execute_operation" => Self::ExecuteOperation,
            "check_status" => Self::CheckStatus,
            "check_drift" => Self::CheckDrift,
            "auto_heal_reinstall_node_subgraph" => Self::Heal,
            "rollback" => Self::Rollback,
            "scale_entity" | "scale" => Self::Scale,
            "validate_agents" => Self::ValidateAgents,
            "install_new_agents" => Self::InstallNewAgents,
            _ => return None,
        })
    }
}

/// A built-in workflow with the parameters of one execution.
#[derive(Debug, Clone, PartialEq)]
pub struct Program {
    kind: Kind,
    call: WorkflowCall,
}

impl Program {
    /// Returns the built-in workflow for a call. Both the plugin and the function must match, so another plugin's
    /// function with the same name is never used.
    pub fn find(call: WorkflowCall) -> Option<Self> {
        let function = call.function.strip_prefix(MODULE).filter(|_| call.plugin == PLUGIN)?;
        let kind = Kind::of_function(function)?;
        Some(Self { kind, call })
    }

    /// Returns the built-in workflow that a call runs, or that a plugin's workflow of the same name stands in for.
    pub fn find_or_namesake(call: WorkflowCall) -> Option<Self> {
        let namesake = match call.name.as_str() {
            "heal" => Some(Kind::Heal),
            name => Kind::of_function(name),
        };
        Self::find(call.clone()).or(namesake.map(|kind| Self { kind, call }))
    }

    /// Returns the deployment update workflow. Blueprints do not declare it; an update request starts it.
    pub fn update(parameters: Value) -> Self {
        let call = WorkflowCall {
            name: UPDATE.into(),
            plugin: PLUGIN.into(),
            function: format!("{MODULE}{UPDATE}"),
            parameters,
        };
        let kind = Kind::Update;
        Self { kind, call }
    }

    /// Returns whether a call names a built-in workflow, even one that this version does not implement.
    pub fn is_builtin(call: &WorkflowCall) -> bool {
        call.plugin == PLUGIN
    }

    /// Returns the names of the phases, in order.
    fn phases(&self) -> Vec<&str> {
        match self.kind {
            Kind::Reinstall if self.flag("ignore_failure") => {
                vec!["reinstall-uninstall", "reinstall-install", REINSTALL_REMAINING]
            }
            Kind::Reinstall => vec!["reinstall-uninstall", "reinstall-install"],
            Kind::Restart => vec!["stop", "start"],
            Kind::Heal => heal::phases(&self.call.parameters),
            Kind::Rollback if self.flag("full_rollback") => vec!["rollback", "uninstall"],
            // The graph has been stored under the workflow's name since the first release.
            _ => vec![&self.call.name],
        }
    }

    /// Returns whether cancelling the workflow now starts a rollback with the next phase.
    pub fn rolls_back_on_cancel(&self, completed: &[Phase]) -> bool {
        self.kind == Kind::Update && update::rolls_back_on_cancel(&self.call.parameters, completed)
    }

    /// Returns whether the workflow has a change to undo if its next phase cannot be planned.
    pub fn rolls_back_on_plan_error(&self, completed: &[Phase]) -> bool {
        let scales_out = || matches!(self.next(completed), NextAction::Graph(name) if name.ends_with("_install"));
        self.rolls_back_on_cancel(completed) || self.kind == Kind::Scale && scales_out()
    }

    /// Returns whether the workflow is rolling back. Only a forced cancellation stops a rollback.
    pub fn is_rolling_back(&self, completed: &[Phase]) -> bool {
        self.kind == Kind::Update && update::is_rolling_back(&self.call.parameters, completed)
    }

    /// Returns whether the next phase only removes what a failed update or scaling has left incomplete.
    pub fn is_undoing(&self, completed: &[Phase]) -> bool {
        let undoes_scaling = || matches!(self.next(completed), NextAction::Graph(name) if name.ends_with("_rollback"));
        self.is_rolling_back(completed) || self.kind == Kind::Scale && undoes_scaling()
    }

    /// Returns the action that follows the completed phases.
    pub fn next(&self, completed: &[Phase]) -> NextAction {
        match self.kind {
            Kind::Scale => return scale::next(&self.call.parameters, completed),
            Kind::Update => return update::next(&self.call.parameters, completed),
            _ => {}
        }
        if let Some(Phase {
            outcome: GraphOutcome::Failed(reason),
            ..
        }) = completed.last()
        {
            return NextAction::End(GraphOutcome::Failed(reason.clone()));
        }
        let is_recursive = self.is_recursive();
        if is_recursive && completed.is_empty() {
            return NextAction::Effect(Effect::UninstallChildren);
        }
        match self.phases().get(completed.len() - usize::from(is_recursive)) {
            Some(name) => NextAction::Graph((*name).to_owned()),
            None => NextAction::End(GraphOutcome::Succeeded),
        }
    }

    /// Plans the next phase from the deployment's current topology.
    ///
    /// # Errors
    /// See [`PlanError`].
    pub fn graph(&self, completed: &[Phase], topology: &Topology, ids: &mut dyn IdSource) -> Result<Graph, PlanError> {
        let graph = self.plan_phase(completed, topology, ids)?;
        Ok(self.with_consent_in_shared_deployments(graph, completed, topology))
    }

    fn plan_phase(&self, completed: &[Phase], topology: &Topology, ids: &mut dyn IdSource) -> Result<Graph, PlanError> {
        let parameters = &self.call.parameters;
        let selected = || selected_instances(parameters, topology);
        crate::graph_size::check(topology, &selected(), parameters)?;
        let is_first = completed.is_empty();
        match self.kind {
            Kind::Install => install_all(topology, &selected(), ids),
            Kind::Uninstall => uninstall_all(topology, &selected(), self.flag("ignore_failure"), ids),
            Kind::Reinstall if is_first => {
                let graph = uninstall_all(topology, &selected(), self.flag("ignore_failure"), ids)?;
                let graph = graph.with_installed_values(topology, |_| true);
                let graph = graph.stopping_at_failed_deletes(topology, |_| true);
                Ok(graph.keeping_shared_deployments(|_| true))
            }
            Kind::Reinstall if !self.flag("ignore_failure") => install_all(topology, &selected(), ids),
            Kind::Reinstall if completed.len() == 1 => reinstall::install_deleted(topology, &selected(), ids),
            Kind::Reinstall => reinstall::install_remaining(topology, &selected(), ids),
            Kind::Rollback if is_first => {
                let mut incomplete = selected();
                incomplete.retain(|id| INCOMPLETE_STATES.contains(&topology.state_of(id)));
                let action = InstanceAction::Remove;
                let graph = build_lifecycle_graph(topology, &incomplete, action, OnFailure::Ignore, ids, rollback)?;
                Ok(graph.rolling_back_children())
            }
            Kind::Rollback => uninstall_all(topology, &selected(), true, ids),
            Kind::Scale => {
                let modified = scale::current_stage(parameters, completed)
                    .first()
                    .map(|start| &start.instances);
                let of_modification = |id: &&str| modified.is_some_and(|modified| modified.contains(*id));
                let modified: Vec<&str> = topology.instance_ids().filter(of_modification).collect();
                match self.next(completed) {
                    NextAction::Graph(name) if name.ends_with("_install") => {
                        dependencies::require_created(topology, &modified)?;
                        install_all(topology, &modified, ids)
                    }
                    NextAction::Graph(name) if name.ends_with("_rollback") => {
                        uninstall_all(topology, &modified, true, ids)
                    }
                    _ => {
                        let graph = uninstall_all(topology, &modified, self.flag("ignore_failure"), ids)?;
                        Ok(graph.with_installed_values(topology, |_| true))
                    }
                }
            }
            Kind::Heal => {
                let graph = heal::graph(parameters, completed, topology, ids)?;
                Ok(graph.passing_consent(consent::of_child_heals(parameters, topology)))
            }
            Kind::Update => match self.next(completed) {
                NextAction::Graph(name) => {
                    let graph = update::graph(&name, parameters, completed, topology, ids)?;
                    Ok(graph.passing_consent(|id| consent::of_child_update(parameters, topology, id)))
                }
                _ => Ok(Graph::default()),
            },
            Kind::ValidateAgents => agents::graph(false, parameters, topology, ids),
            Kind::InstallNewAgents => agents::graph(true, parameters, topology, ids),
            Kind::CheckStatus => check::status(parameters, &selected(), topology, ids),
            Kind::CheckDrift => check::drift(parameters, &selected(), |_| true, topology, ids),
            Kind::ExecuteOperation => execute::execute_operation(parameters, &selected(), topology, ids),
            Kind::Start => execute::lifecycle("start", "operation_parms", parameters, &selected(), topology, ids),
            Kind::Stop => execute::lifecycle("stop", "operation_parms", parameters, &selected(), topology, ids),
            Kind::Pull => execute::lifecycle("pull", "operation_parms", parameters, &selected(), topology, ids),
            Kind::Restart if is_first => {
                execute::lifecycle("stop", "stop_parms", parameters, &selected(), topology, ids)
            }
            Kind::Restart => execute::lifecycle("start", "start_parms", parameters, &selected(), topology, ids),
        }
    }

    /// Gives the unfinished operations of a stored graph the inputs that the deployment declares now. An update
    /// between a failure and the resume may have corrected them.
    pub fn refresh_inputs(&self, graph: &mut Graph, topology: &Topology) {
        for task in graph
            .tasks
            .iter_mut()
            .filter(|task| task.state == OperationState::Pending)
        {
            let TaskKind::Operation(call) = &mut task.kind else {
                continue;
            };
            let supplied = match self.kind {
                Kind::Update | Kind::ValidateAgents | Kind::InstallNewAgents => return,
                Kind::ExecuteOperation => "operation_kwargs",
                Kind::Restart if call.operation.ends_with(".stop") => "stop_parms",
                Kind::Restart => "start_parms",
                _ => "operation_parms",
            };
            let current = topology
                .current_call(call)
                .filter(|current| current.function == call.function);
            if let Some(Ok(current)) =
                current.map(|current| execute::with_inputs(current, &self.call.parameters[supplied], true))
            {
                let current = current.with_child_request_of(call);
                (call.inputs, call.has_functions) = (current.inputs, current.has_functions);
            }
        }
    }

    /// Returns the change that a scale workflow requests. `groups` are the deployment's scaling groups.
    ///
    /// # Errors
    /// Fails if the parameters name no scalable entity, or the blueprint does not allow the instance count.
    pub fn scaling(&self, topology: &Topology, groups: &ScalingGroups) -> Result<Scaling, PlanError> {
        scale::requested_scaling(&self.call.parameters, topology, groups)
    }

    /// Returns whether the workflow's purpose is to uninstall what it selects, whatever the instances' states are.
    pub fn uninstalls(&self) -> bool {
        matches!(self.kind, Kind::Uninstall | Kind::Reinstall)
    }

    /// Returns whether the workflow can take the deployment away from those that depend on it, even if it deletes
    /// nothing.
    pub fn interrupts_service(&self) -> bool {
        self.uninstalls() || matches!(self.kind, Kind::Stop | Kind::Heal | Kind::Update)
    }

    /// Returns whether the workflow uninstalls the child deployments first.
    pub fn is_recursive(&self) -> bool {
        self.kind == Kind::Uninstall && self.flag("recursive")
    }

    pub fn is_heal(&self) -> bool {
        self.kind == Kind::Heal
    }

    /// Returns whether the workflow acts on nothing but agents.
    pub fn manages_agents(&self) -> bool {
        matches!(self.kind, Kind::ValidateAgents | Kind::InstallNewAgents)
    }

    pub fn is_update(&self) -> bool {
        self.kind == Kind::Update
    }

    /// Returns the instances that a phase of the heal workflow has repaired in place.
    pub fn healed_instances(&self, phase: &Phase) -> Vec<String> {
        if !self.is_heal() || !heal::runs_heal_operations(phase) {
            return Vec::new();
        }
        let healed = phase.instances.iter().filter(|id| phase.has_succeeded_on(id));
        healed.cloned().collect()
    }

    pub fn is_scaling(&self) -> bool {
        self.kind == Kind::Scale
    }

    pub fn aborts_unfinished_scaling(&self) -> bool {
        self.is_scaling() && self.flag("abort_started")
    }

    fn flag(&self, name: &str) -> bool {
        is_set(&self.call.parameters, name)
    }
}

fn is_set(parameters: &Value, name: &str) -> bool {
    // `cfy` sends `-p name=true` as a string.
    parameters[name] == true
        || parameters[name]
            .as_str()
            .is_some_and(|text| text.eq_ignore_ascii_case("true"))
}

/// Rejects a workflow that would create resources in a deployment that is not installed. A deployment without instances
/// counts as installed until it is uninstalled, so that it can be scaled out.
fn require_installed(workflow: &str, topology: &Topology) -> Result<(), PlanError> {
    let mut instances = topology.instance_ids().peekable();
    let has_resources = instances.peek().is_none() || instances.any(|id| topology.is_installed(id));
    if has_resources && !topology.is_uninstalled {
        return Ok(());
    }
    Err(PlanError::Rejected(format!(
        "the deployment is not installed, so {workflow} creates nothing: run install first"
    )))
}

fn install_all(topology: &Topology, selected: &[&str], ids: &mut dyn IdSource) -> Result<Graph, PlanError> {
    reinstall::require_deleted(topology, selected.iter().copied())?;
    build_lifecycle_graph(
        topology,
        selected,
        InstanceAction::Install,
        OnFailure::Retry,
        ids,
        install,
    )
}

fn uninstall_all(
    topology: &Topology,
    selected: &[&str],
    ignore_failure: bool,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let on_failure = if ignore_failure {
        OnFailure::Ignore
    } else {
        OnFailure::Retry
    };
    build_lifecycle_graph(topology, selected, InstanceAction::Remove, on_failure, ids, uninstall)
}

/// Returns the instances that match every filter. An empty filter matches all instances.
fn selected_instances<'t>(parameters: &Value, topology: &'t Topology) -> Vec<&'t str> {
    let list = |key: &str| -> HashSet<String> {
        let one = parameters[key].as_str();
        let items = parameters[key]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        items
            .chain(one)
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect()
    };
    let nodes = list("node_ids");
    let instances = list("node_instance_ids");
    let types = list("type_names");
    topology
        .instance_ids()
        .filter(|id| nodes.is_empty() || nodes.contains(topology.node_of(id)))
        .filter(|id| instances.is_empty() || instances.contains(*id))
        .filter(|id| types.is_empty() || topology.types_of(id).any(|name| types.contains(name)))
        .collect()
}
