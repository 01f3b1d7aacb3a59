//! Builds the events and error messages of tasks, with Cloudify's wording.

use serde_json::Value;

use crate::engine::{Failure, FailureKind, Settings};
use crate::graph::{OnFailure, OperationTask, Task, TaskKind};

const FAILED: &str = "Task failed: ";
/// Separates the error message from the traceback in a failure's text.
const TRACEBACK: &str = "\nTraceback of ";
/// The first line of a Python traceback.
const PYTHON_TRACEBACK_HEADING: &str = "Traceback (most recent call last):\n";

/// An event to be recorded.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskEvent {
    /// Such as `task_started` or `workflow_node_event`.
    pub event_type: &'static str,
    pub message: String,
    /// `interface.operation`, for operation events.
    pub operation: Option<String>,
    /// The node instance and its node.
    pub instance: Option<(String, String)>,
    /// Source and target, for relationship operations.
    pub relationship: Option<(String, String)>,
    /// The error causes, for failures.
    pub causes: Option<Value>,
}

impl TaskEvent {
    fn of_task(event_type: &'static str, message: String, call: &OperationTask) -> Self {
        Self {
            event_type,
            message,
            operation: Some(call.operation.clone()),
            instance: Some((call.instance.clone(), call.node.clone())).filter(|(instance, _)| !instance.is_empty()),
            relationship: call
                .relationship
                .as_ref()
                .map(|relationship| (relationship.source.clone(), relationship.target.clone())),
            causes: None,
        }
    }
}

/// Returns the event that a workflow sends about a node instance.
pub fn node_event(instance: &str, node: &str, message: &str, settings: &Settings) -> TaskEvent {
    TaskEvent {
        event_type: "workflow_node_event",
        message: format!("{message}{}", dry_run_suffix(settings)),
        operation: None,
        instance: Some((instance.to_owned(), node.to_owned())),
        relationship: None,
        causes: None,
    }
}

/// Returns the events for the start of an operation.
pub fn started(call: &OperationTask, settings: &Settings) -> [TaskEvent; 2] {
    let suffix = suffix(call, settings);
    let sending = format!("Sending task '{}'{suffix}", call.function);
    let started = format!("Task started '{}'{suffix}", call.function);
    [
        TaskEvent::of_task("sending_task", sending, call),
        TaskEvent::of_task("task_started", started, call),
    ]
}

/// Returns the event for a successful operation.
pub fn succeeded(call: &OperationTask, result: &Value, settings: &Settings) -> TaskEvent {
    let result_text = match result {
        Value::Null => String::new(),
        Value::String(text) => format!(" - {text}"),
        other => format!(" - {other}"),
    };
    let message = format!(
        "Task succeeded '{}'{result_text}{}",
        call.function,
        suffix(call, settings)
    );
    TaskEvent::of_task("task_succeeded", message, call)
}

/// Returns the event for a failed attempt. `will_retry` is whether another attempt follows.
pub fn failed(call: &OperationTask, failure: &Failure, will_retry: bool, settings: &Settings) -> TaskEvent {
    let (event_type, verb) = match failure.kind {
        FailureKind::Retry if call.waits_by_retrying() => ("workflow_node_event", "continues"),
        FailureKind::Retry if will_retry => ("task_rescheduled", "rescheduled"),
        _ => ("task_failed", "failed"),
    };
    let message = format!(
        "Task {verb} '{}' -> {}{}",
        call.function,
        failure.text,
        suffix(call, settings)
    );
    TaskEvent {
        causes: Some(failure.causes.clone()),
        ..TaskEvent::of_task(event_type, message, call)
    }
}

/// Formats an error message with the name of the failed task.
pub(crate) fn summary(call: &OperationTask, message: &str) -> String {
    format!("{FAILED}{}: {message}", task(call))
}

fn task(call: &OperationTask) -> String {
    format!("{} ({}:{})", call.function, call.instance, call.operation)
}

