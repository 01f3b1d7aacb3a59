//! An independent statement of the rule in docs/applications/workflows.md#what-deletes-my-resources. It uses only what
//! the users have requested.

use std::collections::BTreeSet;

use jiff::Timestamp;

use crate::client::Execution;
use crate::history::History;
use crate::ledger::Deletion;
use crate::scenario::{Blueprint, Deployment, Feature, Reinstall, Scenario, Workflow};
use crate::violation::{Checked, Invariant};

/// The resources that one request allows the manager to delete.
#[derive(Debug, Clone, Default)]
pub struct Consent {
    covers_everything: bool,
    /// The names of nodes and the IDs of instances.
    names: BTreeSet<String>,
}

impl Consent {
    pub fn for_everything() -> Self {
        Self {
            covers_everything: true,
            names: BTreeSet::new(),
        }
    }

    /// Returns the consent of a request. `named_instance` is the instance that a heal names.
    pub fn of(scenario: &Scenario, deployment: Deployment, workflow: &Workflow, named_instance: Option<&str>) -> Self {
        let blueprint = deployment.blueprint();
        let is_disposable = blueprint == Blueprint::App && scenario.has(Feature::Disposable);
        let mut names = BTreeSet::new();
        match workflow {
            Workflow::Install | Workflow::Restart | Workflow::Scale { delta: 0.., .. } => {}
            Workflow::Heal(Reinstall::Skip) => {}
            Workflow::Uninstall | Workflow::Reinstall | Workflow::Rollback => return Self::for_everything(),
            Workflow::Heal(Reinstall::Allow | Reinstall::Force) => return Self::for_everything(),
            Workflow::Heal(_) | Workflow::Update(_) if is_disposable => return Self::for_everything(),
            Workflow::Heal(Reinstall::Unspecified) => {}
            Workflow::Heal(Reinstall::Named(node)) => {
                if let Some(instance) = named_instance {
                    names.insert(instance.to_owned());
                    names.extend(scenario.contents(blueprint, node));
                }
            }
            Workflow::Scale { entity, .. } => {
                names.insert(entity.clone());
                names.extend(scenario.contents(blueprint, entity));
            }
            Workflow::Update(change) => {
                match &change.reinstall {
                    Reinstall::Allow | Reinstall::Force => return Self::for_everything(),
                    Reinstall::Named(node) => {
                        names.insert(node.clone());
                        names.extend(scenario.contents(blueprint, node));
                    }
                    Reinstall::Unspecified | Reinstall::Skip => {}
                }
                names.extend(dropped_nodes(scenario, blueprint, change.version));
            }
        }
        Self {
            covers_everything: false,
            names,
        }
    }

    fn covers(&self, node: &str, instance: &str) -> bool {
        self.covers_everything || self.names.contains(node) || self.names.contains(instance)
    }
}

/// Returns the nodes that an update to this version drops. A child may lag behind its parent after a failure, so any
/// update of the parent may move it to a version that lacks one of its optional nodes.
fn dropped_nodes(scenario: &Scenario, blueprint: Blueprint, version: Option<u8>) -> Vec<String> {
    let mut dropped = Vec::new();
    for node in scenario.nodes() {
        let is_dropped = match node.blueprint {
            Blueprint::Child => !node.absent_in.is_empty(),
            own if own == blueprint => version.is_some_and(|version| !scenario.is_present(node, version)),
            _ => false,
        };
        if is_dropped {
            dropped.push(node.name.clone());
        }
    }
    dropped
}

pub fn check(scenario: &Scenario, history: &History, deletion: &Deletion) -> Checked {
    let resource = &deletion.resource;
    let undoes_own_install = resource.created_by == deletion.execution;
    let has_consent = match Deployment::find(&resource.deployment) {
        Some(deployment) => has_own_consent(scenario, history, deployment, deletion),
        None => has_consent_of_parent(history, deletion),
    };
    if undoes_own_install || has_consent {
        return Ok(());
    }
    let execution = history.executions.get(&deletion.execution);
    let workflow = execution.map_or("workflow", |execution| &execution.workflow_id);
    let detail = format!("{workflow} of {} deletes {}", resource.deployment, deletion.instance);
    Invariant::DeletedWithoutConsent.violated(detail)
}

fn has_own_consent(scenario: &Scenario, history: &History, deployment: Deployment, deletion: &Deletion) -> bool {
    let Some(execution) = history.executions.get(&deletion.execution) else {
        return false;
    };
    let is_on_demand = deployment == Deployment::Shared && scenario.has(Feature::OnDemand);
    if is_on_demand && execution.workflow_id == Workflow::Uninstall.id() {
        return true;
    }
    let consents = history.consents_of(execution);
    consents
        .iter()
        .any(|consent| consent.covers(&deletion.resource.node, &deletion.instance))
}

/// Looks for an execution of a parent that was active at the time, and may delete the component or this resource.
fn has_consent_of_parent(history: &History, deletion: &Deletion) -> bool {
    let resource = &deletion.resource;
    // A child has the ID of its component's instance.
    let component = &resource.deployment;
    let (component_node, _) = component.split_once('_').unwrap();
    let covers = |consent: &&Consent| {
        consent.covers(component_node, component) || consent.covers(&resource.node, &deletion.instance)
    };
    for execution in history.executions.values() {
        let is_of_parent = Deployment::find(execution.deployment()).is_some_and(|of| of != Deployment::Shared);
        if is_of_parent && may_act_at(execution, deletion.at) {
            let undoes_own_install = may_act_at(execution, resource.created_at);
            if undoes_own_install || history.consents_of(execution).iter().any(covers) {
                return true;
            }
        }
    }
    false
}

/// A child's execution can outlast a parent's execution that was cancelled.
fn may_act_at(execution: &Execution, time: Timestamp) -> bool {
    let has_ended_before = execution.status != "cancelled" && execution.ended_at.is_some_and(|end| end < time);
    execution.created_at <= time && !has_ended_before
}
