//! The configuration that clients and the libraries of plugins read.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{flag, pairs, shape};
use crate::shape::Kind::{Any, Flag, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/config", "manager_config_get", list)
        .get("/config/{name}", "manager_config_get", item)
        .put("/config/{name}", "manager_manage", set)
        .takes(Any, &["value"])
        .takes(Flag, &["force"])
        .get("/provider/context", "provider_context_get", provider_context)
        .post("/provider/context", "manager_manage", provider_context_set)
        .takes(Text, &["name"])
        .takes(Mapping, &["context"])
        .query(&["update"])
}

/// The only scope there is.
const SCOPE: &str = "workflow";

/// What was set for the cluster, else what this node's file says.
async fn items(state: &RestState) -> Result<Vec<Value>, ApiError> {
    let (set, own) = (state.store.settings_get(SCOPE).await?, &state.workflows);
    let item = |name: &str, own: Value, kind: &str, least: i32| {
        let set = &set[name];
        json!({
            "name": name, "value": if set["value"].is_null() { &own } else { &set["value"] }, "scope": SCOPE,
            "schema": {"type": kind, "minimum": least, "maximum": 1_000_000}, "is_editable": true, "admin_only": false,
            "updated_at": set["updated_at"], "updater_name": set["updater_name"],
        })
    };
    Ok(vec![
        item("task_retries", own.task_retries.into(), "integer", -1),
        item("task_retry_interval", own.task_retry_interval.into(), "number", 0),
        item("subgraph_retries", own.subgraph_retries.into(), "integer", -1),
    ])
}

async fn list(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let scope = pairs(query.as_deref()).into_iter().find(|(key, _)| key == "scope");
    let is_wanted = |name: &str| scope.as_ref().is_none_or(|(_, scope)| scope == name);
    let mut answer = json!({"metadata": {}, "items": []});
    if is_wanted(SCOPE) {
        answer["items"] = items(&state).await?.into();
    }
    if is_wanted("authorization") {
        answer["authorization"] = super::permissions::authorization(&caller);
    }
    Ok(Json(answer))
}

/// One item, named `name` or `scope.name`.
async fn item(State(state): State<RestState>, Path(wanted): Path<String>) -> Result<Json<Object>, ApiError> {
    let name = wanted.strip_prefix(&format!("{SCOPE}.")).unwrap_or(&wanted);
    let found = items(&state).await?.into_iter().find(|item| item["name"] == name);
    found
        .map(Json)
        .ok_or_else(|| ApiError::not_found(format!("Config {wanted} not found")))
}

/// For all tenants, so not for who manages one. Null gives the nodes' files their say again.
async fn set(
    state: State<RestState>,
    caller: Caller,
    Path(wanted): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Json(found) = item(state.clone(), Path(wanted.clone())).await?;
    // `cfy` sends texts.
    let given = body.get("value").cloned().unwrap_or_default();
    let value = given
        .as_str()
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or(given);
    let is_fraction = found["schema"]["type"] == "integer" && value.is_f64();
    if !value.is_null() && (is_fraction || !jsonschema::is_valid(&found["schema"], &value)) {
        return Err(ApiError::conflict(format!(
            "{wanted}: {value} does not match {}",
            found["schema"]
        )));
    }
    let name = found["name"].as_str().unwrap_or_default();
    state
        .store
        .setting_put(SCOPE, name, &value, &caller.principal.user.username)
        .await?;
    item(state, Path(wanted)).await
}

/// What the cloud is like that the cluster stands in. Plugins expect it to be there, also when nobody has said anything.
async fn provider_context(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let stored = state.store.provider_context_get().await?;
    let (name, context) = stored.unwrap_or_else(|| ("provider".into(), json!({"cloudify": {}})));
    let shown = json!({"id": "CONTEXT", "name": name, "context": context});
    Ok(Json(shape(query.as_deref(), shown)?))
}

async fn provider_context_set(
    State(state): State<RestState>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let name = body.text("name")?.ok_or_else(|| ApiError::bad("name is missing"))?;
    let context = Value::from(body.object("context")?.cloned().unwrap_or_default());
    let is_update = flag(query.as_deref(), "update");
    if !state.store.provider_context_put(name, &context, is_update).await? {
        return Err(ApiError::conflict(
            "a provider context already exists: use update=true to replace it",
        ));
    }
    let code = if is_update { StatusCode::OK } else { StatusCode::CREATED };
    Ok((code, Json(json!({"status": "ok"}))))
}
