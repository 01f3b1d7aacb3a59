//! Lists what a successful update has not applied (docs/applications/deployment-updates.md#what-was-not-applied).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::update::{REINSTALL_UNINSTALL, reinstall_names};
use super::update_selection::{Drift, PhasePlanner, has_update_operation};
use super::{PendingChanges, Phase, Program, is_set};
use crate::topology::Topology;

/// The number of names in one list, which bounds a message for a deployment of any size.
const MAX_NAMES: usize = 10;

/// The instance count of a node or scaling group that an update keeps, although the new plan has another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCount {
    pub current: i64,
    pub declared: i64,
}

/// Joins the first names, and counts the others.
pub(super) fn abridged(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut names = names.into_iter();
    let shown = Vec::from_iter(names.by_ref().take(MAX_NAMES).map(|name| name.as_ref().to_owned()));
    match names.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

fn reinstall_advice<'t>(topology: &'t Topology, instances: &BTreeSet<&'t str>) -> String {
    let names = reinstall_names(topology, instances);
    let options = Vec::from_iter(names.iter().take(MAX_NAMES).map(|name| format!("-r {name}")));
    format!(
        "Map an `update` operation, or consent to deleting and creating them again with `{}`",
        options.join(" ")
    )
}

impl Program {
    /// Returns the text of the event that ends a successful update, or `None` if the update has applied everything. The
    /// topology is that after the update.
    pub fn unapplied_changes(&self, completed: &[Phase], topology: &Topology) -> Option<String> {
        let difference = completed.first()?.difference.as_ref()?;
        let planner = PhasePlanner::new(&self.call.parameters, completed, difference);
        // An update of plugins is not meant to change any instance.
        if planner.is_plugins_update() {
            return None;
        }
        let mut list = UnappliedList {
            reinstalled: planner.touched(REINSTALL_UNINSTALL),
            planner,
            topology,
            lines: Vec::new(),
        };
        list.add_changed_files();
        list.add_instance_counts();
        list.add_uninstalled_instances();
        list.add_skipped_changes();
        list.add_drifted_instances();
        (!list.lines.is_empty()).then(|| format!("The update did not apply everything:\n{}", list.lines.join("\n")))
    }
}

struct UnappliedList<'a> {
    planner: PhasePlanner<'a>,
    topology: &'a Topology,
    reinstalled: BTreeSet<&'a str>,
    lines: Vec<String>,
}

impl<'a> UnappliedList<'a> {
    fn add(&mut self, subject: &str, names: impl IntoIterator<Item = impl AsRef<str>>, advice: &str) {
        let names = abridged(names);
        if !names.is_empty() {
            self.lines.push(format!("- {subject}: {names}. {advice}."));
        }
    }

    fn instances(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeSet<&'a str> {
        self.topology.instance_ids().filter(|id| is_wanted(id)).collect()
    }

    fn pending(&self, id: &str) -> PendingChanges {
        PendingChanges::of(self.topology, id)
    }

    /// Returns whether an instance has kept running, and has no operation that could have changed it.
    fn is_untouched(&self, id: &str) -> bool {
        let is_reinstalled = self.reinstalled.contains(id);
        self.planner.difference.started.contains(id) && !is_reinstalled && !has_update_operation(self.topology, id)
    }

    fn add_changed_files(&mut self) {
        let topology = self.topology;
        let by_node = &self.planner.difference.changed_files;
        let instances = self.instances(|id| by_node.contains_key(topology.node_of(id)) && self.is_untouched(id));
        let mut files = BTreeSet::new();
        for node in BTreeSet::from_iter(instances.iter().map(|id| topology.node_of(id))) {
            files.extend(by_node[node].iter().map(|path| format!("{path} (node {node})")));
        }
        let subject = "Changed files whose instances have no update operation";
        self.add(subject, files, &reinstall_advice(self.topology, &instances));
    }

    fn add_instance_counts(&mut self) {
        let mut counts = Vec::new();
        for (name, KeptCount { current, declared }) in &self.planner.difference.kept_counts {
            counts.push(format!("{name} has {current} instead of {declared}"));
        }
        let subject = "Instance counts that differ from the blueprint and its inputs";
        self.add(subject, counts, "Run the `scale` workflow to change them");
    }

    fn add_uninstalled_instances(&mut self) {
        let is_missing = |id: &str| self.topology.state_of(id) != "started" && !self.pending(id).pending_install;
        let instances = self.instances(is_missing);
        let subject = "Instances that are not installed";
        self.add(subject, instances, "Run the `install` workflow to install them");
    }

    fn add_skipped_changes(&mut self) {
        let later = "The next update applies them, unless it skips them too";
        let installs = self.instances(|id| self.pending(id).pending_install);
        self.add("Skipped installs", installs, later);
        let links = self.instances(|id| !self.pending(id).pending_relationships.is_empty());
        self.add("Skipped new relationships of instances", links, later);
        let changes = self.instances(|id| self.pending(id).pending_reinstall);
        let advice = reinstall_advice(self.topology, &changes);
        self.add("Instances whose changes are stored but not applied", changes, &advice);

        if is_set(self.planner.parameters, "skip_uninstall") {
            let difference = self.planner.difference;
            let forgotten = "The deployment has forgotten them, so clean up after them yourself";
            let removed = difference.removed.intersection(&difference.started);
            self.add("Skipped uninstalls", removed, forgotten);
            let links = difference.reduced.iter();
            let links = links.map(|link| format!("{} to {}", link.source, link.target));
            self.add("Relationships that were not unlinked", links, forgotten);
        }
    }

    fn add_drifted_instances(&mut self) {
        let topology = self.topology;
        let mut withheld = self.planner.withheld_reinstalls(topology);
        withheld.retain(|id| !self.pending(id).pending_reinstall);
        let others = self.instances(|id| {
            let has_drifted = self.planner.drift(topology, id) == Drift::Own && !self.planner.has_changed(id);
            let is_outdated = has_drifted || self.planner.has_failed_drift_check(topology, id);
            is_outdated && self.is_untouched(id) && !withheld.contains(id)
        });
        let subject = "Drifted instances that were not reinstalled without consent";
        self.add(subject, &withheld, &reinstall_advice(self.topology, &withheld));
        let subject = "Instances without an update operation whose drift check failed or found a difference";
        self.add(subject, &others, &reinstall_advice(self.topology, &others));
    }
}

#[cfg(test)]
mod tests {
    use super::abridged;

    #[test]
    fn long_lists_are_abridged() {
        let names = |count: usize| (0..count).map(|number| number.to_string());
        assert_eq!(abridged(names(10)), "0, 1, 2, 3, 4, 5, 6, 7, 8, 9");
        assert_eq!(abridged(names(5000)), "0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 4990 more");
    }
}
