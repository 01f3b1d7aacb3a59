//! Decides which instances a built-in workflow may delete (docs/applications/workflows.md#what-deletes-my-resources).
//!
//! The planner, the preview and the executor's check of pending removals all ask [`Program::consent`].

use std::cell::OnceCell;
use std::collections::BTreeSet;

use conclave_model::CfyCommand;
use conclave_types::ALLOW_REINSTALL_LABEL;
use serde_json::Value;

use super::update_selection::PhasePlanner;
use super::{Kind, NextAction, Phase, Program, UpdateDiff, heal, is_set, update};
use crate::graph::Graph;
use crate::lifecycle::LIFECYCLE;
use crate::topology::Topology;

/// The value of [`ALLOW_REINSTALL_LABEL`] that names every node.
const ALL_NODES: &str = "all";
/// The parameters that become inputs of operations.
const OPERATION_INPUTS: [&str; 4] = ["operation_kwargs", "operation_parms", "start_parms", "stop_parms"];

/// The instances that one phase of an execution may delete. The default value consents to everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Consent {
    withheld: BTreeSet<String>,
    /// Those instances and their containers.
    blocked: BTreeSet<String>,
}

impl Consent {
    /// Returns the consent of a request that names these instances.
    pub(super) fn for_named(topology: &Topology, named: &[&str]) -> Self {
        let named = BTreeSet::from_iter(topology.contained(named));
        Self::only_for(topology, |id| named.contains(id) || is_disposable(topology, id))
    }

    fn only_for(topology: &Topology, is_covered: impl Fn(&str) -> bool) -> Self {
        let is_withheld = |id: &&str| !is_covered(id) && has_resource(topology, id);
        let mut consent = Self::default();
        for id in topology.instance_ids().filter(is_withheld) {
            consent.withheld.insert(id.to_owned());
            let mut next = Some(id);
            while let Some(id) = next.filter(|id| !consent.blocked.contains(*id)) {
                consent.blocked.insert(id.to_owned());
                next = topology.container_of(id);
            }
        }
        consent
    }

    pub fn covers(&self, instance: &str) -> bool {
        !self.withheld.contains(instance)
    }

    pub fn covers_everything(&self) -> bool {
        self.withheld.is_empty()
    }

    /// Returns whether an instance may be reinstalled, which deletes all that it contains too.
    pub fn covers_with_contents(&self, instance: &str) -> bool {
        !self.blocked.contains(instance)
    }

    /// Adds the instances that a graph creates itself, and may therefore undo.
    #[must_use]
    pub fn with_creations_of(mut self, graph: &Graph) -> Self {
        for id in graph.created_instances() {
            self.withheld.remove(id);
        }
        self
    }

    /// Checks the instances that a graph is about to remove.
    ///
    /// # Errors
    /// Returns the message for the user if one of them lacks consent.
    pub fn check<'i>(&self, removals: impl IntoIterator<Item = &'i str>) -> Result<(), String> {
        let lacking = Vec::from_iter(removals.into_iter().filter(|id| !self.covers(id)));
        if lacking.is_empty() {
            return Ok(());
        }
        Err(format!(
            "the workflow would delete these instances, and its request does not ask for that: {}. To delete them, run \
             the workflow `uninstall` or `reinstall` with their IDs in `node_instance_ids`",
            lacking.join(", ")
        ))
    }
}

/// Returns whether the deployment's label names the instance's node.
pub(super) fn is_disposable(topology: &Topology, id: &str) -> bool {
    topology.disposable.contains(ALL_NODES) || topology.disposable.contains(topology.node_of(id))
}

/// Returns whether an uninstall of the instance would delete anything.
pub(super) fn has_resource(topology: &Topology, id: &str) -> bool {
    let has_operation = |name: &str| topology.operation(id, &format!("{LIFECYCLE}.{name}")).is_some();
    topology.is_installed(id) && (has_operation("delete") || has_operation("postdelete") || topology.is_composition(id))
}

pub(super) fn of_heal(parameters: &Value, topology: &Topology) -> Consent {
    let named = heal::named_instance(parameters);
    let is_forced_for_all = is_set(parameters, "force_reinstall") && named.is_none();
    if is_set(parameters, "allow_reinstall") || is_forced_for_all {
        return Consent::default();
    }
    Consent::for_named(topology, named.as_slice())
}

pub(super) fn of_update(planner: &PhasePlanner<'_>, topology: &Topology) -> Consent {
    if is_set(planner.parameters, "allow_reinstall") || is_set(planner.parameters, "force_reinstall") {
        return Consent::default();
    }
    let mut named = Vec::from_iter(planner.selected_for_reinstall());
    if is_set(planner.parameters, "reinstall_on_failure") {
        named.extend(planner.failed(topology));
    }
    named.extend(planner.difference.removed.iter().map(String::as_str));
    Consent::for_named(topology, &named)
}

/// Returns a function that gives the `allow_reinstall` for the heal of each component's child.
pub(super) fn of_child_heals<'p>(parameters: &'p Value, topology: &'p Topology) -> impl Fn(&str) -> Option<bool> + 'p {
    let consent = OnceCell::new();
    move |component| {
        if parameters["allow_reinstall"] == false {
            return Some(false);
        }
        // An instance that is not installed needs no consent itself, but it may name a deployment to adopt.
        let consent = consent.get_or_init(|| of_heal(parameters, topology));
        (topology.is_installed(component) && consent.covers(component)).then_some(true)
    }
}

