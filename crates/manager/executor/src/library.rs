//! Tasks as Cloudify's library describes them, in this manager's terms. Pure.

use conclave_operations::OperationError;
use conclave_store::RecordedOperation;
use conclave_types::OperationState;
use conclave_workflow::{Failure, FailureKind, Note, OperationTask, Placement, RelationshipSide, Settings, report};
use serde_json::{Map, Value};

/// The queue of operations that managers run.
const MANAGEMENT: &str = "cloudify.management";

/// The operation that a worker's message means (docs/reference/operation-protocol.md#the-context).
///
/// # Errors
/// What is wrong with it.
pub(crate) fn task(mut kwargs: Map<String, Value>, target: Option<&str>) -> Result<OperationTask, OperationError> {
    let context = kwargs.shift_remove("__cloudify_context").unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let function = text(&context["task_name"]);
    if function.is_empty() {
        return Err(OperationError::non_recoverable(
            "the workflow asks for an operation whose __cloudify_context has no task_name",
        ));
    }
    let (instance, executor) = (text(&context["node_id"]), text(&context["executor"]));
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
        Some(agent) if agent != MANAGEMENT => Placement::Host(agent.to_owned()),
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
        max_retries: operation["max_retries"].as_i64(),
        retry_interval: None,
        timeout: context["timeout"].as_f64().filter(|seconds| *seconds > 0.0),
        timeout_recoverable: context["timeout_recoverable"] == Value::Bool(true),
        until_true: false,
        finding: None,
        retry_number: operation["retry_number"].as_i64().unwrap_or(0),
        retried_task: None,
        is_reset: false,
        execute_after_ms: 0,
    })
}

/// What the library says of the end of an operation.
#[derive(Debug, Clone, Default)]
pub struct OperationUpdate {
    /// Its new state.
    pub state: Option<OperationState>,
    /// What it gave.
    pub result: Option<Value>,
    /// What went wrong.
    pub exception: Option<String>,
    /// What led to that.
    pub causes: Option<Value>,
}

/// What people read when a stored task gets into another state. The beginning of an operation is reported when it is handed over.
pub(crate) fn note(
    stored: &RecordedOperation,
    to: OperationState,
    update: &OperationUpdate,
    settings: &Settings,
) -> Option<Note> {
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

/// As its operation has said it, or else the library.
fn failure(stored: &RecordedOperation, update: &OperationUpdate, is_retry: bool) -> Failure {
    let error = stored.error.clone().unwrap_or_default();
    let own = error["exception_type"].as_str().zip(error["message"].as_str());
    let said = || update.exception.clone().unwrap_or_default();
    let causes = &error["known_exception_type_kwargs"]["causes"];
    Failure {
        kind: if is_retry {
            FailureKind::Retry
        } else {
            FailureKind::Recoverable
        },
        retry_after: None,
        text: own.map_or_else(said, |(kind, message)| format!("{kind}: {message}")),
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
    fn an_operation_of_an_instance_is_read() {
        let context = json!({
            "task_name": "p.f", "node_id": "a_1", "node_name": "a", "plugin": {"name": "p"}, "executor": "auto",
            "host_id": null, "operation": {"name": "i.o", "retry_number": 2, "max_retries": 5}, "timeout": null,
        });
        let task = read(context, Some(MANAGEMENT)).unwrap();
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
    fn what_belongs_on_a_host_does_so_whatever_the_queue() {
        let context = json!({"task_name": "p.f", "node_id": "a_1", "executor": "auto", "host_id": "vm_1"});
        let placement = |target| read(context.clone(), target).unwrap().placement;
        assert_eq!(placement(Some(MANAGEMENT)), Placement::Host("vm_1".into()));
        assert_eq!(placement(Some("vm_2")), Placement::Host("vm_2".into()));
    }

    #[test]
    fn both_ends_of_a_relationship_are_told_apart() {
        let side = |is_target: bool| {
            let context =
                json!({"task_name": "p.f", "node_id": "a_1", "related": {"node_id": "b_1", "is_target": is_target}});
            read(context, None).unwrap().relationship.unwrap()
        };
        let (of_source, of_target) = (side(true), side(false));
        assert_eq!((of_source.source.as_str(), of_source.is_target), ("a_1", false));
        assert_eq!((of_target.source.as_str(), of_target.is_target), ("b_1", true));
    }
}
