//! Routes for executions.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_executor::{StartError, StartExecutionRequest};
use conclave_runtime::clock;
use conclave_store::{ListQuery, NewExecution, Resource, StoreError};
use conclave_types::ExecutionId;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::body::{Body, parse_bool};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, query_flag, query_pairs, unpaginated};
use crate::request_schema::JsonKind::{Boolean, Mapping, Number, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/executions", "execution_list", list)
        .lists(Resource::EXECUTIONS)
        .post("/executions", "execution_start", create)
        .fields(Text, &["id", "deployment_id", "workflow_id", "scheduled_time"])
        .fields(Mapping, &["parameters"])
        .fields(Boolean, &["allow_custom_parameters", "force", "dry_run", "queue"])
        .fields(Number, &["wait_after_fail"])
        .delete("/executions", "execution_delete", delete)
        .lists(Resource::EXECUTIONS)
        .fields(Number, &["keep_last"])
        .fields(Text, &["to_datetime"])
        .get("/executions/{id}", "execution_get", get)
        .post("/executions/{id}", "execution_cancel", cancel_or_resume)
        .fields(Text, &["action"])
        .get("/executions/{id}/should-start", "execution_should_start", should_start)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut params = ListParams::parse(Resource::EXECUTIONS, caller.scope(), query.as_deref())?;
    if !query_flag(query.as_deref(), "_include_system_workflows") {
        params
            .query
            .equal
            .push(("is_system_workflow".into(), vec!["false".into()]));
    }
    apply_group_filter(&mut params.query, query.as_deref());
    let page = state.store.list_unparsed(Resource::EXECUTIONS, &params.query).await?;
    // After deleting a deployment, a client polls its executions until the deployment is gone. An empty list therefore
    // returns 404 if the deployment does not exist.
    let deployment_filter = params.query.equal.iter().find(|(name, _)| name == "deployment_id");
    if let Some((_, ids)) = deployment_filter.filter(|_| page.items.is_empty()) {
        for id in ids {
            state
                .store
                .resource_get(Resource::DEPLOYMENTS, &params.query.scope, id)
                .await?;
        }
    }
    params.serialize_page(page, None).await
}

/// Translates the `_group_id` parameter that clients send into a filter on `execution_group_id`.
fn apply_group_filter(list_query: &mut ListQuery, query: Option<&str>) {
    let group = query_pairs(query).into_iter().find(|(name, _)| name == "_group_id");
    list_query
        .equal
        .extend(group.map(|(_, id)| ("execution_group_id".to_owned(), vec![id])));
}

/// Deletes finished executions: all of them, those before `to_datetime`, or all except the last `keep_last`.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let mut params = ListParams::parse(Resource::EXECUTIONS, caller.scope(), query.as_deref())?;
    apply_group_filter(&mut params.query, query.as_deref());
    let keep = body.number("keep_last")?;
    let until = body
        .string("to_datetime")?
        .map(|text| conclave_schedules::parse_schedule_time(text, clock::now()));
    if keep == Some(0) || keep.is_some() && until.is_some() {
        return Err(ApiError::bad_request(
            "either `to_datetime` or a positive `keep_last` is required",
        ));
    }
    let (until, keep) = (until.transpose()?, keep.unwrap_or_default());
    let count = state.store.executions_delete(&params.query, until, keep).await?;
    Ok(unpaginated(vec![json!({"count": count})]))
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let params = ListParams::parse(Resource::EXECUTIONS, caller.scope(), query.as_deref())?;
    let mut object = state
        .store
        .resource_get(Resource::EXECUTIONS, &params.query.scope, &id)
        .await?;
    // The execution exists, so its ID is valid.
    if let (true, Ok(id)) = (params.includes("waits_for"), id.parse()) {
        object["waits_for"] = state.store.execution_waits_for(id).await?;
    }
    Ok(Json(params.select_fields(object)?))
}

