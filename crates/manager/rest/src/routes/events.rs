//! Routes for execution logs and events: listing and deleting stored ones, and accepting those that plugin libraries
//! post.

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_events::{EventOrigin, parse_posted};
use conclave_runtime::clock;
use conclave_store::Resource;
use conclave_types::ExecutionId;
use serde_json::Value;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, unpaginated};
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::{List, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

/// Maximum size of a posted batch. Plugins log the responses of their libraries, which can be long.
const POST_BYTES_MAX: usize = 32 << 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/events", "event_list", list)
        .lists(Resource::EVENTS)
        .post("/events", "event_create", create)
        .fields(Text, &["execution_id", "manager_name", "agent_name"])
        .fields(List, &["events", "logs"])
        .body_kind(BodyKind::OpenFields)
        .delete("/events", "event_delete", delete)
        .lists(Resource::EVENTS)
        .body_limit(POST_BYTES_MAX)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut params = ListParams::parse(Resource::EVENTS, caller.scope(), query.as_deref())?;
    // Filtering by `level` selects logs, and filtering by `event_type` selects events.
    let has_filter = |params: &ListParams, field: &str| params.query.equal.iter().any(|(name, _)| name == field);
    for (field, kind) in [("level", "cloudify_log"), ("event_type", "cloudify_event")] {
        if has_filter(&params, field) {
            params.query.equal.push(("type".into(), vec![kind.into()]));
        }
    }
    params.respond(&state.store, Resource::EVENTS).await
}

/// Deletes the events of the deployment given in the query, and also its logs if requested.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let params = ListParams::parse(Resource::EVENTS, caller.scope(), query.as_deref())?;
    let filter_on = |field: &str| params.query.equal.iter().find(|(name, _)| name == field);
    if filter_on("deployment_id").is_none() {
        return Err(ApiError::bad_request(
            "deployment_id is missing: events are deleted by deployment",
        ));
    }
    if filter_on("type").is_none_or(|(_, kinds)| !kinds.iter().any(|kind| kind == "cloudify_event")) {
        return Err(ApiError::bad_request(
            "type: cloudify_event is required; cloudify_log may be added",
        ));
    }
    let deleted = state
        .store
        .events_delete(&params.filtered_query(&state.store).await?)
        .await?;
    Ok(unpaginated(vec![deleted.into()]))
}

/// Queues logs and events to be written to the database. It does not wait for the write, because an operation blocks on
/// each line that it posts.
async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(mut body): Json<Value>,
) -> Result<StatusCode, ApiError> {
    caller.tenant()?;
    let text = |key: &str| body[key].as_str().map(str::to_owned);
    let poster = EventOrigin {
        execution: execution(&state, &caller, &body).await?,
        manager: text("manager_name"),
        agent: text("agent_name"),
    };
    let mut lines = Vec::new();
    for (key, kind) in [("events", "cloudify_event"), ("logs", "cloudify_log")] {
        let messages = match body[key].take() {
            Value::Null => continue,
            Value::Array(messages) => messages,
            other => return Err(ApiError::bad_request(format!("{key}: expected a list, got {other}"))),
        };
        let invalid_item = |reason| ApiError::bad_request(format!("{key}: an item is invalid: {reason}"));
        lines.extend(parse_posted(&poster, kind, messages, clock::now()).map_err(invalid_item)?);
    }
    if lines.is_empty() {
        return Ok(StatusCode::NO_CONTENT);
    }
    for line in lines {
        state.logs.send(line).await;
    }
    // The status is 204 because clients expect a body with 201.
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the execution that the lines belong to. An execution token can only write to its own execution; other
/// callers must specify an execution in their tenant.
async fn execution(state: &RestState, caller: &Caller, body: &Value) -> Result<ExecutionId, ApiError> {
    if !body["execution_group_id"].is_null() {
        return Err(ApiError::bad_request(
            "execution_group_id is not supported: give the execution_id of one of the group's executions",
        ));
    }
    let requested: Option<ExecutionId> = match &body["execution_id"] {
        Value::Null => None,
        Value::String(id) => Some(
            id.parse()
                .map_err(|_| ApiError::bad_request(format!("execution_id: {id} is not a valid execution ID")))?,
        ),
        other => {
            return Err(ApiError::bad_request(format!(
                "execution_id: expected a string, got {other}"
            )));
        }
    };
    match (&caller.principal.execution, requested) {
        (Some((token_execution, _)), Some(requested)) if *token_execution != requested => {
            // The status is 400 because clients retry a 403 for a minute.
            Err(ApiError::bad_request(format!(
                "execution_id: the token belongs to execution {token_execution}"
            )))
        }
        (Some((token_execution, _)), _) => Ok(*token_execution),
        (None, Some(requested)) => {
            caller
                .modifiable(state, Resource::EXECUTIONS, &requested.to_string())
                .await?;
            Ok(requested)
        }
        (None, None) => Err(ApiError::conflict("execution_id is missing")),
    }
}
