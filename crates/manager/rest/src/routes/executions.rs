//! Executions.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_executor::{NewRequest, StartError};
use conclave_runtime::clock;
use conclave_store::{ListQuery, NewExecution, Resource, StoreError};
use conclave_types::ExecutionId;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::body::{Body, truth};
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, pairs, shown, whole};
use crate::shape::Kind::{Flag, Mapping, Number, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/executions", "execution_list", list)
        .lists(Resource::EXECUTIONS)
        .post("/executions", "execution_start", create)
        .takes(Text, &["id", "deployment_id", "workflow_id", "scheduled_time"])
        .takes(Mapping, &["parameters"])
        .takes(Flag, &["allow_custom_parameters", "force", "dry_run", "queue"])
        .takes(Number, &["wait_after_fail"])
        .delete("/executions", "execution_delete", delete)
        .lists(Resource::EXECUTIONS)
        .takes(Number, &["keep_last"])
        .takes(Text, &["to_datetime"])
        .get("/executions/{id}", "execution_get", get)
        .post("/executions/{id}", "execution_cancel", act)
        .takes(Text, &["action"])
        .get("/executions/{id}/should-start", "execution_should_start", should_start)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let mut asked = Asked::read(Resource::EXECUTIONS, caller.scope(), query.as_deref())?;
    if !flag(query.as_deref(), "_include_system_workflows") {
        asked
            .query
            .equal
            .push(("is_system_workflow".into(), vec!["false".into()]));
    }
    of_group(&mut asked.query, query.as_deref());
    let page = state.store.list_texts(Resource::EXECUTIONS, &asked.query).await?;
    // Who has deleted a deployment follows that by an execution, until there is neither.
    let named = asked.query.equal.iter().find(|(name, _)| name == "deployment_id");
    if let Some((_, ids)) = named.filter(|_| page.items.is_empty()) {
        for id in ids {
            state.store.one(Resource::DEPLOYMENTS, &asked.query.scope, id).await?;
        }
    }
    asked.written(page, None).await
}

/// Clients name the group of executions in a way of its own.
fn of_group(wanted: &mut ListQuery, query: Option<&str>) {
    let group = pairs(query).into_iter().find(|(name, _)| name == "_group_id");
    wanted
        .equal
        .extend(group.map(|(_, id)| ("execution_group_id".to_owned(), vec![id])));
}

/// Deletes what has ended: all, all that is that old, or all but the last ones.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let mut asked = Asked::read(Resource::EXECUTIONS, caller.scope(), query.as_deref())?;
    of_group(&mut asked.query, query.as_deref());
    let keep = body.number("keep_last")?;
    let until = body
        .text("to_datetime")?
        .map(|text| conclave_schedules::moment(text, clock::now()));
    if keep == Some(0) || keep.is_some() && until.is_some() {
        return Err(ApiError::bad(
            "either `to_datetime` or a positive `keep_last` is required",
        ));
    }
    let (until, keep) = (until.transpose()?, keep.unwrap_or_default());
    let count = state.store.executions_delete(&asked.query, until, keep).await?;
    Ok(whole(vec![json!({"count": count})]))
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(Resource::EXECUTIONS, caller.scope(), query.as_deref())?;
    let mut object = state.store.one(Resource::EXECUTIONS, &asked.query.scope, &id).await?;
    // It exists: its id is one.
    if let (true, Ok(id)) = (asked.includes("waits_for"), id.parse()) {
        object["waits_for"] = state.store.execution_waits_for(id).await?;
    }
    Ok(Json(asked.shape(object)?))
}

