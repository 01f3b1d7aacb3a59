//! Selects the instances and relationships that each phase of a deployment update acts on.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::consent::{self, is_disposable};
use super::heal::{HEAL as HEAL_OPERATION, Health, health};
use super::update::{
    DRIFT, ESTABLISH, HEAL, INSTALL, Link, REINSTALL_INSTALL, REINSTALL_UNINSTALL, ROLLBACK_DEPENDENTS,
    ROLLBACK_ESTABLISH, ROLLBACK_INSTALL, ROLLBACK_UNINSTALL, ROLLBACK_UNLINK, ROLLBACK_UPDATE, STATUS, UNINSTALL,
    UNLINK, UPDATE, UPDATE_DEPENDENTS, UPDATE_OPERATIONS, UpdateDiff,
};
use super::update_batches::{BATCH_PHASES, BatchProgress, base_name};
use super::{PendingChanges, Phase, check, is_set};
use crate::engine::is_falsy;
use crate::topology::Topology;

pub(super) const CONTAINER_IS_REINSTALLED: &str = "Its container is reinstalled.";

/// Returns whether an update runs the instance's drift check. A built-in update does its own comparison.
pub(super) fn has_drift_check(topology: &Topology, id: &str) -> bool {
    topology
        .operation(id, check::DRIFT)
        .is_some_and(|call| !call.is_built_in())
}

pub(super) fn has_update_operation(topology: &Topology, id: &str) -> bool {
    UPDATE_OPERATIONS
        .iter()
        .any(|name| topology.operation(id, name).is_some())
}

/// Returns whether the request rules out the reinstall of an instance that cannot be updated or healed.
pub(super) fn forbids_reinstall_on_failure(parameters: &Value) -> bool {
    parameters["reinstall_on_failure"] == false || is_set(parameters, "skip_reinstall")
}

/// The way in which an instance differs from the blueprint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Drift {
    None,
    Own,
    /// Only the instance's relationships differ.
    OfRelationships,
}

/// The instances that an update keeps and changes.
struct Changed<'t> {
    updatable: BTreeSet<&'t str>,
    to_reinstall: BTreeSet<&'t str>,
}

/// The inputs for planning a phase.
pub(super) struct PhasePlanner<'p> {
    pub(super) parameters: &'p Value,
    pub(super) completed: &'p [Phase],
    pub(super) difference: &'p UpdateDiff,
    pub(super) batch: BatchProgress<'p>,
}

impl<'p> PhasePlanner<'p> {
    pub(super) fn new(parameters: &'p Value, completed: &'p [Phase], difference: &'p UpdateDiff) -> Self {
        Self {
            parameters,
            completed,
            difference,
            batch: BatchProgress::of(completed),
        }
    }

    /// Returns a planner that selects the instances of all later batches.
    pub(super) fn after_current_batch(&self) -> Self {
        Self {
            batch: BatchProgress::after(self.completed),
            ..*self
        }
    }

    fn is_on(&self, name: &str) -> bool {
        is_set(self.parameters, name)
    }

