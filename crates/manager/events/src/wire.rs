//! Parses Cloudify's JSON format for logs and events. It does no I/O.
//!
//! Besides the fields that every producer since 4.4 sends, a message may have `message_id`, which is used for
//! deduplication, and `reported_timestamp`. The latter has microseconds, because the milliseconds of `timestamp` cannot
//! preserve the order of a script's lines.

use conclave_types::{EventKind, EventRecord, ExecutionId};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde_json::Value;
use uuid::Uuid;

/// The reason why a message cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MalformedMessage {
    /// The message is not a JSON object.
    #[error("it is not a JSON object")]
    NotAnObject,
    /// The message is neither a log line nor an event.
    #[error("its type {0} is neither cloudify_log nor cloudify_event")]
    Type(String),
    /// The execution ID is missing or is not a UUID.
    #[error("its context.execution_id {0} is not a UUID")]
    Execution(String),
    /// The timestamp cannot be parsed.
    #[error("its timestamp {0} is invalid")]
    Time(String),
    /// The message is an event without `event_type`.
    #[error("it is an event without event_type")]
    EventType,
}

/// Parses a message. `id` provides the ID if the message has none, and `arrival` is the default timestamp.
///
/// # Errors
/// Returns an error if the message is not a valid log line or event, or does not identify its execution.
pub fn parse(body: &[u8], id: impl FnOnce() -> Uuid, arrival: Timestamp) -> Result<EventRecord, MalformedMessage> {
    parse_value(
        serde_json::from_slice(body).map_err(|_| MalformedMessage::NotAnObject)?,
        id,
        arrival,
    )
}

/// Like [`parse`], for a message that is already a JSON value.
pub(crate) fn parse_value(
    mut message: Value,
    id: impl FnOnce() -> Uuid,
    arrival: Timestamp,
) -> Result<EventRecord, MalformedMessage> {
    if !message.is_object() {
        return Err(MalformedMessage::NotAnObject);
    }
    replace_nul(&mut message);
    let context = &message["context"];
    let execution = &context["execution_id"];
    let execution_id: ExecutionId = execution
        .as_str()
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| MalformedMessage::Execution(execution.to_string()))?;
    let kind = kind(&message)?;
    let text = |value: &Value| match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    };
    let operation = match &context["operation"] {
        Value::Object(operation) => operation.get("name").and_then(text),
        other => text(other),
    };
    let content = &message["message"];
    let own_id = message["message_id"].as_str().and_then(|text| text.parse().ok());
    Ok(EventRecord {
        message: text(if content.is_object() { &content["text"] } else { content }).unwrap_or_default(),
        operation,
        node_name: text(&context["node_name"]),
        node_instance_id: text(&context["node_id"]),
        source_id: text(&context["source_id"]),
        target_id: text(&context["target_id"]),
        error_causes: Some(&context["task_error_causes"])
            .filter(|causes| !causes.is_null())
            .cloned(),
        manager_name: text(&message["manager_name"]),
        agent_name: text(&message["agent_name"]),
        ..EventRecord::new(
            own_id.unwrap_or_else(id),
            execution_id,
            kind,
            parse_timestamp(&message, arrival)?,
        )
    })
}

fn kind(message: &Value) -> Result<EventKind, MalformedMessage> {
    match message["type"].as_str() {
        Some("cloudify_log") => Ok(EventKind::Log {
            logger: message["logger"].as_str().unwrap_or_default().to_owned(),
            level: message["level"].as_str().unwrap_or("info").to_lowercase(),
        }),
        Some("cloudify_event") => match message["event_type"].as_str() {
            Some(event_type) => Ok(EventKind::Event {
                event_type: event_type.to_owned(),
            }),
            None => Err(MalformedMessage::EventType),
        },
        _ => Err(MalformedMessage::Type(message["type"].to_string())),
    }
}

/// Returns the producer's timestamp. Old producers omit the time zone, which then defaults to UTC.
fn parse_timestamp(message: &Value, arrival: Timestamp) -> Result<Timestamp, MalformedMessage> {
    let timestamp = [&message["reported_timestamp"], &message["timestamp"]]
        .into_iter()
        .find(|value| !value.is_null());
    let Some(timestamp) = timestamp else { return Ok(arrival) };
    let parse_text = |text: &str| {
        let zoned = text.parse::<Timestamp>().ok();
        zoned.or_else(|| {
            text.parse::<DateTime>()
                .ok()?
                .to_zoned(TimeZone::UTC)
                .ok()
                .map(|zoned| zoned.timestamp())
        })
    };
    timestamp
        .as_str()
        .and_then(parse_text)
        .ok_or_else(|| MalformedMessage::Time(timestamp.to_string()))
}

