//! Logs and events: what the record holds, and what the libraries of plugins post.

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_events::{Poster, posted};
use conclave_runtime::clock;
use conclave_store::Resource;
use conclave_types::ExecutionId;
use serde_json::Value;

use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, whole};
use crate::shape::Content;
use crate::shape::Kind::{List, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

/// Plugins log what their libraries answer, which may be long.
const POST_BYTES_MAX: usize = 32 << 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/events", "event_list", list)
        .lists(Resource::EVENTS)
        .post("/events", "event_create", create)
        .takes(Text, &["execution_id", "manager_name", "agent_name"])
        .takes(List, &["events", "logs"])
        .content(Content::MoreFields)
        .delete("/events", "event_delete", delete)
        .lists(Resource::EVENTS)
        .bodies_up_to(POST_BYTES_MAX)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut asked = Asked::read(Resource::EVENTS, caller.scope(), query.as_deref())?;
    // A level means logs, an event type means events.
    let has = |asked: &Asked, field: &str| asked.query.equal.iter().any(|(name, _)| name == field);
    for (field, kind) in [("level", "cloudify_log"), ("event_type", "cloudify_event")] {
        if has(&asked, field) {
            asked.query.equal.push(("type".into(), vec![kind.into()]));
        }
    }
    asked.respond(&state.store, Resource::EVENTS).await
}

/// Deletes events, and logs where they are asked for too, of the deployment that the request names.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(Resource::EVENTS, caller.scope(), query.as_deref())?;
    let names = |field: &str| asked.query.equal.iter().find(|(name, _)| name == field);
    if names("deployment_id").is_none() {
        return Err(ApiError::bad(
            "deployment_id is missing: events are deleted by deployment",
        ));
    }
    if names("type").is_none_or(|(_, kinds)| !kinds.iter().any(|kind| kind == "cloudify_event")) {
        return Err(ApiError::bad(
            "type: cloudify_event is required; cloudify_log may be added",
        ));
    }
    let deleted = state.store.events_delete(&asked.narrowed(&state.store).await?).await?;
    Ok(whole(vec![deleted.into()]))
}

/// Takes lines on their way to the record, and does not wait until they are there: an operation waits for each of its lines.
async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(mut body): Json<Value>,
) -> Result<StatusCode, ApiError> {
    caller.tenant()?;
    let text = |key: &str| body[key].as_str().map(str::to_owned);
    let poster = Poster {
        execution: execution(&state, &caller, &body).await?,
        manager: text("manager_name"),
        agent: text("agent_name"),
    };
    let mut lines = Vec::new();
    for (key, kind) in [("events", "cloudify_event"), ("logs", "cloudify_log")] {
        let messages = match body[key].take() {
            Value::Null => continue,
            Value::Array(messages) => messages,
            other => return Err(ApiError::bad(format!("{key}: expected a list, got {other}"))),
        };
        let refused = |reason| ApiError::bad(format!("{key}: an item is invalid: {reason}"));
        lines.extend(posted(&poster, kind, messages, clock::now()).map_err(refused)?);
    }
    if lines.is_empty() {
        return Ok(StatusCode::NO_CONTENT);
    }
    for line in lines {
        state.logs.send(line).await;
    }
    // With 201 clients expect a body.
    Ok(StatusCode::NO_CONTENT)
}

/// The execution that lines are posted for: that of the token, which writes no other's, or one of the tenant.
async fn execution(state: &RestState, caller: &Caller, body: &Value) -> Result<ExecutionId, ApiError> {
    if !body["execution_group_id"].is_null() {
        return Err(ApiError::bad(
            "execution_group_id is not supported: give the execution_id of one of the group's executions",
        ));
    }
    let named: Option<ExecutionId> = match &body["execution_id"] {
        Value::Null => None,
        Value::String(id) => Some(
            id.parse()
                .map_err(|_| ApiError::bad(format!("execution_id: {id} is not a valid execution ID")))?,
        ),
        other => return Err(ApiError::bad(format!("execution_id: expected a string, got {other}"))),
    };
    match (&caller.principal.execution, named) {
        (Some((own, _)), Some(named)) if *own != named => {
            // Not 403, which clients repeat for a minute.
            Err(ApiError::bad(format!(
                "execution_id: the token belongs to execution {own}"
            )))
        }
        (Some((own, _)), _) => Ok(*own),
        (None, Some(named)) => {
            caller.own(state, Resource::EXECUTIONS, &named.to_string()).await?;
            Ok(named)
        }
        (None, None) => Err(ApiError::conflict("execution_id is missing")),
    }
}