    /// Returns a completed phase. Of a phase that each batch repeats, it returns that of the current batch.
    pub(super) fn phase(&self, name: &str) -> Option<&'p Phase> {
        match BATCH_PHASES.contains(&name) {
            true => self.batch.phase(name),
            false => self.completed.iter().find(|phase| phase.name == name),
        }
    }

    /// Returns the completed phases with this name, from all batches.
    pub(super) fn all_phases(&self, name: &str) -> impl Iterator<Item = &'p Phase> {
        let completed = self.completed.iter();
        completed.filter(move |phase| base_name(&phase.name) == name)
    }

    /// Returns the instances on which the phases with this name have begun.
    pub(super) fn touched(&self, name: &str) -> BTreeSet<&'p str> {
        let phases = self.all_phases(name);
        let begun = phases.flat_map(|phase| phase.instances.difference(&phase.unstarted));
        begun.map(String::as_str).collect()
    }

    /// Returns whether the update operations of an instance have applied the new values.
    pub(super) fn was_updated(&self, topology: &Topology, id: &str) -> bool {
        has_update_operation(topology, id) && self.all_phases(UPDATE).any(|phase| phase.has_succeeded_on(id))
    }

    /// Returns the uninstalled instances of the batches that have reached their install.
    fn installed_again(&self) -> BTreeSet<&'p str> {
        let batches = self.all_phases(REINSTALL_INSTALL).count();
        let uninstalls = self.all_phases(REINSTALL_UNINSTALL).take(batches);
        let instances = uninstalls.flat_map(|phase| &phase.instances);
        instances.map(String::as_str).collect()
    }

    /// Returns the instances that a phase acts on.
    pub(super) fn instances<'t>(&self, name: &str, topology: &'t Topology) -> BTreeSet<&'t str> {
        let is_in = |phase: &str, id: &str| self.phase(phase).is_some_and(|phase| phase.instances.contains(id));
        let matching = |predicate: &dyn Fn(&str) -> bool| -> BTreeSet<&'t str> {
            topology.instance_ids().filter(|id| predicate(id)).collect()
        };
        let is_started = |id: &str| topology.state_of(id) == "started";
        let difference = self.difference;
        match name {
            UNINSTALL => matching(&|id| difference.removed.contains(id)),
            DRIFT => self.kept(topology),
            STATUS => self.checked(topology),
            HEAL => self.unhealthy(topology, true),
            UPDATE => {
                let Changed {
                    mut updatable,
                    mut to_reinstall,
                } = self.classify(topology);
                let unhealed = self.unhealed(topology);
                to_reinstall.extend(&unhealed);
                let waiting = self.waiting_for_install(topology, to_reinstall);
                updatable.retain(|id| self.batch.is_due(id) && !unhealed.contains(id) && !waiting.contains(id));
                updatable
            }
            REINSTALL_UNINSTALL => self.reinstall_reasons(topology).into_keys().collect(),
            REINSTALL_INSTALL => {
                let was_left_out = |id: &str| self.phase(INSTALL).is_some() && !is_in(INSTALL, id);
                let is_overdue = |id: &str| difference.added.contains(id) && was_left_out(id) && !is_started(id);
                let mut overdue = matching(&is_overdue);
                if !overdue.is_empty() {
                    overdue = &overdue - &self.waiting_for_reinstall(topology);
                }
                matching(&|id| is_in(REINSTALL_UNINSTALL, id) || overdue.contains(id))
            }
            INSTALL => {
                let waiting = self.waiting_for_reinstall(topology);
                matching(&|id| difference.added.contains(id) && !waiting.contains(id))
            }
            UPDATE_DEPENDENTS => {
                let updated = self.touched(UPDATE);
                let uninstalled = self.touched(REINSTALL_UNINSTALL);
                let reinstalled = matching(&|id| uninstalled.contains(id));
                let waiting = self.waiting_for_install(topology, reinstalled.clone());
                let mut due = self.kept(topology);
                due.retain(|id| waiting.contains(id) || !updated.contains(id));
                due.extend(matching(&|id| difference.unfinished_components.contains(id)));
                due.retain(|id| topology.is_composition(id) && !reinstalled.contains(id));
                due
            }
            // The rollback uninstalls the instances that the update installed or left incomplete.
            ROLLBACK_UNINSTALL => {
                let installed_again = self.installed_again();
                matching(&|id| {
                    let is_new = difference.added.contains(id) || installed_again.contains(id);
                    let is_incomplete = difference.started.contains(id) && !is_started(id);
                    topology.is_installed(id) && (is_new || is_incomplete)
                })
            }
            ROLLBACK_UPDATE => {
                let waiting = dependent_compositions(topology, self.instances(ROLLBACK_INSTALL, topology));
                let updated = &self.touched(UPDATE) | &self.touched(UPDATE_DEPENDENTS);
                let is_unfinished = |id: &str| difference.unfinished_components.contains(id);
                matching(&|id| updated.contains(id) && (is_unfinished(id) || is_started(id) && !waiting.contains(id)))
            }
            ROLLBACK_INSTALL => matching(&|id| difference.started.contains(id) && !is_started(id)),
            ROLLBACK_DEPENDENTS => {
                let reinstalled = matching(&|id| is_in(ROLLBACK_INSTALL, id));
                let mut waiting = dependent_compositions(topology, reinstalled.clone());
                waiting.retain(|id| !reinstalled.contains(id) && is_started(id));
                // Their inputs would come from an instance that could not be restored.
                waiting.retain(|_| reinstalled.iter().all(|id| is_started(id)));
                waiting
            }
            _ => BTreeSet::new(),
        }
    }

    /// Returns the added instances whose container is still to be reinstalled, and their dependents. Even with
    /// `install_first`, they are installed after that container.
    fn waiting_for_reinstall<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let has_begun = self.all_phases(REINSTALL_UNINSTALL).next().is_some();
        if has_begun && !self.batch.is_one_of_several() {
            return BTreeSet::new();
        }
        let reinstalled = Vec::from_iter(self.after_current_batch().reinstall_reasons(topology).into_keys());
        let mut waiting = BTreeSet::from_iter(topology.contained(&reinstalled));
        waiting.retain(|id| self.difference.added.contains(*id));
        waiting.extend(topology.dependents(waiting.clone()));
        waiting
    }

    /// Returns the components and shared resources whose inputs may come from an instance that is added, reinstalled or
    /// newly related. They are updated last.
    fn waiting_for_install<'t>(&self, topology: &'t Topology, mut pending: BTreeSet<&'t str>) -> BTreeSet<&'t str> {
        let extended = BTreeSet::from_iter(self.difference.extended.iter().map(|link| link.source.as_str()));
        let sources = BTreeSet::from_iter(topology.instance_ids().filter(|id| extended.contains(id)));
        pending.extend(topology.instance_ids().filter(|id| self.difference.added.contains(*id)));
        pending.extend(&sources);
        let mut waiting = dependent_compositions(topology, pending);
        waiting.extend(sources.into_iter().filter(|id| topology.is_composition(id)));
        waiting
    }

    /// Returns whether a phase includes a relationship. Relationships that are not established yet, or are already
    /// unlinked, are excluded.
    pub(super) fn includes_link(&self, name: &str, link: &Link) -> bool {
        let is_new = self.difference.extended.contains(link);
        let is_old = self.difference.reduced.contains(link);
        let has_reached_source = |phase: &Phase| !phase.unstarted.contains(&link.source);
        let has_run = |phase: &str| self.phase(phase).is_some_and(has_reached_source);
        match name {
            UNLINK => is_old,
            ESTABLISH => is_new,
            ROLLBACK_UNLINK => is_new && has_run(ESTABLISH),
            ROLLBACK_UNINSTALL => {
                let is_to_added = self.difference.added.contains(&link.target);
                let is_unreached = is_to_added && self.phase(INSTALL).is_some() && !has_run(INSTALL);
                !(is_new || is_unreached || is_old && has_run(UNLINK))
            }
            ROLLBACK_UPDATE | ROLLBACK_INSTALL | ROLLBACK_DEPENDENTS => true,
            ROLLBACK_ESTABLISH => {
                let reinstalled = self.phase(ROLLBACK_INSTALL).map(|phase| &phase.instances);
                let is_done = |id: &String| reinstalled.is_some_and(|reinstalled| reinstalled.contains(id));
                is_old && has_run(UNLINK) && !is_done(&link.source) && !is_done(&link.target)
            }
            _ => (!is_new || has_run(ESTABLISH)) && !(is_old && has_run(UNLINK)),
        }
    }

    /// Returns the started instances that the update keeps.
    pub(super) fn kept<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let ids = topology.instance_ids().filter(|id| topology.state_of(id) == "started");
        ids.filter(|id| !self.difference.added.contains(*id) && !self.difference.removed.contains(*id))
            .collect()
    }

    /// Returns the instances that a reinstall of these covers. It also repeats a `delete` that has failed, and replaces
    /// a selected instance whose `create` has failed, and an unfinished component that is selected or renamed.
    pub(super) fn with_contents<'t>(&self, topology: &'t Topology, roots: BTreeSet<&str>) -> BTreeSet<&'t str> {
        let kept = self.kept(topology);
        let roots: Vec<&str> = roots.into_iter().collect();
        let contained = topology.contained(&roots).into_iter();
        let selected = self.selected_for_reinstall();
        let has_failed = |id: &str| match topology.state_of(id) {
            _ if self.difference.added.contains(id) || self.difference.removed.contains(id) => false,
            "deleting" => true,
            "creating" => selected.contains(id),
            _ if self.is_unfinished_and_replaced(id) => true,
            _ => selected.contains(id) && self.difference.unfinished_components.contains(id),
        };
        let replaced = Vec::from_iter(contained.filter(|id| kept.contains(id) || has_failed(id)));
        // A container must not be deleted under contents that are partly installed, or that this update has added.
        let mut covered = BTreeSet::from_iter(topology.contained(&replaced));
        covered.retain(|id| topology.is_installed(id) && !self.difference.removed.contains(*id));
        covered
    }

    /// Returns the instances that the current batch reinstalls according to the completed phases, each with the reason.
    pub(super) fn reinstall_reasons<'t>(&self, topology: &'t Topology) -> BTreeMap<&'t str, &'static str> {
        let mut reasons = self.planned_reinstalls(topology);
        let mut unrepaired = self.unhealed(topology);
        unrepaired.extend(self.reinstalled_on_failure(topology, self.failed_in(UPDATE, topology)));
        let mut roots = self.with_contents(topology, reasons.keys().copied().collect());
        roots.retain(|id| self.batch.is_due(id));
        for id in unrepaired {
            reasons.entry(id).or_insert("It could not be healed or updated.");
            roots.insert(id);
        }
        let reinstalled = self.with_contents(topology, roots);
        let reason_of = |id| (id, reasons.get(id).copied().unwrap_or(CONTAINER_IS_REINSTALLED));
        reinstalled.into_iter().map(reason_of).collect()
    }

    fn is_unfinished_and_replaced(&self, id: &str) -> bool {
        self.difference.unfinished_components.contains(id) && self.difference.replaced.contains(id)
    }

    pub(super) fn selected_for_reinstall(&self) -> BTreeSet<&'p str> {
        let selected = self.parameters["reinstall_list"].as_array().into_iter().flatten();
        selected.filter_map(Value::as_str).collect()
    }

    /// Returns the instances whose own operations have reported a failure in a phase. A component's failure fails the
    /// update instead.
    fn failed_in<'t>(&self, name: &str, topology: &'t Topology) -> BTreeSet<&'t str> {
        let Some(phase) = self.phase(name) else {
            return BTreeSet::new();
        };
        let has_failed = |id: &&str| phase.ignored_failures.contains(*id) && !phase.unknown_outcomes.contains(*id);
        let failed = topology.instance_ids().filter(has_failed);
        failed.filter(|id| !topology.is_composition(id)).collect()
    }

    /// Returns the instances whose status check, heal operation or update operation has failed.
    pub(super) fn failed<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let phases = [STATUS, HEAL, UPDATE].into_iter();
        phases.flat_map(|name| self.failed_in(name, topology)).collect()
    }

    /// Returns those of the failed instances that the request or the deployment's label lets the update reinstall.
    fn reinstalled_on_failure<'t>(&self, topology: &'t Topology, mut failed: BTreeSet<&'t str>) -> BTreeSet<&'t str> {
        if failed.is_empty() || forbids_reinstall_on_failure(self.parameters) {
            return BTreeSet::new();
        }
        let consent = consent::of_update(self, topology);
        failed.retain(|id| self.is_on("reinstall_on_failure") || is_disposable(topology, id));
        failed.retain(|id| consent.covers_with_contents(id));
        failed
    }

    /// Returns the instances that are reinstalled without an attempt to update them, but not those that they contain.
    fn planned_reinstalls<'t>(&self, topology: &'t Topology) -> BTreeMap<&'t str, &'static str> {
        let mut wanted = self.wanted_reinstalls(topology);
        if !wanted.is_empty() {
            let consent = consent::of_update(self, topology);
            wanted.retain(|id, _| consent.covers_with_contents(id));
        }
        wanted
    }

    /// Returns the instances that only a reinstall can bring up to date, and that lack the consent to one.
    pub(super) fn withheld_reinstalls<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let planned = self.planned_reinstalls(topology);
        let wanted = self.wanted_reinstalls(topology).into_keys();
        wanted.filter(|id| !planned.contains_key(id)).collect()
    }

    fn wanted_reinstalls<'t>(&self, topology: &'t Topology) -> BTreeMap<&'t str, &'static str> {
        let selected = self.selected_for_reinstall();
        let reason_of = |id: &str| match self.drift(topology, id) {
            _ if selected.contains(id) => Some("It was selected for reinstall."),
            // The update operation of a component then reports that it cannot apply the change.
            _ if self.is_on("skip_reinstall") => None,
            _ if self.difference.replaced.contains(id) => Some("It names another deployment."),
            Drift::None => None,
            _ if self.is_on("force_reinstall") => Some("It changed, and reinstall is forced."),
            Drift::Own if !has_update_operation(topology, id) => {
                Some("It changed, and the node has no update operation.")
            }
            _ => None,
        };
        let mut candidates = self.kept(topology);
        // A selected container need not be started for its contents to be reinstalled.
        candidates.extend(topology.instance_ids().filter(|id| selected.contains(id)));
        candidates.extend(topology.instance_ids().filter(|id| self.is_unfinished_and_replaced(id)));
        candidates
            .into_iter()
            .filter_map(|id| Some((id, reason_of(id)?)))
            .collect()
    }

    pub(super) fn is_plugins_update(&self) -> bool {
        !self.parameters["plugins_update_id"].is_null()
    }

    pub(super) fn has_changed(&self, id: &str) -> bool {
        self.difference.changed.contains(id) || self.difference.with_changed_inputs.contains(id)
    }

    /// Returns the changed instances that the update neither updates nor reinstalls. It does not depend on any check.
    pub(super) fn left_unchanged<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let before_checks = PhasePlanner::new(self.parameters, &[], self.difference);
        let reinstalled = before_checks.reinstall_reasons(topology);
        let mut left = self.kept(topology);
        left.retain(|id| self.has_changed(id) && !has_update_operation(topology, id) && !reinstalled.contains_key(id));
        // New versions of plugins apply to the next operation.
        left.retain(|_| !self.is_plugins_update());
        left
    }

    /// Returns whether this update's drift check of an instance has raised an error, which is how many plugins report
    /// a drift.
    pub(super) fn has_failed_drift_check(&self, topology: &Topology, id: &str) -> bool {
        let own = &topology.check_results(id)["configuration_drift"];
        let has_raised = own["ok"] == false && own["unknown"] != true;
        has_raised && self.phase(DRIFT).is_some() && has_drift_check(topology, id)
    }

    /// Returns a reason to run an instance's update operations that never justifies a reinstall.
    pub(super) fn in_place_reason(&self, topology: &Topology, id: &str) -> Option<&'static str> {
        let reason = if self.difference.changed_files.contains_key(topology.node_of(id)) {
            "A file that it names has changed."
        } else if PendingChanges::of(topology, id).pending_rollback && !self.is_plugins_update() {
            "The rollback of an earlier update failed."
        } else if self.has_failed_drift_check(topology, id) {
            "Its drift check failed."
        } else {
            return None;
        };
        has_update_operation(topology, id).then_some(reason)
    }

    /// Returns how an instance differs from the blueprint. A drift check can add to the blueprint's changes, but never
    /// cancels one, because many checks compare a resource only with the values that were last applied.
    pub(super) fn drift(&self, topology: &Topology, id: &str) -> Drift {
        let found = topology.check_results(id);
        let has_drift = |check: &Value| check["ok"] == true && !is_falsy(&check["result"]);
        let is_checked = self.phase(DRIFT).is_some();
        let own = &found["configuration_drift"];
        let has_own_result = is_checked && has_drift_check(topology, id) && own["ok"] != false;
        // An update of plugins changes no value, so the check knows better.
        let is_overruled = self.is_plugins_update() && has_own_result;
        let has_change = self.has_changed(id) && !is_overruled;
        let mut of_relationships = ["source", "target"].iter().flat_map(|end| {
            let found = found[format!("{end}_relationships_configuration_drift")].as_object();
            found.into_iter().flat_map(serde_json::Map::values)
        });
        if has_change || has_own_result && has_drift(own) {
            Drift::Own
        } else if is_checked && of_relationships.any(has_drift) {
            Drift::OfRelationships
        } else {
            Drift::None
        }
    }

    fn classify<'t>(&self, topology: &'t Topology) -> Changed<'t> {
        let planned = self.planned_reinstalls(topology);
        let to_reinstall = self.with_contents(topology, planned.into_keys().collect());
        let mut updatable = self.kept(topology);
        updatable.retain(|id| match self.drift(topology, id) {
            _ if to_reinstall.contains(id) => false,
            _ if self.in_place_reason(topology, id).is_some() => true,
            Drift::None => topology.is_composition(id),
            Drift::Own => has_update_operation(topology, id),
            Drift::OfRelationships => true,
        });
        Changed {
            updatable,
            to_reinstall,
        }
    }

    /// Returns the instances whose status is checked before they are updated. The update of a component's child does
    /// its own checks.
    fn checked<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let mut checked = self.classify(topology).updatable;
        checked.retain(|id| self.batch.is_due(id) && !topology.is_composition(id));
        checked
    }

    /// Returns the checked instances that are unhealthy. `can_heal` selects those with or those without a heal
    /// operation.
    fn unhealthy<'t>(&self, topology: &'t Topology, can_heal: bool) -> BTreeSet<&'t str> {
        if self.phase(STATUS).is_none() {
            return BTreeSet::new();
        }
        let checked = self.checked(topology).into_iter();
        let unhealthy = checked.filter(|id| health(topology, id) == Health::Unhealthy);
        unhealthy
            .filter(|id| topology.operation(id, HEAL_OPERATION).is_some() == can_heal)
            .collect()
    }

    /// Returns the unhealthy instances that are reinstalled because they have no heal operation, or because their heal
    /// failed. Without consent to that, they run their update operations, which may repair them.
    fn unhealed<'t>(&self, topology: &'t Topology) -> BTreeSet<&'t str> {
        let mut unhealed = self.unhealthy(topology, false);
        unhealed.extend(self.failed_in(HEAL, topology));
        self.reinstalled_on_failure(topology, unhealed)
    }
}

/// Returns the components and shared resources that depend on any of these instances.
fn dependent_compositions<'t>(topology: &'t Topology, targets: BTreeSet<&'t str>) -> BTreeSet<&'t str> {
    if targets.is_empty() {
        return targets;
    }
    let dependents = topology.dependents(targets).into_iter();
    dependents.filter(|id| topology.is_composition(id)).collect()
}
