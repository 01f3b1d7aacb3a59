//! The status checks that a changed instance must pass before an update continues
//! (docs/applications/deployment-updates.md#a-few-instances-at-a-time).

use std::collections::{BTreeSet, HashMap};

use conclave_types::OperationId;

use super::heal::{Health, health};
use super::update::{
    BATCH, ESTABLISH, INSTALL, REINSTALL_INSTALL, REINSTALL_UNINSTALL, STATUS, UNHEALTHY_BEFORE, UPDATE,
};
use super::update_batches::{announce, base_name};
use super::update_selection::PhasePlanner;
use super::{PendingChanges, Phase, PlanError, check};
use crate::batch_size::BatchLimit;
use crate::graph::{Graph, IdSource, OnFailure, Sequence, SubgraphTask, TaskKind};
use crate::topology::Topology;

/// The retries of a check whose blueprint sets none. They give a restarted service the time to come up.
const DEFAULT_RETRIES: i64 = 3;
/// The system property that marks an instance which a workflow has stopped, or has failed to start.
const SERVICE_STATE: &str = "service_state";

/// Returns whether the stored state says that an instance does not work.
fn is_down(topology: &Topology, id: &str) -> bool {
    let has_failed_check = matches!(health(topology, id), Health::Unhealthy | Health::Unknown);
    has_failed_check || topology.check_results(id)[SERVICE_STATE].is_string()
}

/// Returns whether an instance does not work, or may be partly updated.
pub(crate) fn is_impaired(topology: &Topology, id: &str) -> bool {
    is_down(topology, id) || PendingChanges::of(topology, id).pending_rollback
}

/// Returns the instances that have passed the status check before their update operations.
pub(super) fn healthy_before(completed: &[Phase]) -> BTreeSet<&str> {
    let mut healthy = BTreeSet::new();
    for batch in completed.split(|phase| base_name(&phase.name) == BATCH) {
        let phase = |base: &str| batch.iter().find(|phase| base_name(&phase.name) == base);
        if let (Some(status), Some(update)) = (phase(STATUS), phase(UPDATE)) {
            let passed = update.instances.difference(&status.ignored_failures);
            healthy.extend(passed.map(String::as_str));
        }
    }
    healthy
}

pub(super) struct StatusChecks<'p> {
    pub(super) planner: &'p PhasePlanner<'p>,
    pub(super) limit: &'p BatchLimit,
    pub(super) topology: &'p Topology,
}

