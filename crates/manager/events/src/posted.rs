//! Parses the log lines and events that plugin libraries post, one at a time, to the REST API. It does no I/O.

use conclave_types::{EventRecord, ExecutionId};
use jiff::Timestamp;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::content_ids::ContentIds;
use crate::wire::{MalformedMessage, parse_value};

/// The origin of posted lines.
#[derive(Debug, Clone)]
pub struct EventOrigin {
    /// The execution that the lines belong to. It overrides any execution ID in the lines themselves.
    pub execution: ExecutionId,
    /// The manager that runs the operation.
    pub manager: Option<String>,
    /// The agent that runs the operation.
    pub agent: Option<String>,
}

/// Parses the lines of one request. `kind` is `cloudify_log` or `cloudify_event`.
///
/// # Errors
/// Returns an error if any line is malformed. None of the lines should be stored in that case.
pub fn parse_posted(
    origin: &EventOrigin,
    kind: &str,
    messages: Vec<Value>,
    arrival: Timestamp,
) -> Result<Vec<EventRecord>, MalformedMessage> {
    let mut ids = ContentIds::new();
    let line = |mut message: Value| {
        if !message.is_object() {
            return Err(MalformedMessage::NotAnObject);
        }
        // A client retries with the same content if the response was lost, so the ID is derived from the content.
        let id = ids.next_id(0, format!("{}{message}", origin.execution).as_bytes());
        if !message["context"].is_object() {
            message["context"] = json!({});
        }
        message["context"]["execution_id"] = json!(origin.execution.to_string());
        message["type"] = kind.into();
        message["message_id"] = json!(id);
        let mut record = parse_value(message, Uuid::nil, arrival)?;
        record.manager_name.clone_from(&origin.manager);
        record.agent_name.clone_from(&origin.agent);
        Ok(record)
    };
    messages.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use conclave_types::EventKind;

    use super::*;

    fn origin() -> EventOrigin {
        EventOrigin {
            execution: ExecutionId(Uuid::from_u128(7)),
            manager: Some("node1".into()),
            agent: None,
        }
    }

    fn log(text: &str) -> Value {
        // This is the format that version 7.0.5 of the Python library sends.
        json!({
            "type": "cloudify_log",
            "logger": "ctx.f3",
            "level": "info",
            "message": {"text": text},
            "message_code": null,
            "timestamp": "2026-05-06T07:08:09.123Z",
            "context": {
                "blueprint_id": "bp",
                "deployment_id": "dep",
                "execution_id": Uuid::from_u128(8),
                "workflow_id": "install",
                "task_id": Uuid::from_u128(9),
                "task_name": "p.t",
                "plugin": "p",
                "operation": "i.create",
                "node_id": "vm_1",
                "node_name": "vm",
                "tenant": {"name": "other"},
            },
        })
    }

    #[test]
    fn lines_belong_to_the_execution_of_their_origin() {
        let lines = parse_posted(&origin(), "cloudify_log", vec![log("a")], Timestamp::UNIX_EPOCH).unwrap();
        let line = &lines[0];
        assert_eq!(line.execution_id, origin().execution);
        assert_eq!(line.message, "a");
        assert_eq!(line.manager_name.as_deref(), Some("node1"));
        assert!(matches!(&line.kind, EventKind::Log { level, .. } if level == "info"));
    }

    #[test]
    fn retried_request_keeps_its_ids_and_identical_lines_get_distinct_ids() {
        let ids = || {
            let lines = parse_posted(
                &origin(),
                "cloudify_log",
                vec![log("a"), log("a")],
                Timestamp::UNIX_EPOCH,
            )
            .unwrap();
            (lines[0].message_id, lines[1].message_id)
        };
        assert_eq!(ids(), ids());
        assert_ne!(ids().0, ids().1);
    }

    #[test]
    fn malformed_lines_are_rejected() {
        let rejected = |kind: &str, message: Value| {
            parse_posted(&origin(), kind, vec![log("a"), message], Timestamp::UNIX_EPOCH).unwrap_err()
        };
        assert_eq!(rejected("cloudify_log", json!("text")), MalformedMessage::NotAnObject);
        assert_eq!(rejected("cloudify_event", json!({})), MalformedMessage::EventType);
    }
}
