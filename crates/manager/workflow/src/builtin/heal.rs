//! The heal workflow. An unhealthy instance runs its heal operations. If it has none or they fail, it is reinstalled
//! with consent. The workflow repairs what it can, and then fails if an instance is left.

use std::collections::BTreeSet;

use conclave_model::CfyCommand;
use serde_json::Value;

use super::consent::{self, has_resource};
use super::{
    PendingChanges, Phase, PlanError, REINSTALL_REMAINING, VERIFY, check, is_set, reinstall, require_installed,
    uninstall_all,
};
use crate::graph::{Graph, IdSource, OnFailure};
use crate::lifecycle::{InstanceAction, build_lifecycle_graph, heal};
use crate::topology::Topology;

pub(super) const HEAL: &str = "cloudify.interfaces.lifecycle.heal";
const CHECK: &str = "check_status";
const HEALING: &str = "heal";
const REINSTALL_UNINSTALL: &str = "reinstall-uninstall";
const REINSTALL_INSTALL: &str = "reinstall-install";
/// Repeats the failed heal operations of components and shared resources, once the other instances are healthy.
const HEAL_COMPOSITION: &str = "heal-components";

/// Returns whether the request turns a flag off. Older type definitions do not declare the flags.
fn is_turned_off(parameters: &Value, name: &str) -> bool {
    parameters[name] == false
}

pub(super) fn named_instance(parameters: &Value) -> Option<&str> {
    parameters["node_instance_id"].as_str().filter(|id| !id.is_empty())
}

pub(super) fn phases(parameters: &Value) -> Vec<&'static str> {
    if is_set(parameters, "force_reinstall") {
        return vec![REINSTALL_UNINSTALL, REINSTALL_INSTALL, REINSTALL_REMAINING, VERIFY];
    }
    let check = (!is_turned_off(parameters, "check_status")).then_some(CHECK);
    let repairs = [
        HEALING,
        REINSTALL_UNINSTALL,
        REINSTALL_INSTALL,
        HEAL_COMPOSITION,
        REINSTALL_REMAINING,
        VERIFY,
    ];
    check.into_iter().chain(repairs).collect()
}

pub(super) fn runs_heal_operations(phase: &Phase) -> bool {
    [HEALING, HEAL_COMPOSITION].contains(&phase.name.as_str())
}

/// What the last status check or heal operation says about an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Healthy,
    Unhealthy,
    /// The check timed out or could not run.
    Unknown,
    Unchecked,
}

pub(super) fn health(topology: &Topology, id: &str) -> Health {
    let status = &topology.check_results(id)["status"];
    if status["ok"] == true {
        Health::Healthy
    } else if status["task"].is_null() {
        Health::Unchecked
    } else if status["unknown"] == true {
        Health::Unknown
    } else {
        Health::Unhealthy
    }
}

pub(super) fn graph(
    parameters: &Value,
    completed: &[Phase],
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let planner = HealPlanner::new(parameters, completed, topology)?;
    if completed.is_empty() {
        require_installed("heal", topology)?;
    }
    match phases(parameters).get(completed.len()).copied().unwrap_or_default() {
        CHECK => {
            let check_parameters = serde_json::json!({"ignore_failure": true});
            check::status(&check_parameters, &planner.affected, topology, ids)
        }
        HEALING => {
            let to_heal = planner.to_heal();
            build_lifecycle_graph(topology, &to_heal, InstanceAction::Keep, OnFailure::Ignore, ids, heal)
        }
        REINSTALL_UNINSTALL => {
            let to_uninstall = Vec::from_iter(planner.to_reinstall());
            super::dependencies::require_created(topology, &to_uninstall)?;
            let ignore_failure = !is_turned_off(parameters, "ignore_failure");
            let graph = uninstall_all(topology, &to_uninstall, ignore_failure, ids)?;
            let graph = graph.with_installed_values(topology, |_| true);
            let graph = graph.stopping_at_failed_deletes(topology, |_| true);
            Ok(graph.keeping_shared_deployments(|_| true))
        }
        REINSTALL_INSTALL => reinstall::install_deleted(topology, &planner.uninstalled(), ids),
        HEAL_COMPOSITION => {
            let uninstalled = BTreeSet::from_iter(planner.uninstalled());
            let mut failed = planner.affected.clone();
            failed.retain(|id| planner.has_failed_to_heal(id) && topology.is_composition(id));
            failed.retain(|id| !uninstalled.contains(id));
            build_lifecycle_graph(topology, &failed, InstanceAction::Keep, OnFailure::Retry, ids, heal)
        }
        REINSTALL_REMAINING => {
            let remaining = reinstall::install_remaining(topology, &planner.uninstalled(), ids);
            // The verification reports a failed `delete` together with all other problems.
            remaining.or_else(|error| planner.verify().and(Err(error)))
        }
        _ => planner.verify().map(|()| Graph::default()),
    }
}

/// Selects the instances of each phase.
struct HealPlanner<'p> {
    parameters: &'p Value,
    completed: &'p [Phase],
    topology: &'p Topology,
    named: Option<&'p str>,
    /// The instances that the workflow examines.
    affected: Vec<&'p str>,
}

impl<'p> HealPlanner<'p> {
    /// A named instance is examined with its host and everything on that host, which may be the cause.
    fn new(parameters: &'p Value, completed: &'p [Phase], topology: &'p Topology) -> Result<Self, PlanError> {
        let named = named_instance(parameters);
        let affected = match named {
            None => topology.instance_ids().collect(),
            Some(named) if !topology.has(named) => {
                return Err(PlanError::Parameter(format!(
                    "No node instance with id `{named}` was found"
                )));
            }
            Some(named) if is_set(parameters, "force_reinstall") => topology.contained(&[named]),
            Some(named) => topology.contained(&[topology.host_of(named).unwrap_or(named)]),
        };
        Ok(Self {
            parameters,
            completed,
            topology,
            named,
            affected,
        })
    }