/// Returns the `allow_reinstall` for the update of a component's child. The other options of an update select the
/// parent's own instances, so they give no consent in the child.
pub(super) fn of_child_update(parameters: &Value, topology: &Topology, component: &str) -> Option<bool> {
    (is_set(parameters, "allow_reinstall") || is_disposable(topology, component)).then_some(true)
}

/// The refusal of an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingConsent {
    /// The caller, which knows the request, appends the command that consents.
    pub message: String,
    /// The message for the user who updates a parent, whose options do not select this deployment's instances.
    pub message_for_parent: String,
    /// The instances and nodes that the request must also name.
    pub reinstall_list: Vec<String>,
}

/// Describes the instances that the update of a component's child would delete, and the label that allows that.
pub(super) fn refusal_for_parent(topology: &Topology, deleted: &BTreeSet<&str>) -> String {
    let nodes = BTreeSet::from_iter(deleted.iter().map(|id| topology.node_of(id)));
    let labels = Vec::from_iter(nodes.iter().map(|node| format!("{ALLOW_REINSTALL_LABEL}:{node}")));
    let child = &topology.deployment;
    let command = CfyCommand::new(
        &topology.tenant,
        &["deployments", "labels", "add", &labels.join(","), child],
    );
    format!(
        "only a reinstall can apply the changes in the child deployment {child}. It would delete: {}. Give the changed \
         nodes an `update` operation that applies the changes in place. To reinstall them instead, run \
         `{command}`, and repeat the update. That label also allows later reinstalls until you delete it. With \
         `--skip-reinstall`, the changes are only stored",
        Vec::from_iter(deleted.iter().copied()).join(", ")
    )
}

impl Program {
    /// Returns whether the request gives, or can later get, the consent to delete an instance that it has not created.
    /// The answer depends on no state, because an execution may begin long after its request.
    pub fn may_delete(&self) -> bool {
        let parameters = &self.call.parameters;
        // An operation's inputs can replace its script.
        let is_given = |name: &&str| !parameters[*name].is_null() && parameters[*name] != serde_json::json!({});
        let has_inputs = OPERATION_INPUTS.iter().any(is_given);
        match self.kind {
            Kind::Uninstall | Kind::Reinstall | Kind::Rollback | Kind::Update => true,
            Kind::Heal => parameters["allow_reinstall"] != false,
            Kind::Scale => self.aborts_unfinished_scaling() || !super::scale::delta(parameters).is_ok_and(|by| by >= 0),
            Kind::ExecuteOperation => {
                let operation = parameters["operation"].as_str().unwrap_or_default();
                has_inputs || matches!(operation.rsplit('.').next(), Some("delete" | "postdelete"))
            }
            Kind::Start | Kind::Stop | Kind::Restart | Kind::Pull => has_inputs,
            Kind::Install | Kind::CheckStatus | Kind::CheckDrift | Kind::ValidateAgents | Kind::InstallNewAgents => {
                false
            }
        }
    }

    /// Returns whether the request itself asks for every removal of the next phase. [`Self::consent`] then needs no
    /// topology.
    pub fn asks_for_removal(&self, completed: &[Phase]) -> bool {
        match self.kind {
            Kind::Uninstall | Kind::Reinstall | Kind::Rollback | Kind::Scale | Kind::ExecuteOperation => true,
            Kind::Update => self.is_rolling_back(completed),
            Kind::Install
            | Kind::Heal
            | Kind::Start
            | Kind::Stop
            | Kind::Restart
            | Kind::Pull
            | Kind::CheckStatus
            | Kind::CheckDrift
            | Kind::ValidateAgents
            | Kind::InstallNewAgents => false,
        }
    }

    /// Lets the relationships in the next phase's graph delete in their shared deployments, if the request asks for the
    /// removal of the relationship's source. A reinstall that `heal` or an update chooses covers only the instance's
    /// contents, so it needs the label for the shared resource's node.
    pub(super) fn with_consent_in_shared_deployments(
        &self,
        graph: Graph,
        completed: &[Phase],
        topology: &Topology,
    ) -> Graph {
        let phase = match self.next(completed) {
            NextAction::Graph(name) => name,
            _ => String::new(),
        };
        let difference = completed.first().and_then(|start| start.difference.as_ref());
        let is_dropped = |id: &str| difference.is_some_and(|difference| difference.removed.contains(id));
        graph.deleting_shared_instances(|ends| match self.kind {
            Kind::Uninstall | Kind::Reinstall | Kind::Rollback => true,
            Kind::Scale => phase.ends_with("_uninstall") || phase == super::scale::ABORT_STARTED,
            Kind::Update if phase == update::UNINSTALL && is_dropped(&ends.source) => true,
            _ => is_disposable(topology, &ends.target),
        })
    }

    /// Returns whether the workflow chooses its own reinstalls, and so needs [`Topology::disposable`] for its graphs.
    pub fn plans_with_consent(&self) -> bool {
        matches!(self.kind, Kind::Heal | Kind::Update)
    }

    /// Returns the instances that the next phase may delete.
    pub fn consent(&self, completed: &[Phase], topology: &Topology) -> Consent {
        let parameters = &self.call.parameters;
        match self.kind {
            _ if self.asks_for_removal(completed) => Consent::default(),
            Kind::Heal => of_heal(parameters, topology),
            Kind::Update => {
                let empty = UpdateDiff::default();
                let difference = completed.first().and_then(|start| start.difference.as_ref());
                let planner = PhasePlanner::new(parameters, completed, difference.unwrap_or(&empty));
                of_update(&planner, topology)
            }
            // With the label, a lifecycle retry could delete an earlier execution's resource, which no preview lists.
            Kind::Install => Consent::only_for(topology, |_| false),
            _ => Consent::for_named(topology, &[]),
        }
    }
}
