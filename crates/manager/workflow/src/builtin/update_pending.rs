//! The changes that the user of an update has skipped. They stay in the instances' system properties until a later
//! update applies them, or the instance is uninstalled.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;

use serde::{Deserialize, Serialize};

use super::update_selection::PhasePlanner;
use super::{Link, Program, UpdateDiff, is_set};
use crate::installed_values::InstalledValues;
use crate::topology::Topology;

/// The pending changes of one instance. The store knows the names of these fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PendingChanges {
    /// The instance was added, but not installed.
    #[serde(skip_serializing_if = "Not::not")]
    pub pending_install: bool,
    /// The instance runs with earlier properties, operations or inputs.
    #[serde(skip_serializing_if = "Not::not")]
    pub pending_reinstall: bool,
    /// These relationships were added, but not established.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_relationships: Vec<Link>,
    /// The rollback of an update has not restored the instance.
    #[serde(skip_serializing_if = "Not::not")]
    pub pending_rollback: bool,
    /// The values that the pending reinstall uninstalls the instance with.
    #[serde(skip_serializing_if = "InstalledValues::is_empty")]
    pub installed_values: InstalledValues,
}

impl PendingChanges {
    pub(super) fn of(topology: &Topology, instance: &str) -> Self {
        // API clients can store anything in the system properties.
        Self::deserialize(topology.check_results(instance)).unwrap_or_default()
    }

    /// Returns whether the system properties of an instance name a pending change.
    pub fn exist_in(system_properties: &serde_json::Value) -> bool {
        Self::deserialize(system_properties).is_ok_and(|pending| pending != Self::default())
    }
}

impl UpdateDiff {
    /// Adds the changes that earlier updates have skipped. The topology is that during the update.
    pub fn add_pending_changes(&mut self, topology: &Topology) {
        let is_kept =
            |removed: &BTreeSet<String>, id: &str| topology.state_of(id) == "started" && !removed.contains(id);
        for id in topology.instance_ids() {
            let pending = PendingChanges::of(topology, id);
            if pending.pending_install && !topology.is_installed(id) && !self.removed.contains(id) {
                self.added.insert(id.to_owned());
            }
            if !is_kept(&self.removed, id) {
                continue;
            }
            if pending.pending_reinstall {
                self.changed.insert(id.to_owned());
            }
            for link in pending.pending_relationships {
                // A relationship that was never established needs no unlinking.
                let is_withdrawn = self.reduced.remove(&link);
                // The install of a target that is still pending establishes the relationship itself.
                if !is_withdrawn && (self.removed.contains(&link.target) || is_kept(&self.removed, &link.target)) {
                    self.extended.insert(link);
                }
            }
        }
    }

    /// Leaves those new instances to the `install` workflow that the update cannot install. The topology is that during
    /// the update.
    pub fn postpone_installs(&mut self, topology: &Topology) {
        let existing = Vec::from_iter(topology.instance_ids().filter(|id| !self.added.contains(*id)));
        let has_nothing_installed = !existing.is_empty() && !existing.iter().any(|id| topology.is_installed(id));
        if topology.is_uninstalled || has_nothing_installed {
            self.postponed = std::mem::take(&mut self.added);
            return;
        }
        let is_missing = |id: &&str| topology.state_of(id) != "started" && !self.removed.contains(*id);
        let blocked = topology.dependents(existing.into_iter().filter(is_missing));
        let added = std::mem::take(&mut self.added).into_iter();
        (self.postponed, self.added) = added.partition(|id| blocked.contains(id.as_str()));
    }
}

impl Program {
    /// Returns the changes that this update leaves pending if it succeeds, by instance. `installed` has the values that
    /// the update replaces.
    pub fn pending_changes(
        &self,
        topology: &Topology,
        difference: &UpdateDiff,
        installed: &BTreeMap<String, InstalledValues>,
    ) -> BTreeMap<String, PendingChanges> {
        let parameters = &self.call.parameters;
        let mut pending = BTreeMap::<String, PendingChanges>::new();
        let planner = PhasePlanner::new(parameters, &[], difference);
        let mut outdated = planner.left_unchanged(topology);
        // The install that completes such an instance does not repeat its `create`.
        let is_half_installed = |id: &str| topology.is_created(id) && topology.state_of(id) != "started";
        // The next attempt at a failed `delete` needs the values of the resource that still exists.
        let is_undeleted = |id: &str| topology.state_of(id) == "deleting";
        let reinstalled = planner.reinstall_reasons(topology);
        let keeps_values = |id: &&str| (is_half_installed(id) || is_undeleted(id)) && !reinstalled.contains_key(id);
        outdated.extend(installed.keys().map(String::as_str).filter(keeps_values));
        for id in outdated.into_iter().filter(|id| !difference.removed.contains(*id)) {
            let changes = pending.entry(id.to_owned()).or_default();
            changes.pending_reinstall = true;
            changes.installed_values = installed.get(id).cloned().unwrap_or_default();
        }
        let mut links = links_to(&difference.postponed, topology, difference);
        let lacks_target = |link: &&Link| {
            let will_exist = topology.is_created(&link.target) || reinstalled.contains_key(link.target.as_str());
            difference.started.contains(&link.source) && !difference.added.contains(&link.target) && !will_exist
        };
        links.extend(difference.extended.iter().filter(lacks_target).cloned());
        if is_set(parameters, "skip_install") {
            for id in &difference.added {
                pending.entry(id.clone()).or_default().pending_install = true;
            }
            links.extend(difference.extended.iter().cloned());
            links.extend(links_to(&difference.added, topology, difference));
        }
        links.retain(|link| !difference.removed.contains(&link.target));
        for link in links {
            let source = pending.entry(link.source.clone()).or_default();
            source.pending_relationships.push(link);
        }
        pending
    }
}

/// Returns the relationships from running instances to new ones. The `install` workflow would not establish them.
fn links_to(new: &BTreeSet<String>, topology: &Topology, difference: &UpdateDiff) -> BTreeSet<Link> {
    let mut links = BTreeSet::new();
    for source in difference.started.difference(&difference.removed) {
        let mut relationships = topology.relationships(source);
        relationships.retain(|relationship| new.contains(relationship.target));
        links.extend(relationships.iter().map(|relationship| Link {
            source: source.clone(),
            target: relationship.target.to_owned(),
            type_name: relationship.declared.type_name.clone(),
        }));
    }
    links
}