    fn phase(&self, name: &str) -> Option<&'p Phase> {
        self.completed.iter().find(|phase| phase.name == name)
    }

    fn select(&self, is_selected: impl Fn(&str) -> bool) -> Vec<&'p str> {
        self.affected.iter().copied().filter(|id| is_selected(id)).collect()
    }

    fn can_heal(&self, id: &str) -> bool {
        self.topology.operation(id, HEAL).is_some()
    }

    fn has_failed_to_heal(&self, id: &str) -> bool {
        self.phase(HEALING)
            .is_some_and(|phase| phase.ignored_failures.contains(id))
    }

    fn health(&self, id: &str) -> Health {
        let has_unknown_outcome = |phase: &Phase| phase.unknown_outcomes.contains(id);
        match health(self.topology, id) {
            _ if self.phase(HEALING).is_some_and(has_unknown_outcome) => Health::Unknown,
            _ if self.has_failed_to_heal(id) => Health::Unhealthy,
            Health::Unchecked if self.named == Some(id) => Health::Unhealthy,
            found => found,
        }
    }

    fn to_heal(&self) -> Vec<&'p str> {
        let to_reinstall = self.to_reinstall();
        // A heal operation deletes nothing, so it runs on request even if the check could not.
        let is_due = |id: &str| match self.health(id) {
            Health::Unhealthy => true,
            Health::Unknown => self.named == Some(id),
            Health::Healthy | Health::Unchecked => PendingChanges::of(self.topology, id).pending_rollback,
        };
        self.select(|id| is_due(id) && self.can_heal(id) && !to_reinstall.contains(id))
    }

    /// Returns the instances that only a reinstall can repair. A component is healed in its own deployment.
    fn needing_reinstall(&self) -> Vec<&'p str> {
        if is_set(self.parameters, "force_reinstall") {
            return self.affected.clone();
        }
        let is_beyond_healing =
            |id: &str| !self.can_heal(id) || self.has_failed_to_heal(id) && !self.topology.is_composition(id);
        self.select(|id| self.health(id) == Health::Unhealthy && is_beyond_healing(id))
    }

    /// Returns those that have consent, with their contents.
    fn to_reinstall(&self) -> BTreeSet<&'p str> {
        let mut roots = self.needing_reinstall();
        if roots.is_empty() || is_turned_off(self.parameters, "allow_reinstall") {
            return BTreeSet::new();
        }
        let consent = consent::of_heal(self.parameters, self.topology);
        roots.retain(|id| consent.covers_with_contents(id));
        self.topology.contained(&roots).into_iter().collect()
    }

    fn uninstalled(&self) -> Vec<&'p str> {
        let phase = self.phase(REINSTALL_UNINSTALL);
        self.select(|id| phase.is_some_and(|phase| phase.instances.contains(id)))
    }

    /// Fails with everything that the workflow has not repaired.
    fn verify(&self) -> Result<(), PlanError> {
        let uninstalled = BTreeSet::from_iter(self.uninstalled());
        let mut problems = Vec::new();
        if let Err(error) = reinstall::require_deleted(self.topology, uninstalled.iter().copied()) {
            problems.push(error.to_string());
        }
        let mut unrepaired = self.needing_reinstall();
        unrepaired.retain(|id| !uninstalled.contains(id));
        if !unrepaired.is_empty() {
            problems.push(self.describe_unrepaired(&unrepaired));
        }
        // The last phase has repeated the heal operations of components, and it has succeeded.
        let was_repeated = |id: &str| self.topology.is_composition(id) && self.has_failed_to_heal(id);
        let unknown =
            self.select(|id| self.health(id) == Health::Unknown && !uninstalled.contains(id) && !was_repeated(id));
        if let Some(first) = unknown.first() {
            problems.push(format!(
                "the status check or heal operation of these instances timed out or could not run, so their state is \
                 unknown: {}. Fix the cause that the log shows. To reinstall one anyway, {}",
                unknown.join(", "),
                self.advice(Some(first), "force_reinstall")
            ));
        }
        match problems.is_empty() {
            true => Ok(()),
            false => Err(PlanError::Rejected(problems.join("\n"))),
        }
    }

    fn describe_unrepaired(&self, unrepaired: &[&str]) -> String {
        let mut deleted = self.topology.contained(unrepaired);
        deleted.retain(|id| has_resource(self.topology, id));
        let effect = match deleted.is_empty() {
            true => "A reinstall would delete nothing".to_owned(),
            false => format!("A reinstall would delete: {}", deleted.join(", ")),
        };
        format!(
            "these instances are unhealthy, and were not reinstalled without consent: {}. {effect}. Give their nodes a \
             `heal` operation that repairs them in place. To reinstall them instead, {}",
            unrepaired.join(", "),
            self.advice(self.named, "allow_reinstall")
        )
    }

    /// Advises the heal that sets the parameter `consent`. The parent of a component is one of its dependents, so the
    /// command for a child needs `--force`.
    fn advice(&self, instance: Option<&str>, consent: &str) -> String {
        let topology = self.topology;
        let command = CfyCommand::start_execution(&topology.tenant, &topology.deployment, "heal")
            .options("-p", instance.map(|id| format!("node_instance_id={id}")))
            .options("-p", [format!("{consent}=true")])
            .flag("--force", topology.has_dependents);
        match topology.has_dependents {
            true => format!(
                "although other deployments depend on {}, run `{command}`",
                topology.deployment
            ),
            false => format!("run `{command}`"),
        }
    }
}
