//! The built-in workflows (docs/workflows.md) as programs: after each phase a program names the next one.
//!
//! What comes next depends on nothing but how the phases before have ended. So a manager that takes an execution over runs the program again,
//! finds the phases that are stored, and goes on in the one that has not ended.

mod agents;
mod check;
mod execute;
mod heal;
mod scale;
mod update;

use std::collections::{BTreeSet, HashSet};

use serde_json::Value;

pub use scale::Scaling;
pub use update::{Difference, Link};

use crate::engine::Verdict;
use crate::graph::{Graph, IdSource, OnFailure};
use crate::lifecycle::{Change, HALF_WAY, each, install, rollback, uninstall};
use crate::topology::Topology;

/// Where the built-in workflows are to be found in a deployment's plan.
const PLUGIN: &str = "default_workflows";
const MODULE: &str = "cloudify.plugins.workflows.";
const UPDATE: &str = "update";

/// A workflow of a deployment, with the parameters of an execution.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkflowCall {
    /// Its name in the deployment.
    pub name: String,
    /// The plugin that it is of.
    pub plugin: String,
    /// The plugin's function, such as `cloudify.plugins.workflows.install`.
    pub function: String,
    /// Merged with the defaults.
    pub parameters: Value,
}

/// Why a workflow cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// A parameter is missing or makes no sense.
    #[error("{0}")]
    Parameter(String),
    /// Instances wait for each other.
    #[error("node instances have a dependency cycle: {0}")]
    Circle(String),
    /// The workflow finds that it may not go on.
    #[error("{0}")]
    Refused(String),
}

/// A phase that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Phase {
    /// The name of its graph.
    pub name: String,
    /// How it ended.
    pub verdict: Verdict,
    /// Instances of which a failure was passed over.
    pub passed_over: BTreeSet<String>,
    /// Instances that it changed, or was to change.
    pub instances: BTreeSet<String>,
    /// What an update changes, when it is its beginning.
    pub difference: Option<Difference>,
}

/// A change of the deployment, on behalf of a workflow. Each can be repeated, and changes nothing then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The new instances are there, and nothing runs for them yet; those that go are named.
    StartModification,
    /// What goes is gone.
    FinishModification,
    /// Everything is as it was before.
    RollBackModification,
    /// The deployment has its new blueprint and inputs; what goes is still there.
    StartUpdate,
    /// What goes is gone.
    FinishUpdate,
    /// The deployment has its former blueprint and inputs.
    RollBackUpdate,
    /// The deployments that it is the parent of are uninstalled.
    UninstallChildren,
}

/// What a program wants next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// The graph of this name, which is unique in the execution.
    Graph(String),
    /// A change of the deployment.
    Effect(Effect),
    /// Nothing more.
    End(Verdict),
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

/// A built-in workflow on its way.
#[derive(Debug, Clone, PartialEq)]
pub struct Program {
    kind: Kind,
    call: WorkflowCall,
}

impl Program {
    /// The built-in workflow that a call means: the one of the plugin and the function of that name, never one of another plugin.
    pub fn find(call: WorkflowCall) -> Option<Self> {
        let function = call.function.strip_prefix(MODULE).filter(|_| call.plugin == PLUGIN)?;
        let kind = match function {
            "install" => Kind::Install,
            "uninstall" => Kind::Uninstall,
            "reinstall" => Kind::Reinstall,
            "start" => Kind::Start,
            "stop" => Kind::Stop,
            "restart" => Kind::Restart,
            "pull" => Kind::Pull,
            "execute_operation" => Kind::ExecuteOperation,
            "check_status" => Kind::CheckStatus,
            "check_drift" => Kind::CheckDrift,
            "auto_heal_reinstall_node_subgraph" => Kind::Heal,
            "rollback" => Kind::Rollback,
            "scale_entity" | "scale" => Kind::Scale,
            "validate_agents" => Kind::ValidateAgents,
            "install_new_agents" => Kind::InstallNewAgents,
            _ => return None,
        };
        Some(Self { kind, call })
    }

    /// The workflow that updates a deployment. No blueprint declares it: who updates a deployment starts it.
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

    /// Whether a call names a built-in workflow, be it one that this version does not have.
    pub fn is_builtin(call: &WorkflowCall) -> bool {
        call.plugin == PLUGIN
    }

    /// The names of its phases, in order.
    fn phases(&self) -> Vec<&str> {
        match self.kind {
            Kind::Reinstall => vec!["reinstall-uninstall", "reinstall-install"],
            Kind::Restart => vec!["stop", "start"],
            Kind::Heal => heal::phases(&self.call.parameters),
            Kind::Rollback if self.flag("full_rollback") => vec!["rollback", "uninstall"],
            // A graph is stored under the workflow's own name since the first release.
            _ => vec![&self.call.name],
        }
    }

    /// Whether a user who wants the end gets it after a way back, which begins with the next phase.
    pub fn turns_back(&self, past: &[Phase]) -> bool {
        self.kind == Kind::Update && update::turns_back(&self.call.parameters, past)
    }

    /// Whether it is on its way back, which only force ends.
    pub fn is_going_back(&self, past: &[Phase]) -> bool {
        self.kind == Kind::Update && update::is_going_back(&self.call.parameters, past)
    }