/// Whether it has its turn. Managers decide that, and start it.
async fn should_start(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<bool>, ApiError> {
    let Json(execution) = shown(&state, &caller, Resource::EXECUTIONS, &id, None).await?;
    Ok(Json(matches!(
        execution["status"].as_str(),
        Some("pending" | "started")
    )))
}

/// `YYYYMMDDHHMM+HHMM`, as clients send it.
fn scheduled_time(body: &Value) -> Result<Option<Timestamp>, ApiError> {
    let Some(text) = body["scheduled_time"].as_str().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let parsed = jiff::fmt::strtime::parse("%Y%m%d%H%M%z", text).and_then(|time| time.to_timestamp());
    let wrong = |error| {
        ApiError::bad(format!(
            "scheduled_time: {text:?} is not a time of the form YYYYMMDDHHMM+HHMM: {error}"
        ))
    };
    parsed.map(Some).map_err(wrong)
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Json(body): Json<Value>,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let text = |key: &str| {
        let found = body[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        found.ok_or_else(|| ApiError::bad(format!("{key} is missing from json request body")))
    };
    let parameters = match &body["parameters"] {
        Value::Null => serde_json::Map::new(),
        Value::Object(parameters) => parameters.clone(),
        other => return Err(ApiError::bad(format!("parameters: expected a dict, got {other}"))),
    };
    caller.may_give(&parameters)?;
    let deployment = caller
        .own(&state, Resource::DEPLOYMENTS, &text("deployment_id")?)
        .await?;
    let request = NewRequest {
        tenant: deployment.tenant().to_owned(),
        deployment: deployment.id().to_owned(),
        workflow: text("workflow_id")?,
        parameters,
        creator: caller.principal.user.id,
        username: caller.principal.user.username.clone(),
        is_dry_run: truth(&body, "dry_run")?,
        allow_custom_parameters: truth(&body, "allow_custom_parameters")?,
        force: truth(&body, "force")?,
        queue: truth(&body, "queue")?,
        scheduled_for: scheduled_time(&body)?,
        wait_after_fail: body["wait_after_fail"]
            .as_i64()
            .and_then(|value| i32::try_from(value).ok())
            .unwrap_or(600),
    };
    let id = match &body["id"] {
        Value::Null => state.executor.create(request).await?,
        id => create_once(&state, &caller, id, request).await?,
    };
    let object = shown(&state, &caller, Resource::EXECUTIONS, &id.to_string(), None).await?;
    Ok((StatusCode::CREATED, object))
}

/// With an id of the client's making, so that it can repeat a request whose answer was lost.
async fn create_once(
    state: &RestState,
    caller: &Caller,
    id: &Value,
    request: NewRequest,
) -> Result<ExecutionId, ApiError> {
    let parsed: Option<ExecutionId> = id.as_str().and_then(|id| id.parse().ok());
    let id = parsed.ok_or_else(|| ApiError::bad(format!("id: {id} is not a UUID")))?;
    let same = ListQuery::all(caller.scope())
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
        Err(error) if state.store.list(Resource::EXECUTIONS, &same).await?.items.is_empty() => Err(error.into()),
        _ => Ok(id),
    }
}

async fn act(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let execution = caller.own(&state, Resource::EXECUTIONS, &id).await?;
    let tenant = execution.tenant();
    let parsed: ExecutionId = id.parse().map_err(|_| StoreError::unknown("Execution", &id))?;
    match body["action"].as_str().unwrap_or_default() {
        action @ ("cancel" | "force-cancel" | "kill") => state.executor.cancel(tenant, parsed, action).await?,
        "resume" => state.executor.resume(tenant, parsed, false).await?,
        "force-resume" => state.executor.resume(tenant, parsed, true).await?,
        other => {
            let message = format!(
                "Invalid action: {other}, Valid action values are: cancel, force-cancel, kill, resume, force-resume"
            );
            return Err(ApiError::bad(message));
        }
    }
    shown(&state, &caller, Resource::EXECUTIONS, &id, None).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_scheduled_time_has_a_zone() {
        let read = |text: &str| scheduled_time(&json!({"scheduled_time": text}));
        assert_eq!(
            read("202612171930+0200").unwrap().unwrap().to_string(),
            "2026-12-17T17:30:00Z"
        );
        assert_eq!(read("").unwrap(), None);
        assert!(read("202612171930").is_err());
        assert!(read("tomorrow").is_err());
    }
}
