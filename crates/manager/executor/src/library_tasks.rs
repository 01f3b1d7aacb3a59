//! Converts tasks from the format of Cloudify's Python library to this manager's types. This module does no I/O.

use conclave_operations::OperationError;
use conclave_store::RecordedOperation;
use conclave_types::OperationState;
use conclave_workflow::{
    Failure, FailureKind, OperationTask, Placement, RelationshipSide, Settings, TaskEvent, report,
};
use serde_json::{Map, Value};

/// The queue for operations that run on a manager.
const MANAGEMENT_QUEUE: &str = "cloudify.management";

/// Parses a worker message into an operation (docs/development/operation-protocol.md#the-context).
///
/// # Errors
/// Fails if the context has no `task_name`.
pub(crate) fn task(mut kwargs: Map<String, Value>, target: Option<&str>) -> Result<OperationTask, OperationError> {
    let context = kwargs.shift_remove("__cloudify_context").unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let function = text(&context["task_name"]);
    if function.is_empty() {
        return Err(OperationError::non_recoverable(
            "the workflow asks for an operation whose __cloudify_context has no task_name",
        ));
    }
    let instance = text(&context["node_id"]);
    let executor = text(&context["executor"]);
    let related = &context["related"];
    let relationship = related["node_id"].as_str().map(|other| {
        let is_target = related["is_target"] == Value::Bool(false);
        let (source, target) = if is_target {
            (other, &*instance)
        } else {
            (&*instance, other)
        };
        RelationshipSide {
            source: source.to_owned(),
            target: target.to_owned(),
            is_target,
        }
    });
    let placement = match target {
        Some(agent) if agent != MANAGEMENT_QUEUE => Placement::Host(agent.to_owned()),
        _ => Placement::of(&executor, &instance, context["host_id"].as_str()),
    };
    let operation = &context["operation"];
    Ok(OperationTask {
        operation: text(&operation["name"]),
        node: text(&context["node_name"]),
        instance,
        relationship,
        plugin: text(&context["plugin"]["name"]),
        function,
        executor,
        placement,
        inputs: Value::Object(kwargs),
        has_functions: context["has_intrinsic_functions"] == Value::Bool(true),
        installed_values: None,
        max_retries: operation["max_retries"].as_i64(),
        retry_interval: None,
        timeout: context["timeout"].as_f64().filter(|seconds| *seconds > 0.0),
        timeout_recoverable: context["timeout_recoverable"] == Value::Bool(true),
        until_true: false,
        check_result: None,
        retry_number: operation["retry_number"].as_i64().unwrap_or(0),
        retried_task: None,
        execute_after_ms: 0,
    })
}

/// An operation's state change, as reported by the Python library.
#[derive(Debug, Clone, Default)]
pub struct OperationUpdate {
    /// The new state.
    pub state: Option<OperationState>,
    /// The return value.
    pub result: Option<Value>,
    /// The error message.
    pub exception: Option<String>,
    /// The causes of the error.
    pub causes: Option<Value>,
}

/// Returns the event for a stored task's state change, if it has one. The start of an operation is reported separately,
/// when the operation is dispatched.
pub(crate) fn state_change_event(
    stored: &RecordedOperation,
    to: OperationState,
    update: &OperationUpdate,
    settings: &Settings,
) -> Option<TaskEvent> {
    let arguments = &stored.parameters["task_kwargs"];
    let text = |key: &str| arguments[key].as_str();
    match (stored.type_name.as_str(), to) {
        ("SendNodeEventTask", OperationState::Succeeded) => {
            let node = stored.node.as_deref().unwrap_or_default();
            Some(report::node_event(
                text("node_instance_id")?,
                node,
                text("event")?,
                settings,
            ))
        }
        ("RemoteWorkflowTask", OperationState::Succeeded) => {
            let call = task(arguments["kwargs"].as_object()?.clone(), None).ok()?;
            let result = stored.result.as_ref().or(update.result.as_ref());
            Some(report::succeeded(&call, result.unwrap_or(&Value::Null), settings))
        }
        ("RemoteWorkflowTask", OperationState::Failed | OperationState::Rescheduled) => {
            let call = task(arguments["kwargs"].as_object()?.clone(), None).ok()?;
            let is_retry = to == OperationState::Rescheduled;
            Some(report::failed(
                &call,
                &failure(stored, update, is_retry),
                is_retry,
                settings,
            ))
        }
        _ => None,
    }
}

/// Builds a failure from the error that the operation stored, falling back to the one that the library reported.
fn failure(stored: &RecordedOperation, update: &OperationUpdate, is_retry: bool) -> Failure {
    let error = stored.error.clone().unwrap_or_default();
    let stored_error = error["exception_type"].as_str().zip(error["message"].as_str());
    let reported = || update.exception.clone().unwrap_or_default();
    let causes = &error["known_exception_type_kwargs"]["causes"];
    Failure {
        is_outcome_unknown: false,
        kind: if is_retry {
            FailureKind::Retry
        } else {
            FailureKind::Recoverable
        },
        retry_after: None,
        text: stored_error.map_or_else(reported, |(kind, message)| format!("{kind}: {message}")),
        causes: Some(causes)
            .filter(|causes| !causes.is_null())
            .or(update.causes.as_ref())
            .cloned()
            .unwrap_or_default(),
        error,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(context: Value, target: Option<&str>) -> Result<OperationTask, OperationError> {
        let kwargs = json!({"script_path": "a.sh", "__cloudify_context": context});
        task(kwargs.as_object().unwrap().clone(), target)
    }

    #[test]
    fn node_instance_operation_is_parsed() {
        let context = json!({
            "task_name": "p.f", "node_id": "a_1", "node_name": "a", "plugin": {"name": "p"}, "executor": "auto",
            "host_id": null, "operation": {"name": "i.o", "retry_number": 2, "max_retries": 5}, "timeout": null,
        });
        let task = read(context, Some(MANAGEMENT_QUEUE)).unwrap();
        assert_eq!(
            (task.function.as_str(), task.instance.as_str(), task.retry_number),
            ("p.f", "a_1", 2)
        );
        assert_eq!(
            (task.inputs, task.placement),
            (json!({"script_path": "a.sh"}), Placement::Central)
        );
        assert!(read(json!({}), None).unwrap_err().message.contains("task_name"));
    }

    #[test]
    fn hosted_operation_runs_on_a_host_regardless_of_queue() {
        let context = json!({"task_name": "p.f", "node_id": "a_1", "executor": "auto", "host_id": "vm_1"});
        let placement = |target| read(context.clone(), target).unwrap().placement;
        assert_eq!(placement(Some(MANAGEMENT_QUEUE)), Placement::Host("vm_1".into()));
        assert_eq!(placement(Some("vm_2")), Placement::Host("vm_2".into()));
    }

    #[test]
    fn relationship_source_and_target_are_distinguished() {
        let side = |is_target: bool| {
            let context =
                json!({"task_name": "p.f", "node_id": "a_1", "related": {"node_id": "b_1", "is_target": is_target}});
            read(context, None).unwrap().relationship.unwrap()
        };
        let of_source = side(true);
        let of_target = side(false);
        assert_eq!((of_source.source.as_str(), of_source.is_target), ("a_1", false));
        assert_eq!((of_target.source.as_str(), of_target.is_target), ("b_1", true));
    }
}