impl<'p> StatusChecks<'p> {
    /// Returns the kept and started instances that have a check. The update of a component's child does its own checks.
    fn checkable(&self) -> BTreeSet<&'p str> {
        let topology = self.topology;
        let mut checkable = self.planner.kept(topology);
        checkable.retain(|id| {
            !self.limit.is_off() && !topology.is_composition(id) && topology.operation(id, check::STATUS).is_some()
        });
        checkable
    }

    /// Plans the phase [`UNHEALTHY_BEFORE`]. Only results from before the update count. Its own first check already
    /// reads the new values and runs the new script, so a bad release could otherwise excuse all of its failures.
    pub(super) fn record_unhealthy(&self, ids: &mut dyn IdSource) -> Result<Graph, PlanError> {
        let topology = self.topology;
        let mut unhealthy = Vec::from_iter(self.checkable());
        // If the damage of a failed update were excused, each repetition of that update would break one more batch.
        unhealthy.retain(|id| is_down(topology, id) && !PendingChanges::of(topology, id).pending_rollback);
        announce(
            &unhealthy,
            "Node instance was unhealthy before the update",
            topology,
            ids,
        )
    }

    /// Returns the instances whose check is recorded, but cannot stop the update.
    fn excused(&self) -> BTreeSet<&'p str> {
        let recovered = healthy_before(self.planner.completed);
        &self.planner.touched(UNHEALTHY_BEFORE) - &recovered
    }

    /// Plans the checks of the instances that the current batch has updated or reinstalled.
    pub(super) fn after_batch(&self, ids: &mut dyn IdSource) -> Graph {
        let planner = self.planner;
        let is_in = |base: &str, id: &str| planner.phase(base).is_some_and(|phase| phase.instances.contains(id));
        let mut checked = self.checkable();
        checked.retain(|id| is_in(UPDATE, id) || is_in(REINSTALL_INSTALL, id));
        // An instance whose relationship is being replaced cannot work until it has the new one.
        let difference = planner.difference;
        let mut unlinked = self.sources_of(&difference.removed);
        unlinked.extend(difference.reduced.iter().map(|link| link.source.as_str()));
        let relinking = &unlinked & &self.awaiting_relationships(UPDATE);
        self.check_each(&(&checked - &relinking), &self.excused(), ids)
    }

    /// Adds a check to the relationship operations of each instance for which the update has no further change.
    pub(super) fn after_relationships(&self, mut graph: Graph, phase: &str, ids: &mut dyn IdSource) -> Graph {
        let planner = self.planner;
        let renewed = &planner.touched(UPDATE) | &planner.touched(REINSTALL_UNINSTALL);
        let selected = planner.selected_for_reinstall();
        let is_outdated = |id: &str| {
            let has_reason = planner.has_changed(id) || planner.in_place_reason(self.topology, id).is_some();
            (has_reason || selected.contains(id)) && !renewed.contains(id)
        };
        let mut checked = &self.checkable() - &self.awaiting_relationships(phase);
        checked.retain(|id| !is_outdated(id));

        let mut members = HashMap::<OperationId, Vec<OperationId>>::new();
        let mut subgraphs = Vec::new();
        for task in &graph.tasks {
            match (&task.kind, task.parent) {
                (_, Some(parent)) => members.entry(parent).or_default().push(task.id),
                (TaskKind::Subgraph(subgraph), None) => {
                    subgraphs.extend(checked.get(subgraph.instance.as_str()).map(|id| (task.id, *id)));
                }
                _ => {}
            }
        }
        let excused = self.excused();
        for (subgraph, id) in subgraphs {
            let operations = members.remove(&subgraph).unwrap_or_default();
            let mut sequence = Sequence::new(&mut graph, ids, subgraph, on_failure(&excused, id)).after(operations);
            sequence.add(self.check(id));
        }
        graph
    }

    /// Plans the checks that replace the results which the update has left or cleared. No failure stops them.
    pub(super) fn after_rollback(&self, ids: &mut dyn IdSource) -> Graph {
        let planner = self.planner;
        let changed = &planner.touched(UPDATE) | &planner.touched(REINSTALL_UNINSTALL);
        let unhealthy_before = planner.touched(UNHEALTHY_BEFORE);
        let has_new_failure = |id: &str| is_down(self.topology, id) && !unhealthy_before.contains(id);
        let mut checked = self.checkable();
        checked.retain(|id| changed.contains(id) || has_new_failure(id));
        let graph = self.check_each(&checked, &self.excused(), ids);
        graph.ignoring_subgraph_failures(|_| true)
    }

    /// Returns the instances that still lack a new relationship when the phase `current` has ended.
    fn awaiting_relationships(&self, current: &str) -> BTreeSet<&'p str> {
        let difference = self.planner.difference;
        let is_outstanding = |name: &str| name != current && self.planner.phase(name).is_none();
        let mut awaiting = self.sources_of(&difference.postponed);
        if is_outstanding(INSTALL) {
            awaiting.extend(self.sources_of(&difference.added));
        }
        if is_outstanding(ESTABLISH) {
            awaiting.extend(difference.extended.iter().map(|link| link.source.as_str()));
        }
        awaiting
    }

    /// Returns the instances that have a relationship to one of the targets.
    fn sources_of(&self, targets: &BTreeSet<String>) -> BTreeSet<&'p str> {
        let is_source = |id: &&str| {
            let relationships = self.topology.relationships(id);
            relationships.iter().any(|related| targets.contains(related.target))
        };
        self.topology.instance_ids().filter(is_source).collect()
    }

    fn check_each(&self, checked: &BTreeSet<&str>, excused: &BTreeSet<&str>, ids: &mut dyn IdSource) -> Graph {
        let mut graph = Graph::default();
        for id in checked {
            let task = SubgraphTask {
                name: format!("check_status_{id}"),
                instance: (*id).to_owned(),
                ..SubgraphTask::default()
            };
            let subgraph = graph.subgraph(ids, task, Vec::new());
            Sequence::new(&mut graph, ids, subgraph, on_failure(excused, id)).add(self.check(id));
        }
        graph
    }

    fn check(&self, id: &str) -> Vec<TaskKind> {
        let Some(mut call) = self.topology.operation(id, check::STATUS) else {
            return Vec::new();
        };
        call.max_retries.get_or_insert(DEFAULT_RETRIES);
        vec![check::status_task(call, id)]
    }
}

fn on_failure(excused: &BTreeSet<&str>, id: &str) -> OnFailure {
    match excused.contains(id) {
        true => OnFailure::Continue,
        false => OnFailure::Retry,
    }
}
