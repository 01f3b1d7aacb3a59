//! The engine's input and output types.

use conclave_types::{OperationId, OperationState};
use serde_json::Value;

use crate::graph::{CheckResultLocation, OperationTask, Task};
use crate::report::TaskEvent;

/// Default retry settings for operations, and options for the entire run.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// Maximum number of retries; -1 means unlimited.
    pub max_retries: i64,
    /// Seconds between attempts.
    pub retry_interval: f64,
    /// Maximum number of retries of an instance's failed lifecycle; -1 means unlimited.
    pub lifecycle_retries: i64,
    /// Seconds for which independent tasks continue after the first failure.
    pub wait_after_fail: f64,
    /// Whether operations are only reported, without running them or changing anything.
    pub is_dry_run: bool,
}

/// Whether a failed operation may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The operation is retried while attempts remain.
    Recoverable,
    /// The operation is never retried.
    NonRecoverable,
    /// The operation requested a retry.
    Retry,
}

/// The failure of an operation.
#[derive(Debug, Clone, PartialEq)]
pub struct Failure {
    pub kind: FailureKind,
    /// Whether the failure says nothing about the resource, because the operation timed out or could not run.
    pub is_outcome_unknown: bool,
    /// Seconds until the next attempt, if the operation specified a delay.
    pub retry_after: Option<f64>,
    /// `<Type>: <message>`.
    pub text: String,
    /// The error as it is stored.
    pub error: Value,
    /// The error causes for the event.
    pub causes: Value,
}

/// A task's new state, with its result or error.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskStateChange {
    pub task: OperationId,
    pub state: OperationState,
    pub result: Option<Value>,
    pub error: Option<Value>,
}

/// A node instance's new state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceStateChange {
    pub instance: String,
    pub state: String,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq)]
pub struct CheckResult {
    /// The location where the result is stored.
    pub location: CheckResultLocation,
    /// An object with the keys `ok`, `timestamp`, `task` and `result`, and `unknown` if the check could not run.
    pub value: Value,
}

/// Changes that must be recorded in one transaction.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Step {
    /// New states of tasks, in order.
    pub changes: Vec<TaskStateChange>,
    /// New tasks for operation retries and lifecycle retries.
    pub retries: Vec<Task>,
    /// New states of instances, in order.
    pub instances: Vec<InstanceStateChange>,
    pub check_results: Vec<CheckResult>,
    /// Events, in order.
    pub events: Vec<TaskEvent>,
    /// Operations to run once this step is recorded.
    pub started: Vec<OperationId>,
}

impl Step {
    /// Returns whether there is nothing to record.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(super) fn change(&mut self, task: OperationId, state: OperationState) {
        self.changes.push(TaskStateChange {
            task,
            state,
            result: None,
            error: None,
        });
    }
}

/// The outcome of a graph or a workflow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GraphOutcome {
    /// All tasks completed.
    Succeeded,
    /// The graph failed with this message.
    Failed(String),
}

/// Returns a check's result in Cloudify's format, or `None` if the operation is not a check.
pub(super) fn check_result(call: &OperationTask, ok: bool, result: &Value, now_ms: i64) -> Option<CheckResult> {
    let location = call.check_result.clone()?;
    // The conversion succeeds for any real clock value.
    let timestamp = jiff::Timestamp::from_millisecond(now_ms)
        .unwrap_or_default()
        .to_string();
    let value = serde_json::json!({"ok": ok, "timestamp": timestamp, "task": call.function, "result": result});
    Some(CheckResult { location, value })
}
