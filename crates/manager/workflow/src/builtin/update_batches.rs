//! The phases that let an update change a few instances at a time
//! (docs/applications/deployment-updates.md#a-few-instances-at-a-time).
//!
//! An update repeats the [`BATCH_PHASES`] for each batch. The phase [`BATCH`] precedes them, and its stored graph names
//! the batch's instances, so that every later owner of the execution continues with the same ones.
//!
//! The phases of the first batch have no number. If its [`BATCH`] names no instance, that batch is the only one, and it
//! covers every instance. Version 0.6 stored its graphs under the same names. Any later empty [`BATCH`] ends the
//! repetition.

use std::collections::BTreeSet;

use super::execute::build_ordered_graph;
use super::update::{BATCH, BATCH_CHECK, HEAL, REINSTALL_INSTALL, REINSTALL_UNINSTALL, STATUS, UPDATE};
use super::update_selection::PhasePlanner;
use super::{Phase, PlanError, is_set};
use crate::batch_schedule::BatchSchedule;
use crate::batch_size::BatchLimit;
use crate::graph::{Graph, IdSource, OnFailure};
use crate::lifecycle::StepBuilder;
use crate::order::InstanceOrder;
use crate::topology::Topology;

pub(super) const BATCH_PHASES: [&str; 6] = [
    STATUS,
    HEAL,
    UPDATE,
    REINSTALL_UNINSTALL,
    REINSTALL_INSTALL,
    BATCH_CHECK,
];
const NUMBER_SEPARATOR: char = '.';

/// Returns the name of a phase without the number of its batch.
pub(super) fn base_name(name: &str) -> &str {
    name.split_once(NUMBER_SEPARATOR).map_or(name, |(base, _)| base)
}

fn numbered(base: &str, batch: usize) -> String {
    match batch {
        1 => base.to_owned(),
        _ => format!("{base}{NUMBER_SEPARATOR}{batch}"),
    }
}

/// Returns the phases of all batches, as far as the completed phases have decided them.
pub(super) fn phase_names(parameters: &serde_json::Value, completed: &[Phase]) -> Vec<String> {
    let mut repeated = BATCH_PHASES.to_vec();
    if is_set(parameters, "skip_heal") {
        repeated.retain(|name| ![STATUS, HEAL].contains(name));
    }
    let selections = completed.iter().filter(|phase| base_name(&phase.name) == BATCH);
    let count = selections.filter(|phase| !phase.instances.is_empty()).count();
    let mut names = Vec::new();
    for batch in 1..=count.max(1) {
        names.push(numbered(BATCH, batch));
        names.extend(repeated.iter().map(|base| numbered(base, batch)));
    }
    if count > 0 {
        names.push(numbered(BATCH, count + 1));
    }
    names
}

/// The position of an update within its batches.
pub(super) struct BatchProgress<'p> {
    /// The completed phases since the start of the current batch.
    phases: &'p [Phase],
    /// The instances of the current batch. `None` stands for all that no earlier batch has handled.
    members: Option<&'p BTreeSet<String>>,
    /// The instances of the earlier batches.
    handled: BTreeSet<&'p str>,
}

impl<'p> BatchProgress<'p> {
    pub(super) fn of(completed: &'p [Phase]) -> Self {
        let start = completed.iter().rposition(|phase| base_name(&phase.name) == BATCH);
        let (earlier, phases) = completed.split_at(start.unwrap_or_default());
        let members = start.map(|start| &completed[start].instances);
        Self {
            phases,
            members: members.filter(|members| !members.is_empty()),
            ..Self::after(earlier)
        }
    }

    /// Returns the position from which the next batch is selected.
    pub(super) fn after(completed: &'p [Phase]) -> Self {
        // A batch can reach beyond its members, for example to the contents of an instance that it fails to heal.
        let handles = |phase: &&Phase| [BATCH, UPDATE, REINSTALL_UNINSTALL].contains(&base_name(&phase.name));
        let handled = completed.iter().filter(handles).flat_map(|phase| &phase.instances);
        Self {
            phases: &[],
            members: None,
            handled: handled.map(String::as_str).collect(),
        }
    }

    pub(super) fn phase(&self, base: &str) -> Option<&'p Phase> {
        self.phases.iter().find(|phase| base_name(&phase.name) == base)
    }

    /// Returns whether the current batch may change an instance.
    pub(super) fn is_due(&self, id: &str) -> bool {
        !self.handled.contains(id) && self.members.is_none_or(|members| members.contains(id))
    }

    pub(super) fn is_one_of_several(&self) -> bool {
        self.members.is_some()
    }
}

/// Plans the phase [`BATCH`]. `visible` has the relationships that exist at this point of the update.
pub(super) fn select_batch(
    planner: &PhasePlanner<'_>,
    limit: &BatchLimit,
    topology: &Topology,
    visible: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let number = planner.all_phases(BATCH).count() + 1;
    let upcoming = planner.after_current_batch();
    let reinstalled = upcoming.instances(REINSTALL_UNINSTALL, topology);
    let mut remaining = upcoming.instances(UPDATE, topology);
    remaining.extend(&reinstalled);
    let mut schedule = BatchSchedule::new(visible, limit, &remaining, &reinstalled);
    let batch = schedule.next().unwrap_or_default();
    if number == 1 && batch.len() == remaining.len() {
        return Ok(Graph::default());
    }
    announce(&batch, &format!("Starting batch {number} of the update"), topology, ids)
}

/// Plans one event for each of these instances. They thereby become the [`Phase::instances`] of the stored phase.
pub(super) fn announce(
    instances: &[&str],
    text: &str,
    topology: &Topology,
    ids: &mut dyn IdSource,
) -> Result<Graph, PlanError> {
    let event = |id: &str| Ok(vec![vec![StepBuilder::new(topology, id).event(text)]]);
    let order = InstanceOrder::Parallel;
    build_ordered_graph(order, OnFailure::Retry, instances, topology, ids, event)
}