/// Replaces NUL characters. PostgreSQL strings cannot contain them, and a single one would make it reject the entire
/// batch.
fn replace_nul(value: &mut Value) {
    match value {
        Value::String(text) if text.contains('\0') => *text = text.replace('\0', "<NUL>"),
        Value::Array(items) => items.iter_mut().for_each(replace_nul),
        Value::Object(fields) => fields.values_mut().for_each(replace_nul),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a log line as managers of format 1 publish it.
    fn line() -> Value {
        json!({
            "type": "cloudify_log", "logger": "ctx.1", "level": "warning", "message": {"text": "hello"},
            "timestamp": "2026-03-04T05:06:07.123Z", "reported_timestamp": "2026-03-04T05:06:07.123456Z",
            "message_id": Uuid::from_u128(1), "manager_name": "node1",
            "context": {"execution_id": Uuid::from_u128(2), "source_id": "vm_x1", "task_error_causes": [{"type": "E"}]},
        })
    }

    fn parsed(body: &Value) -> Result<EventRecord, MalformedMessage> {
        parse(body.to_string().as_bytes(), Uuid::nil, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn manager_line_keeps_its_id_and_microseconds() {
        let kind = EventKind::Log {
            logger: "ctx.1".into(),
            level: "warning".into(),
        };
        let at = "2026-03-04T05:06:07.123456Z".parse().unwrap();
        let record = EventRecord {
            message: "hello".into(),
            source_id: Some("vm_x1".into()),
            error_causes: Some(json!([{"type": "E"}])),
            manager_name: Some("node1".into()),
            ..EventRecord::new(Uuid::from_u128(1), ExecutionId(Uuid::from_u128(2)), kind, at)
        };
        assert_eq!(parsed(&line()).unwrap(), record);
    }

    #[test]
    fn parses_log_from_external_producer() {
        // This is the format that version 5.0 of the Python library sends.
        let execution = Uuid::new_v4();
        let body = json!({
            "type": "cloudify_log",
            "logger": "ctx.f3",
            "level": "info",
            "message": {"text": "a\u{0}b"},
            "message_code": null,
            "timestamp": "2019-05-06T07:08:09.123Z",
            "context": {
                "blueprint_id": "bp", "deployment_id": "dep", "execution_id": execution, "workflow_id": "install",
                "task_id": "f3", "task_name": "p.t", "task_queue": "vm_1", "task_target": "vm_1", "plugin": "p",
                "operation": "cloudify.interfaces.lifecycle.start", "node_id": "vm_1", "node_name": "vm",
                "tenant": {"name": "default_tenant"}},
        });
        let record = parsed(&body).unwrap();
        assert_eq!(record.execution_id, ExecutionId(execution));
        assert_eq!((record.message.as_str(), record.message_id), ("a<NUL>b", Uuid::nil()));
        assert_eq!(record.reported_timestamp.to_string(), "2019-05-06T07:08:09.123Z");
        assert_eq!(record.node_instance_id.as_deref(), Some("vm_1"));
    }

    #[test]
    fn timestamp_defaults_to_utc_and_to_arrival_time() {
        let mut body = line();
        body["reported_timestamp"] = Value::Null;
        body["timestamp"] = "2018-01-02 03:04:05.678".into();
        assert_eq!(
            parsed(&body).unwrap().reported_timestamp.to_string(),
            "2018-01-02T03:04:05.678Z"
        );
        body["timestamp"] = Value::Null;
        assert_eq!(parsed(&body).unwrap().reported_timestamp, Timestamp::UNIX_EPOCH);
    }

    #[test]
    fn malformed_messages_get_specific_errors() {
        let good = line();
        let with = |pointer: &str, value: Value| {
            let mut body = good.clone();
            *body.pointer_mut(pointer).unwrap() = value;
            parsed(&body).unwrap_err()
        };
        assert_eq!(
            parse(b"{", Uuid::nil, Timestamp::UNIX_EPOCH),
            Err(MalformedMessage::NotAnObject)
        );
        assert_eq!(parsed(&json!([1])), Err(MalformedMessage::NotAnObject));
        assert!(matches!(with("/type", "other".into()), MalformedMessage::Type(_)));
        assert!(matches!(
            with("/type", "cloudify_event".into()),
            MalformedMessage::EventType
        ));
        assert!(matches!(with("/context", Value::Null), MalformedMessage::Execution(_)));
        assert!(matches!(
            with("/context/execution_id", "x".into()),
            MalformedMessage::Execution(_)
        ));
        assert!(matches!(
            with("/reported_timestamp", "yesterday".into()),
            MalformedMessage::Time(_)
        ));
    }
}
