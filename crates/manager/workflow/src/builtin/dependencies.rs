//! A workflow that chooses the instances to install creates none inside, or connected to, one that does not exist.

use std::collections::{BTreeMap, BTreeSet};

use super::PlanError;
use super::update_unapplied::abridged;
use crate::topology::Topology;

/// Returns the selected instances that have a relationship to an instance which is neither created nor selected, each
/// with such a target.
pub(super) fn blocked<'t>(topology: &'t Topology, selected: &[&'t str]) -> BTreeMap<&'t str, &'t str> {
    let selection = BTreeSet::from_iter(selected.iter().copied());
    let mut blocked = BTreeMap::new();
    for id in selected {
        for related in topology.relationships(id) {
            if !selection.contains(related.target) && !topology.is_created(related.target) {
                blocked.insert(*id, related.target);
            }
        }
    }
    blocked
}

/// Refuses to install these instances if one is [`blocked`]. A reinstall asks before it deletes anything.
pub(super) fn require_created(topology: &Topology, selected: &[&str]) -> Result<(), PlanError> {
    let blocked = blocked(topology, selected);
    if blocked.is_empty() {
        return Ok(());
    }
    Err(PlanError::Rejected(format!(
        "these instances cannot be installed: {}. They depend on instances that are not created: {}. Run install first",
        abridged(blocked.keys()),
        abridged(BTreeSet::from_iter(blocked.values()))
    )))
}
