//! Initializes the engine from a new or stored graph.

use std::collections::{BTreeSet, HashMap, HashSet};

use conclave_types::{OperationId, OperationState};

use super::{Engine, instance};
use crate::graph::{Graph, SubgraphTask, Task, TaskKind};
use crate::report;

impl Engine {
    pub(super) fn load(&mut self, graph: Graph) {
        let retries: HashMap<OperationId, OperationId> = graph
            .tasks
            .iter()
            .filter_map(|task| Some((retried(task)?, task.id)))
            .collect();
        let parents: HashMap<OperationId, OperationId> = graph
            .tasks
            .iter()
            .filter_map(|task| Some((task.id, task.parent?)))
            .collect();
        // A task that waits for part of a retried lifecycle waits for the retry instead.
        let retry_of = |id: &OperationId| retries.get(id).or_else(|| retries.get(parents.get(id)?));
        let latest = |mut id: OperationId| {
            while let Some(next) = retry_of(&id) {
                id = *next;
            }
            id
        };
        let is_finished = |task: &Task| {
            let is_ignored = task.state == OperationState::Failed && task.on_failure.is_ignored();
            task.state == OperationState::Succeeded || is_ignored
        };
        let mut finished = HashSet::new();
        for task in &graph.tasks {
            // The remaining tasks of a finished subgraph never run.
            if is_finished(task) || task.parent.is_some_and(|parent| finished.contains(&parent)) {
                finished.insert(task.id);
            }
        }
        let started: HashSet<OperationId> = graph
            .tasks
            .iter()
            .filter(|task| task.state == OperationState::Started)
            .map(|task| task.id)
            .collect();
        let mut preceding: HashMap<OperationId, Vec<OperationId>> = HashMap::new();
        for task in graph.tasks.iter().filter(|task| !finished.contains(&task.id)) {
            if let TaskKind::Subgraph(SubgraphTask {
                precedes: Some(next), ..
            }) = &task.kind
            {
                preceding.entry(latest(*next)).or_default().push(task.id);
            }
        }
        let mut order = Vec::new();
        let mut failed = Vec::new();
        for mut task in graph.tasks {
            if finished.contains(&task.id) {
                if task.state == OperationState::Failed {
                    self.note_ignored_failure(instance(&task), stored_failure(&task), task.has_unknown_outcome);
                }
                continue;
            }
            if retry_of(&task.id).is_some() {
                continue;
            }
            let open = task.dependencies.iter().filter(|id| !finished.contains(id));
            let open = open.map(|id| latest(*id)).filter(|id| !finished.contains(id));
            let open: BTreeSet<OperationId> = open.chain(preceding.remove(&task.id).unwrap_or_default()).collect();
            for dependency in &open {
                self.dependents.entry(*dependency).or_default().push(task.id);
            }
            let mut blockers = open.len();
            if let Some(parent) = task.parent {
                self.members.entry(parent).or_default().push(task.id);
                blockers += usize::from(!started.contains(&parent));
            }
            if task.state == OperationState::Failed {
                failed.push((task.parent, stored_failure(&task), task.has_unknown_outcome));
            } else if !matches!(task.kind, TaskKind::Subgraph(_)) {
                if task.state == OperationState::Started {
                    self.interrupted.insert(task.id);
                }
                task.state = OperationState::Pending;
            }
            order.push(task.id);
            self.insert(task, blockers);
        }
        for (parent, members) in &self.members {
            if let Some(entry) = self.tasks.get_mut(parent) {
                entry.open = members.len();
            }
        }
        for (parent, reason, is_outcome_unknown) in failed {
            match parent.and_then(|parent| self.tasks.get_mut(&parent)) {
                None => self.errors.push(reason),
                Some(subgraph) => {
                    subgraph.failure.get_or_insert(reason);
                    subgraph.task.has_unknown_outcome |= is_outcome_unknown;
                }
            }
        }
        for id in order {
            let Some(entry) = self.tasks.get(&id) else { continue };
            let blockers = entry.blockers;
            let state = entry.task.state;
            let parent = entry.task.parent;
            // Only subgraphs are still in the started state here. They are queued so that the next step checks whether
            // they have finished.
            if state == OperationState::Started {
                self.count_running(parent, 1);
                self.make_ready(id);
            } else if state == OperationState::Pending && blockers == 0 && !self.is_failing(parent) {
                self.make_ready(id);
            }
        }
    }
}

/// Returns the error of a task that failed in an earlier run.
fn stored_failure(task: &Task) -> String {
    let reason = task.failure.clone();
    let reason = reason.unwrap_or_else(|| format!("{} failed earlier", task.kind.name()));
    match &task.kind {
        TaskKind::Operation(call) => report::summary(call, &reason),
        _ => reason,
    }
}

/// Returns the previous attempt of a task.
fn retried(task: &Task) -> Option<OperationId> {
    match &task.kind {
        TaskKind::Operation(call) => call.retried_task,
        TaskKind::Subgraph(subgraph) => subgraph.retried_task,
        _ => None,
    }
}
