//! Finds out what the rollback of a failed update has restored, and describes what it has not.

use std::collections::{BTreeMap, BTreeSet};

use super::update::{
    ROLLBACK_CHECK, ROLLBACK_DEPENDENTS, ROLLBACK_ESTABLISH, ROLLBACK_INSTALL, ROLLBACK_UNINSTALL, ROLLBACK_UNLINK,
    ROLLBACK_UPDATE, UPDATE, UPDATE_DEPENDENTS,
};
use super::update_batches::base_name;
use super::update_checks::healthy_before;
use super::update_selection::PhasePlanner;
use super::update_unapplied::abridged;
use super::{Effect, Link, Phase, Program};
use crate::engine::GraphOutcome;
use crate::report;
use crate::topology::Topology;

/// The state in which a rollback has left the instances that the update had changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RollbackResult {
    /// The instances that have applied the previous values.
    pub restored: BTreeSet<String>,
    /// The instances that may differ from the deployment, each with its relationships that are not established.
    pub unrestored: BTreeMap<String, Vec<Link>>,
}

impl Program {
    /// Returns the result of an update's rollback, which may have ended early. It is empty until the deployment has its
    /// previous blueprint again, because a resume continues the rollback until then.
    pub fn rollback_result(&self, completed: &[Phase], topology: &Topology) -> RollbackResult {
        let effect = format!("{:?}", Effect::RollBackUpdate);
        let restoration = completed.iter().find(|phase| phase.name == effect);
        let Some(difference) = restoration.and_then(|phase| phase.difference.as_ref()) else {
            return RollbackResult::default();
        };
        let planner = PhasePlanner::new(&self.call.parameters, completed, difference);
        let mut restored = BTreeSet::new();
        let mut unrestored = BTreeSet::new();
        for phase in completed {
            match base_name(&phase.name) {
                UPDATE | UPDATE_DEPENDENTS => unrestored.extend(phase.instances.difference(&phase.unstarted)),
                ROLLBACK_CHECK => {
                    let healthy = healthy_before(completed);
                    unrestored.extend(phase.ignored_failures.iter().filter(|id| healthy.contains(id.as_str())));
                }
                ROLLBACK_UPDATE | ROLLBACK_INSTALL | ROLLBACK_DEPENDENTS => {
                    for id in &phase.instances {
                        if phase.has_succeeded_on(id) {
                            unrestored.remove(id);
                            restored.insert(id);
                        } else {
                            unrestored.insert(id);
                        }
                    }
                }
                _ => {}
            }
        }
        let is_down = |id: &&String| topology.state_of(id) != "started";
        unrestored.extend(difference.started.iter().filter(is_down));
        if let Some(unlink) = planner.phase(ROLLBACK_UNLINK) {
            // Only a reinstall is sure to remove what a new relationship has left on an instance.
            let install = planner.phase(ROLLBACK_INSTALL);
            let is_kept = |id: &&String| install.is_none_or(|phase| !phase.instances.contains(*id));
            unrestored.extend(unlink.ignored_failures.iter().filter(is_kept));
        }
        let mut unrestored: BTreeMap<String, Vec<Link>> =
            unrestored.into_iter().map(|id| (id.clone(), Vec::new())).collect();
        for link in missing_links(&planner, topology) {
            unrestored.entry(link.source.clone()).or_default().push(link);
        }
        unrestored.retain(|id, _| topology.has(id));
        restored.retain(|id| !unrestored.contains_key(*id));
        RollbackResult {
            restored: restored.into_iter().cloned().collect(),
            unrestored,
        }
    }
}

/// Returns the relationships of running instances that the update has unlinked, and the rollback has not established.
fn missing_links(planner: &PhasePlanner<'_>, topology: &Topology) -> Vec<Link> {
    let establish = planner.phase(ROLLBACK_ESTABLISH);
    let mut missing = Vec::new();
    for link in &planner.difference.reduced {
        let is_unfinished = establish.is_none_or(|phase| phase.unfinished.contains(&link.source));
        if is_unfinished && planner.includes_link(ROLLBACK_ESTABLISH, link) {
            missing.push(link.clone());
        }
    }
    let Some(install) = planner.phase(ROLLBACK_INSTALL) else {
        return missing;
    };
    // The other instances of this phase only establish their relationships to the installed ones.
    for source in install.unfinished.difference(&install.instances) {
        for related in topology.relationships(source) {
            if install.instances.contains(related.target) {
                missing.push(Link {
                    source: source.clone(),
                    target: related.target.to_owned(),
                    type_name: related.declared.type_name.clone(),
                });
            }
        }
    }
    missing
}

/// Returns the part of an update's error that describes the failure of one phase of its rollback, if there is one.
pub(super) fn describe_failure(phase: &Phase) -> Option<String> {
    if let GraphOutcome::Failed(reason) = &phase.outcome {
        return Some(format!("{} failed too: {reason}", phase.name));
    }
    let first = phase.ignored_failures.first()?;
    let consequence = match phase.name.as_str() {
        ROLLBACK_UNLINK => "These instances failed to unlink their new relationships",
        ROLLBACK_UNINSTALL => {
            "The uninstall of these instances had failures, so resources may be left. One whose `delete` failed is not \
             created again"
        }
        ROLLBACK_CHECK => "These instances fail their status check with the previous values too",
        _ => "These instances failed to apply the previous values, and may be partly updated",
    };
    let mut text = format!("{consequence}: {}", abridged(&phase.ignored_failures));
    if let Some(cause) = phase.ignored_causes.get(first) {
        text += &format!("\n{}", report::without_traceback(cause));
    }
    Some(text)
}