/// Returns whether the execution has left the queue. The managers decide this and start it themselves.
async fn should_start(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<bool>, ApiError> {
    let Json(execution) = get_resource(&state, &caller, Resource::EXECUTIONS, &id, None).await?;
    Ok(Json(matches!(
        execution["status"].as_str(),
        Some("pending" | "started")
    )))
}

/// Parses `scheduled_time`, which clients send as `YYYYMMDDHHMM+HHMM`.
fn scheduled_time(body: &Value) -> Result<Option<Timestamp>, ApiError> {
    let Some(text) = body["scheduled_time"].as_str().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let parsed = jiff::fmt::strtime::parse("%Y%m%d%H%M%z", text).and_then(|time| time.to_timestamp());
    let invalid = |error| {
        ApiError::bad_request(format!(
            "scheduled_time: {text:?} is not a time of the form YYYYMMDDHHMM+HHMM: {error}"
        ))
    };
    parsed.map(Some).map_err(invalid)
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let text = |key: &str| {
        let found = body[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        found.ok_or_else(|| ApiError::bad_request(format!("{key} is missing from json request body")))
    };
    let parameters = match &body["parameters"] {
        Value::Null => serde_json::Map::new(),
        Value::Object(parameters) => parameters.clone(),
        other => {
            return Err(ApiError::bad_request(format!(
                "parameters: expected a dict, got {other}"
            )));
        }
    };
    caller.authorize_operation_inputs(&parameters)?;
    let deployment = caller
        .modifiable(&state, Resource::DEPLOYMENTS, &text("deployment_id")?)
        .await?;
    let request = StartExecutionRequest {
        tenant: deployment.tenant().to_owned(),
        deployment: deployment.id().to_owned(),
        workflow: text("workflow_id")?,
        parameters,
        creator: caller.principal.user.id,
        username: caller.principal.user.username.clone(),
        is_dry_run: parse_bool(&body, "dry_run")?,
        allow_custom_parameters: parse_bool(&body, "allow_custom_parameters")?,
        force: parse_bool(&body, "force")?,
        queue: parse_bool(&body, "queue")?,
        scheduled_for: scheduled_time(&body)?,
        wait_after_fail: body["wait_after_fail"]
            .as_i64()
            .and_then(|value| i32::try_from(value).ok())
            .unwrap_or(600),
    };
    let id = match &body["id"] {
        Value::Null => state.executor.create(request).await?,
        id => create_idempotent(&state, &caller, id, request).await?,
    };
    let object = get_resource(&state, &caller, Resource::EXECUTIONS, &id.to_string(), None).await?;
    Ok((StatusCode::CREATED, object))
}

/// Creates an execution with a client-generated ID, so that the client can safely retry a request whose response was
/// lost.
async fn create_idempotent(
    state: &RestState,
    caller: &Caller,
    id: &Value,
    request: StartExecutionRequest,
) -> Result<ExecutionId, ApiError> {
    let parsed: Option<ExecutionId> = id.as_str().and_then(|id| id.parse().ok());
    let id = parsed.ok_or_else(|| ApiError::bad_request(format!("id: {id} is not a UUID")))?;
    let duplicate_query = ListQuery::all(caller.scope())
        .with("id", &id.to_string())
        .with("deployment_id", &request.deployment)
        .with("workflow_id", &request.workflow)
        .with("created_by", &request.username);
    let created = async {
        let new = NewExecution {
            id,
            ..state.executor.prepare(request).await?
        };
        state.store.execution_create(&new).await.map_err(StartError::from)
    };
    match created.await {
        Err(error)
            if state
                .store
                .list(Resource::EXECUTIONS, &duplicate_query)
                .await?
                .items
                .is_empty() =>
        {
            Err(error.into())
        }
        _ => Ok(id),
    }
}

async fn cancel_or_resume(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let execution = caller.modifiable(&state, Resource::EXECUTIONS, &id).await?;
    let tenant = execution.tenant();
    let parsed: ExecutionId = id.parse().map_err(|_| StoreError::not_found("Execution", &id))?;
    match body["action"].as_str().unwrap_or_default() {
        action @ ("cancel" | "force-cancel" | "kill") => state.executor.cancel(tenant, parsed, action).await?,
        "resume" => state.executor.resume(tenant, parsed, false).await?,
        "force-resume" => state.executor.resume(tenant, parsed, true).await?,
        other => {
            let message = format!(
                "Invalid action: {other}, Valid action values are: cancel, force-cancel, kill, resume, force-resume"
            );
            return Err(ApiError::bad_request(message));
        }
    }
    get_resource(&state, &caller, Resource::EXECUTIONS, &id, None).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scheduled_time_requires_a_utc_offset() {
        let parse = |text: &str| scheduled_time(&json!({"scheduled_time": text}));
        assert_eq!(
            parse("202612171930+0200").unwrap().unwrap().to_string(),
            "2026-12-17T17:30:00Z"
        );
        assert_eq!(parse("").unwrap(), None);
        assert!(parse("202612171930").is_err());
        assert!(parse("tomorrow").is_err());
    }
}
