//! Routes for the configuration that clients and plugin libraries read.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{query_flag, query_pairs, select_fields};
use crate::request_schema::JsonKind::{Any, Boolean, Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/config", "manager_config_get", list)
        .get("/config/{name}", "manager_config_get", item)
        .put("/config/{name}", "manager_manage", set)
        .fields(Any, &["value"])
        .fields(Boolean, &["force"])
        .get("/provider/context", "provider_context_get", provider_context)
        .post("/provider/context", "manager_manage", provider_context_set)
        .fields(Text, &["name"])
        .fields(Mapping, &["context"])
        .query(&["update"])
}

/// The only configuration scope.
const SCOPE: &str = "workflow";

/// Returns the settings. A value set for the cluster takes precedence over this node's configuration file.
async fn items(state: &RestState) -> Result<Vec<Value>, ApiError> {
    let (stored, local) = (state.store.settings_get(SCOPE).await?, &state.workflows);
    let item = |name: &str, local: Value, kind: &str, min: i32| {
        let stored = &stored[name];
        json!({
            "name": name, "value": if stored["value"].is_null() { &local } else { &stored["value"] }, "scope": SCOPE,
            "schema": {"type": kind, "minimum": min, "maximum": 1_000_000}, "is_editable": true, "admin_only": false,
            "updated_at": stored["updated_at"], "updater_name": stored["updater_name"],
        })
    };
    Ok(vec![
        item("task_retries", local.task_retries.into(), "integer", -1),
        item("task_retry_interval", local.task_retry_interval.into(), "number", 0),
        item("subgraph_retries", local.subgraph_retries.into(), "integer", -1),
    ])
}

async fn list(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let scope = query_pairs(query.as_deref())
        .into_iter()
        .find(|(key, _)| key == "scope");
    let is_requested = |name: &str| scope.as_ref().is_none_or(|(_, scope)| scope == name);
    let mut response = json!({"metadata": {}, "items": []});
    if is_requested(SCOPE) {
        response["items"] = items(&state).await?.into();
    }
    if is_requested("authorization") {
        response["authorization"] = super::permissions::authorization(&caller);
    }
    Ok(Json(response))
}

/// Returns one setting, identified as `name` or `scope.name`.
async fn item(State(state): State<RestState>, Path(requested): Path<String>) -> Result<Json<Object>, ApiError> {
    let name = requested.strip_prefix(&format!("{SCOPE}.")).unwrap_or(&requested);
    let found = items(&state).await?.into_iter().find(|item| item["name"] == name);
    found
        .map(Json)
        .ok_or_else(|| ApiError::not_found(format!("Config {requested} not found")))
}

/// Changes a setting. It applies to all tenants, so tenant managers may not change it. `null` reverts to each node's
/// configuration file.
async fn set(
    state: State<RestState>,
    caller: Caller,
    Path(requested): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let Json(found) = item(state.clone(), Path(requested.clone())).await?;
    // `cfy` sends all values as strings.
    let raw = body.get("value").cloned().unwrap_or_default();
    let value = raw
        .as_str()
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or(raw);
    let is_fraction = found["schema"]["type"] == "integer" && value.is_f64();
    if !value.is_null() && (is_fraction || !jsonschema::is_valid(&found["schema"], &value)) {
        return Err(ApiError::conflict(format!(
            "{requested}: {value} does not match {}",
            found["schema"]
        )));
    }
    let name = found["name"].as_str().unwrap_or_default();
    state
        .store
        .setting_put(SCOPE, name, &value, &caller.principal.user.username)
        .await?;
    item(state, Path(requested)).await
}

/// Returns the provider context, which describes the cloud that the cluster runs in. Plugins expect it to exist, so a
/// default is returned if none was set.
async fn provider_context(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let stored = state.store.provider_context_get().await?;
    let (name, context) = stored.unwrap_or_else(|| ("provider".into(), json!({"cloudify": {}})));
    let object = json!({"id": "CONTEXT", "name": name, "context": context});
    Ok(Json(select_fields(query.as_deref(), object)?))
}

async fn provider_context_set(
    State(state): State<RestState>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let name = body
        .string("name")?
        .ok_or_else(|| ApiError::bad_request("name is missing"))?;
    let context = Value::from(body.object("context")?.cloned().unwrap_or_default());
    let is_update = query_flag(query.as_deref(), "update");
    if !state.store.provider_context_put(name, &context, is_update).await? {
        return Err(ApiError::conflict(
            "a provider context already exists: use update=true to replace it",
        ));
    }
    let code = if is_update { StatusCode::OK } else { StatusCode::CREATED };
    Ok((code, Json(json!({"status": "ok"}))))
}
