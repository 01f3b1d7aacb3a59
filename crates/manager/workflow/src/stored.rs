//! The JSON format of a task in the database. The ID, state and dependencies have separate columns.

use conclave_types::{OperationId, OperationState};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::graph::{Milestone, OnFailure, Task, TaskKind};

#[derive(Serialize, Deserialize)]
struct StoredTask {
    #[serde(flatten)]
    kind: TaskKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    parent: Option<OperationId>,
    /// Absent in format 1, in which an operation had `ignore_failure` instead.
    on_failure: Option<OnFailure>,
    #[serde(default, skip_serializing)]
    ignore_failure: bool,
}

/// Legacy task kinds from before milestones, each with a single state or event.
#[derive(Deserialize)]
#[serde(tag = "task")]
enum LegacyTaskKind {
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

/// A stored task cannot be parsed, because a later version wrote it or the data is corrupt.
#[derive(Debug, thiserror::Error)]
#[error("this version does not recognize the task: {0}")]
pub struct UnreadableTask(#[from] serde_json::Error);

impl Task {
    /// Serializes the fields that have no separate column.
    ///
    /// # Errors
    /// Fails if a value cannot be represented as JSON.
    pub fn to_stored(&self) -> Result<Value, UnreadableTask> {
        Ok(serde_json::to_value(StoredTask {
            kind: self.kind.clone(),
            parent: self.parent,
            on_failure: Some(self.on_failure),
            ignore_failure: false,
        })?)
    }

    /// Parses the output of [`Self::to_stored`], or format 1. The other arguments come from separate columns.
    ///
    /// # Errors
    /// Fails if the value is in neither format.
    pub fn from_stored(
        id: OperationId,
        state: OperationState,
        dependencies: Vec<OperationId>,
        stored: Value,
        failure: Option<String>,
    ) -> Result<Self, UnreadableTask> {
        let stored: StoredTask = serde_json::from_value(upgrade_legacy(stored)?)?;
        let legacy_on_failure = if stored.ignore_failure {
            OnFailure::Ignore
        } else {
            OnFailure::Retry
        };
        Ok(Self {
            id,
            kind: stored.kind,
            dependencies,
            parent: stored.parent,
            on_failure: stored.on_failure.unwrap_or(legacy_on_failure),
            state,
            failure,
            has_unknown_outcome: false,
        })
    }
}

fn upgrade_legacy(mut stored: Value) -> Result<Value, UnreadableTask> {
    if !["SetState", "NodeEvent"].iter().any(|legacy| stored["task"] == *legacy) {
        return Ok(stored);
    }
    let (instance, node, milestone) = match LegacyTaskKind::deserialize(&stored)? {
        LegacyTaskKind::SetState { instance, node, state } => (instance, node, Milestone::State(state)),
        LegacyTaskKind::NodeEvent {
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
    fn stored_task_round_trips() {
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
