//! The form in which a task stands in the record, beside its id, its state and what it depends on.

use conclave_types::{OperationId, OperationState};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::graph::{Milestone, OnFailure, Task, TaskKind};

#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    kind: TaskKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    parent: Option<OperationId>,
    /// Absent in what format 1 has stored: there an operation said `ignore_failure`.
    on_failure: Option<OnFailure>,
    #[serde(default, skip_serializing)]
    ignore_failure: bool,
}

/// Before there were milestones, a task had one state or event.
#[derive(Deserialize)]
#[serde(tag = "task")]
enum Former {
    SetState {
        instance: String,
        node: String,
        state: String,
    },
    NodeEvent {
        instance: String,
        node: String,
        message: String,
    },
}

/// A stored task cannot be read: it was made by a later version, or the record is damaged.
#[derive(Debug, thiserror::Error)]
#[error("this version does not recognize the task: {0}")]
pub struct UnreadableTask(#[from] serde_json::Error);

impl Task {
    /// All of a task that has no column of its own.
    ///
    /// # Errors
    /// When a value has no JSON form.
    pub fn to_stored(&self) -> Result<Value, UnreadableTask> {
        Ok(serde_json::to_value(Stored {
            kind: self.kind.clone(),
            parent: self.parent,
            on_failure: Some(self.on_failure),
            ignore_failure: false,
        })?)
    }

    /// What [`Self::to_stored`] made, or format 1. The rest has columns of its own.
    ///
    /// # Errors
    /// When it is neither.
    pub fn from_stored(
        id: OperationId,
        state: OperationState,
        dependencies: Vec<OperationId>,
        stored: Value,
        failure: Option<String>,
    ) -> Result<Self, UnreadableTask> {
        let stored: Stored = serde_json::from_value(up_to_date(stored)?)?;
        let of_format_1 = if stored.ignore_failure {
            OnFailure::Ignore
        } else {
            OnFailure::Retry
        };
        Ok(Self {
            id,
            kind: stored.kind,
            dependencies,
            parent: stored.parent,
            on_failure: stored.on_failure.unwrap_or(of_format_1),
            state,
            failure,
        })
    }
}

fn up_to_date(mut stored: Value) -> Result<Value, UnreadableTask> {
    if !["SetState", "NodeEvent"].iter().any(|former| stored["task"] == *former) {
        return Ok(stored);
    }
    let (instance, node, milestone) = match Former::deserialize(&stored)? {
        Former::SetState { instance, node, state } => (instance, node, Milestone::State(state)),
        Former::NodeEvent {
            instance,
            node,
            message,
        } => (instance, node, Milestone::Event(message)),
    };
    let kind = TaskKind::Milestones {
        instance,
        node,
        milestones: vec![milestone],
    };
    if let (Value::Object(all), Value::Object(kind)) = (&mut stored, serde_json::to_value(kind)?) {
        all.extend(kind);
    }
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use uuid::Uuid;

    use super::*;

    fn read(stored: Value) -> Task {
        let id = OperationId(Uuid::from_u128(1));
        Task::from_stored(id, OperationState::Pending, Vec::new(), stored, None).unwrap()
    }

    #[test]
    fn a_task_of_format_1_is_read() {
        let stored = json!({
            "task": "Operation", "operation": "cloudify.interfaces.lifecycle.create", "instance": "a_1", "node": "a",
            "relationship": null, "plugin": "script", "function": "script_runner.tasks.run",
            "executor": "central_deployment_agent", "inputs": {"script_path": "a.sh"}, "has_functions": false,
            "max_retries": null, "retry_interval": null, "timeout": null, "timeout_recoverable": false,
            "ignore_failure": true, "retry_number": 0, "retried_task": null, "execute_after_ms": 0,
        });
        let task = read(stored);
        assert_eq!(task.on_failure, OnFailure::Ignore);
        assert!(matches!(&task.kind, TaskKind::Operation(call) if call.placement == crate::Placement::Central));
        assert_eq!(read(task.to_stored().unwrap()), task);
    }

    #[test]
    fn what_is_stored_is_read_as_it_was() {
        let task = Task {
            parent: Some(OperationId(Uuid::from_u128(2))),
            on_failure: OnFailure::Continue,
            ..read(json!({"task": "NodeEvent", "instance": "a_1", "node": "a", "message": "x"}))
        };
        let TaskKind::Milestones { milestones, .. } = &task.kind else {
            panic!("{task:?}")
        };
        assert_eq!(*milestones, [Milestone::Event("x".into())]);
        assert_eq!(read(task.to_stored().unwrap()), task);
        assert!(
            Task::from_stored(
                task.id,
                OperationState::Pending,
                Vec::new(),
                json!({"task": "Dance"}),
                None
            )
            .is_err()
        );
    }
}
