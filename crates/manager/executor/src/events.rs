//! Builds the execution events that are stored in the database.

use conclave_runtime::clock;
use conclave_store::ClaimedExecution;
use conclave_types::{EventKind, EventRecord};
use conclave_workflow::TaskEvent;
use uuid::Uuid;

/// Builds an event for the execution itself.
pub(crate) fn workflow_event(
    claim: &ClaimedExecution,
    manager: &str,
    event_type: &str,
    message: String,
) -> EventRecord {
    let kind = EventKind::Event {
        event_type: event_type.into(),
    };
    EventRecord {
        message,
        manager_name: Some(manager.to_owned()),
        ..EventRecord::new(Uuid::now_v7(), claim.id, kind, clock::now())
    }
}

/// Builds an event for a task.
pub(crate) fn task_event(claim: &ClaimedExecution, manager: &str, event: &TaskEvent) -> EventRecord {
    let (instance, node) = event.instance.clone().unzip();
    let (source, target) = event.relationship.clone().unzip();
    EventRecord {
        operation: event.operation.clone(),
        node_instance_id: instance,
        node_name: node,
        source_id: source,
        target_id: target,
        error_causes: event.causes.clone(),
        ..workflow_event(claim, manager, event.event_type, event.message.clone())
    }
}