    /// What comes after the phases that have ended.
    pub fn next(&self, past: &[Phase]) -> Next {
        match self.kind {
            Kind::Scale => return scale::next(&self.call.parameters, past),
            Kind::Update => return update::next(&self.call.parameters, past),
            _ => {}
        }
        if let Some(Phase {
            verdict: Verdict::Failed(why),
            ..
        }) = past.last()
        {
            return Next::End(Verdict::Failed(why.clone()));
        }
        let is_recursive = self.kind == Kind::Uninstall && self.flag("recursive");
        if is_recursive && past.is_empty() {
            return Next::Effect(Effect::UninstallChildren);
        }
        match self.phases().get(past.len() - usize::from(is_recursive)) {
            Some(name) => Next::Graph((*name).to_owned()),
            None => Next::End(Verdict::Succeeded),
        }
    }

    /// Plans the next phase, over the deployment as it is now.
    ///
    /// # Errors
    /// See [`PlanError`].
    pub fn graph(&self, past: &[Phase], topology: &Topology, ids: &mut dyn IdSource) -> Result<Graph, PlanError> {
        let parameters = &self.call.parameters;
        let chosen = || chosen_instances(parameters, topology);
        let is_first = past.is_empty();
        match self.kind {
            Kind::Install => install_all(topology, &chosen(), ids),
            Kind::Uninstall => uninstall_all(topology, &chosen(), self.flag("ignore_failure"), ids),
            Kind::Reinstall if is_first => uninstall_all(topology, &chosen(), self.flag("ignore_failure"), ids),
            Kind::Reinstall => install_all(topology, &chosen(), ids),
            Kind::Rollback if is_first => {
                let mut half_way = chosen();
                half_way.retain(|id| HALF_WAY.contains(&topology.state_of(id)));
                each(topology, &half_way, Change::Go, OnFailure::Ignore, ids, rollback)
            }
            Kind::Rollback => uninstall_all(topology, &chosen(), true, ids),
            Kind::Scale => {
                let modified = past.first().map(|start| &start.instances);
                let of_modification = |id: &&str| modified.is_some_and(|modified| modified.contains(*id));
                let modified: Vec<&str> = topology.instance_ids().filter(of_modification).collect();
                match self.next(past) {
                    Next::Graph(name) if name.ends_with("_install") => install_all(topology, &modified, ids),
                    Next::Graph(name) if name.ends_with("_rollback") => uninstall_all(topology, &modified, true, ids),
                    _ => uninstall_all(topology, &modified, self.flag("ignore_failure"), ids),
                }
            }
            Kind::Heal => heal::graph(parameters, past, topology, ids),
            Kind::Update => match self.next(past) {
                Next::Graph(name) => update::graph(&name, parameters, past, topology, ids),
                _ => Ok(Graph::default()),
            },
            Kind::ValidateAgents => agents::graph(false, parameters, topology, ids),
            Kind::InstallNewAgents => agents::graph(true, parameters, topology, ids),
            Kind::CheckStatus => check::status(parameters, &chosen(), topology, ids),
            Kind::CheckDrift => check::drift(parameters, &chosen(), topology, ids),
            Kind::ExecuteOperation => execute::named(parameters, &chosen(), topology, ids),
            Kind::Start => execute::lifecycle("start", "operation_parms", parameters, &chosen(), topology, ids),
            Kind::Stop => execute::lifecycle("stop", "operation_parms", parameters, &chosen(), topology, ids),
            Kind::Pull => execute::lifecycle("pull", "operation_parms", parameters, &chosen(), topology, ids),
            Kind::Restart if is_first => execute::lifecycle("stop", "stop_parms", parameters, &chosen(), topology, ids),
            Kind::Restart => execute::lifecycle("start", "start_parms", parameters, &chosen(), topology, ids),
        }
    }

    /// What a workflow that scales wants; `groups` are the deployment's scaling groups.
    ///
    /// # Errors
    /// When a parameter names nothing that can be scaled, or the blueprint does not allow that number.
    pub fn scaling(&self, topology: &Topology, groups: &Value) -> Result<Scaling, PlanError> {
        scale::wanted(&self.call.parameters, topology, groups)
    }

    fn flag(&self, name: &str) -> bool {
        is_set(&self.call.parameters, name)
    }
}

fn is_set(parameters: &Value, name: &str) -> bool {
    parameters[name] == Value::Bool(true)
}

fn install_all(topology: &Topology, chosen: &[&str], ids: &mut dyn IdSource) -> Result<Graph, PlanError> {
    each(topology, chosen, Change::Come, OnFailure::Retry, ids, install)
}

fn uninstall_all(
    topology: &Topology,
    chosen: &[&str],
    ignore_failure: bool,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let on_failure = if ignore_failure {
        OnFailure::Ignore
    } else {
        OnFailure::Retry
    };
    each(topology, chosen, Change::Go, on_failure, ids, uninstall)
}

/// Instances that match every filter; an empty filter matches all.
fn chosen_instances<'t>(parameters: &Value, topology: &'t Topology) -> Vec<&'t str> {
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
    let (nodes, instances, types) = (list("node_ids"), list("node_instance_ids"), list("type_names"));
    topology
        .instance_ids()
        .filter(|id| nodes.is_empty() || nodes.contains(topology.node_of(id)))
        .filter(|id| instances.is_empty() || instances.contains(*id))
        .filter(|id| types.is_empty() || topology.types_of(id).any(|name| types.contains(name)))
        .collect()
}