/// Formats a final failure: the task, the causes and their tracebacks.
pub(crate) fn failure_text(call: &OperationTask, failure: &Failure) -> String {
    let causes = failure.causes.as_array().map_or(&[][..], Vec::as_slice);
    let text = |cause: &Value, key: &str| cause[key].as_str().unwrap_or_default().to_owned();
    let lines = causes
        .iter()
        .map(|cause| format!("{} `{}`", text(cause, "type"), text(cause, "message")));
    let mut lines: Vec<String> = lines.collect();
    if lines.is_empty() {
        lines.push(failure.text.clone());
    }
    let mut failure_text = summary(call, &lines.join("\n"));
    let tracebacks = causes.iter().map(|cause| text(cause, "traceback"));
    let frames: Vec<String> = tracebacks
        .map(|traceback| {
            traceback
                .trim_start_matches(PYTHON_TRACEBACK_HEADING)
                .trim_end()
                .to_owned()
        })
        .filter(|location| !location.is_empty())
        .collect();
    if !frames.is_empty() {
        failure_text += &format!(
            "{TRACEBACK}{} (most recent call last):\n{}",
            task(call),
            frames.join("\n")
        );
    }
    failure_text
}

/// Returns the message of a failure's text.
pub(crate) fn without_traceback(failure: &str) -> &str {
    failure.split(TRACEBACK).next().unwrap_or_default()
}

/// Formats an execution's error. A single failure is returned in full. For several failures, it lists every message but
/// only the first one's traceback.
pub(crate) fn all_failures(failures: &[String]) -> String {
    if let [one] = failures {
        return one.clone();
    }
    let message = |failure: &String| without_traceback(failure).trim_start_matches(FAILED).to_owned();
    let lines: Vec<String> = failures.iter().map(message).collect();
    let first = failures.first().and_then(|failure| failure.split_once(TRACEBACK));
    let location = first.map_or_else(String::new, |(_, location)| format!("{TRACEBACK}{location}"));
    format!("{} operation errors:\n{}{location}", failures.len(), lines.join("\n"))
}

/// Returns the event for an ignored failure, if the task's policy calls for one.
pub(crate) fn failure_ignored(task: &Task) -> Option<TaskEvent> {
    match (&task.kind, task.on_failure) {
        (TaskKind::Operation(call), OnFailure::Ignore) => {
            let message = format!("Ignoring task {} failure", call.function);
            Some(TaskEvent::of_task("workflow_node_event", message, call))
        }
        _ => None,
    }
}

fn dry_run_suffix(settings: &Settings) -> &'static str {
    if settings.is_dry_run { " (dry run)" } else { "" }
}

fn suffix(call: &OperationTask, settings: &Settings) -> String {
    let retry = match call.max_retries.unwrap_or(settings.max_retries) {
        _ if call.retry_number == 0 => String::new(),
        limit if limit < 0 => format!(" [retry {}]", call.retry_number),
        limit => format!(" [retry {}/{limit}]", call.retry_number),
    };
    format!("{}{retry}", dry_run_suffix(settings))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::FailureKind;

    fn failure(causes: Value) -> Failure {
        Failure {
            is_outcome_unknown: false,
            kind: FailureKind::NonRecoverable,
            retry_after: None,
            text: "E: no".into(),
            error: Value::Null,
            causes,
        }
    }

    #[test]
    fn error_includes_causes_and_traceback() {
        let call: OperationTask = serde_json::from_value(json!({
            "operation": "i.create",
            "instance": "a_1",
            "node": "a",
            "relationship": null,
            "plugin": "p",
            "function": "p.f",
            "executor": "auto",
            "inputs": {},
            "has_functions": false,
            "max_retries": null,
            "retry_interval": null,
            "timeout": null,
            "timeout_recoverable": false,
            "retry_number": 0,
            "retried_task": null,
            "execute_after_ms": 0,
        }))
        .unwrap();
        let traceback = "Traceback (most recent call last):\n  File \"f.py\", line 1\nKeyError: 'x'";
        let causes = json!([
            {"type": "KeyError", "message": "'x'", "traceback": traceback},
            {"type": "E", "message": "no", "traceback": ""},
        ]);
        let first = failure_text(&call, &failure(causes));
        let message = "p.f (a_1:i.create): KeyError `'x'`\nE `no`";
        let location =
            "Traceback of p.f (a_1:i.create) (most recent call last):\n  File \"f.py\", line 1\nKeyError: 'x'";
        assert_eq!(first, format!("Task failed: {message}\n{location}"));
        assert_eq!(all_failures(std::slice::from_ref(&first)), first);
        let second = failure_text(&call, &failure(json!([])));
        assert_eq!(
            all_failures(&[first, second]),
            format!("2 operation errors:\n{message}\np.f (a_1:i.create): E: no\n{location}")
        );
    }
}
