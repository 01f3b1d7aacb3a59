//! Lines that arrive over the REST API: the libraries of plugins post them there, one by one. Pure.

use conclave_types::{EventRecord, ExecutionId};
use jiff::Timestamp;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::identity::ContentIds;
use crate::wire::{Malformed, read};

/// Who posts, and what for.
#[derive(Debug, Clone)]
pub struct Poster {
    /// The execution that the lines are of, whatever they say themselves.
    pub execution: ExecutionId,
    /// The manager that runs the operation.
    pub manager: Option<String>,
    /// The agent that runs it.
    pub agent: Option<String>,
}

/// The lines of one request. `kind` is `cloudify_log` or `cloudify_event`.
///
/// # Errors
/// When one of them cannot be recorded; then none is meant to be.
pub fn posted(
    poster: &Poster,
    kind: &str,
    messages: Vec<Value>,
    arrival: Timestamp,
) -> Result<Vec<EventRecord>, Malformed> {
    let mut ids = ContentIds::new();
    let line = |mut message: Value| {
        if !message.is_object() {
            return Err(Malformed::NoObject);
        }
        // A request whose answer was lost comes again with the same content.
        let id = ids.next(0, format!("{}{message}", poster.execution).as_bytes());
        if !message["context"].is_object() {
            message["context"] = json!({});
        }
        message["context"]["execution_id"] = json!(poster.execution.to_string());
        message["type"] = kind.into();
        message["message_id"] = json!(id);
        let mut record = read(message, Uuid::nil, arrival)?;
        record.manager_name.clone_from(&poster.manager);
        record.agent_name.clone_from(&poster.agent);
        Ok(record)
    };
    messages.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use conclave_types::EventKind;

    use super::*;

    fn poster() -> Poster {
        Poster {
            execution: ExecutionId(Uuid::from_u128(7)),
            manager: Some("node1".into()),
            agent: None,
        }
    }

    fn log(text: &str) -> Value {
        // As the Python library 7.0.5 sends it.
        json!({
            "type": "cloudify_log", "logger": "ctx.f3", "level": "info", "message": {"text": text}, "message_code": null,
            "timestamp": "2026-05-06T07:08:09.123Z",
            "context": {
                "blueprint_id": "bp", "deployment_id": "dep", "execution_id": Uuid::from_u128(8), "workflow_id": "install",
                "task_id": Uuid::from_u128(9), "task_name": "p.t", "plugin": "p", "operation": "i.create",
                "node_id": "vm_1", "node_name": "vm", "tenant": {"name": "other"}},
        })
    }

    #[test]
    fn lines_are_of_the_posters_execution() {
        let lines = posted(&poster(), "cloudify_log", vec![log("a")], Timestamp::UNIX_EPOCH).unwrap();
        let line = &lines[0];
        assert_eq!(line.execution_id, poster().execution);
        assert_eq!(line.message, "a");
        assert_eq!(line.manager_name.as_deref(), Some("node1"));
        assert!(matches!(&line.kind, EventKind::Log { level, .. } if level == "info"));
    }

    #[test]
    fn a_repeated_request_is_recognised_and_equal_lines_are_two() {
        let ids = || {
            let lines = posted(
                &poster(),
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
    fn what_cannot_be_recorded_is_refused() {
        let refused = |kind: &str, message: Value| {
            posted(&poster(), kind, vec![log("a"), message], Timestamp::UNIX_EPOCH).unwrap_err()
        };
        assert_eq!(refused("cloudify_log", json!("text")), Malformed::NoObject);
        assert_eq!(refused("cloudify_event", json!({})), Malformed::EventType);
    }
}
