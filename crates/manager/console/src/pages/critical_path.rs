//! Finds the chain of operations that determined how long an execution took. This module does no I/O.

use std::collections::{HashMap, HashSet};

use conclave_model::stored::{self, TaskParameters};
use conclave_model::{Operation, OperationId};
use jiff::Timestamp;

/// The type of the tasks that run an operation. The others only structure the graph or report progress.
pub(super) const OPERATION_TYPE: &str = "RemoteWorkflowTask";

/// Returns the subgraph that contains a task.
fn parent(task: &Operation) -> Option<OperationId> {
    let parameters: TaskParameters<'_> = stored::read(&task.parameters);
    let id = parameters.parent.or(parameters.containing_subgraph)?;
    id.parse().ok().map(OperationId)
}

/// Returns the operation that ended last, the one for which it waited longest, and so on.
pub(super) fn critical_path(tasks: &[Operation]) -> HashSet<OperationId> {
    let by_id: HashMap<_, _> = tasks.iter().map(|task| (task.id, task)).collect();
    let mut members = HashMap::<_, Vec<_>>::new();
    for task in tasks {
        members.entry(parent(task)).or_default().push(task.id);
    }
    // A task waits for its own dependencies, and for those of the subgraphs around it.
    let waits_for = |task: &Operation| {
        let enclosing = std::iter::successors(Some(task), |task| by_id.get(&parent(task)?).copied());
        Vec::from_iter(enclosing.take(tasks.len()).flat_map(|task| task.dependencies.clone()))
    };
    let has_run = |task: &&Operation| task.type_name == OPERATION_TYPE && task.started_at.is_some();
    let end = |task: &&Operation| task.ended_at.map_or(Timestamp::MAX, |at| at.0);
    let mut path = HashSet::new();
    let mut current = tasks.iter().filter(has_run).max_by_key(end);
    while let Some(operation) = current.filter(|operation| path.insert(operation.id)) {
        let mut pending = waits_for(operation);
        let mut seen = HashSet::new();
        let mut nearest = Vec::new();
        while let Some(id) = pending.pop() {
            match by_id.get(&id).filter(|_| seen.insert(id)) {
                Some(task) if has_run(task) => nearest.push(*task),
                Some(task) => pending.extend(
                    waits_for(task)
                        .iter()
                        .chain(members.get(&Some(id)).into_iter().flatten()),
                ),
                None => {}
            }
        }
        current = nearest.into_iter().max_by_key(end);
    }
    path
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn id(number: u8) -> String {
        format!("00000000-0000-0000-0000-{number:012}")
    }

    /// `seconds` are the start and end of an operation. A task without them is a subgraph.
    fn task(number: u8, parent: Option<u8>, dependencies: &[u8], seconds: Option<(u8, u8)>) -> Operation {
        let time = |second: u8| format!("2026-01-01T00:00:{second:02}Z");
        let task = json!({
            "id": id(number), "name": "", "type": if seconds.is_some() { OPERATION_TYPE } else { "SubgraphTask" },
            "state": "succeeded", "tasks_graph_id": id(0), "tenant_name": "a", "attempt": 1, "created_at": time(0),
            "dependencies": Vec::from_iter(dependencies.iter().copied().map(id)),
            "parameters": {"parent": parent.map(id)},
            "started_at": seconds.map(|span| time(span.0)), "ended_at": seconds.map(|span| time(span.1)),
        });
        serde_json::from_value(task).unwrap()
    }

    #[test]
    fn the_path_follows_the_slowest_dependency_and_skips_unrelated_operations() {
        let tasks = [
            task(1, None, &[], None),
            task(2, Some(1), &[], Some((0, 2))),
            task(3, Some(1), &[2], Some((2, 9))),
            task(4, None, &[], Some((0, 5))),
            task(5, None, &[], Some((0, 10))),
            task(6, None, &[1, 4], None),
            task(7, Some(6), &[], Some((11, 20))),
        ];
        assert_eq!(critical_path(&tasks), [tasks[1].id, tasks[2].id, tasks[6].id].into());
        let cycle = [task(1, Some(1), &[2], Some((0, 1))), task(2, None, &[1], Some((0, 2)))];
        assert_eq!(critical_path(&cycle).len(), 2);
    }
}
