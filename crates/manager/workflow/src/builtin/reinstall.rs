//! The two halves of a reinstall. Its install never creates a second resource beside one whose `delete` has failed.

use std::collections::BTreeSet;

use super::consent::has_resource;
use super::{PlanError, install_all};
use crate::graph::{Graph, IdSource, OnFailure, OperationTask, Placement, TaskKind};
use crate::lifecycle::LIFECYCLE;
use crate::topology::Topology;

impl Graph {
    /// Adapts an uninstall that ignores failures. A failed `delete` of these instances then ends their uninstall, and
    /// leaves them in the state `deleting`.
    pub(super) fn stopping_at_failed_deletes(mut self, topology: &Topology, applies: impl Fn(&str) -> bool) -> Self {
        let removed = self.instances();
        // A dead host fails the operations of its contents, which disappear with it.
        let goes_with_host = |call: &OperationTask| {
            let host = topology.host_of(&call.instance);
            let host = host.filter(|host| *host != call.instance && removed.contains(*host));
            host.is_some_and(|host| call.placement != Placement::Central || has_resource(topology, host))
        };
        let mut stopping = BTreeSet::new();
        for task in &mut self.tasks {
            if let TaskKind::Operation(call) = &task.kind
                && task.on_failure == OnFailure::Ignore
                && call.operation.strip_prefix(LIFECYCLE) == Some(".delete")
                && applies(&call.instance)
                && !goes_with_host(call)
            {
                task.on_failure = OnFailure::Fail;
                stopping.insert(call.instance.clone());
            }
        }
        self.ignoring_subgraph_failures(|id| stopping.contains(id))
    }
}

/// Returns those of the instances whose `delete` has begun and not succeeded. A component finds its own child again.
fn undeleted<'i>(topology: &Topology, instances: impl IntoIterator<Item = &'i str>) -> Vec<&'i str> {
    let is_undeleted = |id: &&str| topology.state_of(id) == "deleting" && !topology.is_composition(id);
    instances.into_iter().filter(is_undeleted).collect()
}

/// Refuses to install an instance whose resource may still exist.
pub(super) fn require_deleted<'i>(
    topology: &Topology,
    instances: impl IntoIterator<Item = &'i str>,
) -> Result<(), PlanError> {
    let undeleted = undeleted(topology, instances);
    if undeleted.is_empty() {
        return Ok(());
    }
    Err(PlanError::Rejected(format!(
        "the delete operation of these instances has not succeeded, so they are not created again: {}. Fix the cause, \
         and uninstall and install them. If their resources are gone, uninstall them with `-p ignore_failure=true`",
        undeleted.join(", ")
    )))
}

/// Plans the install of the uninstalled instances that [`install_deleted`] has left out. The planning fails until their
/// `delete` has succeeded, so the graph is first stored after the resume that achieves this.
pub(super) fn install_remaining(
    topology: &Topology,
    uninstalled: &[&str],
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let mut remaining = uninstalled.to_vec();
    remaining.retain(|id| topology.state_of(id) != "started");
    install_all(topology, &remaining, ids)
}

/// Plans the install of the selected instances, except for those that are not deleted or lack a dependency, and for
/// their dependents.
pub(super) fn install_deleted(
    topology: &Topology,
    selected: &[&str],
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let mut undeleted = undeleted(topology, selected.iter().copied());
    // A failed `delete` of these instances was ignored, because their host was to be deleted too.
    let is_on_undeleted_host = |id: &&str| {
        topology
            .host_of(id)
            .is_some_and(|host| topology.state_of(host) == "deleting")
    };
    undeleted.extend(selected.iter().copied().filter(is_on_undeleted_host));
    undeleted.extend(super::dependencies::blocked(topology, selected).into_keys());
    let mut left_out = topology.dependents(undeleted.iter().copied());
    left_out.extend(undeleted);
    let installable = Vec::from_iter(selected.iter().copied().filter(|id| !left_out.contains(id)));
    install_all(topology, &installable, ids)
}
