//! Lists and single objects that are read as they stand in the record.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::{IntoResponse, Response};
use conclave_store::{InstancePatch, Resource, StoreError, patiently};
use serde_json::Value;

use super::evaluated::Evaluation;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, shown};
use crate::shape::Kind::{Mapping, Number, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/nodes", "node_list", nodes)
        .lists(Resource::NODES)
        .get("/node-instances", "node_instance_list", node_instances)
        .lists(Resource::NODE_INSTANCES)
        .get("/node-instances/{id}", "node_instance_get", node_instance)
        .patch("/node-instances/{id}", "node_instance_update", node_instance_update)
        .takes(Number, &["version"])
        .takes(Text, &["state"])
        .takes(Mapping, &["runtime_properties", "system_properties"])
        .query(&["force"])
}

async fn nodes(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    list(&state, &caller, Resource::NODES, "properties", query.as_deref()).await
}

async fn node_instances(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    list(
        &state,
        &caller,
        Resource::NODE_INSTANCES,
        "runtime_properties",
        query.as_deref(),
    )
    .await
}

/// A list whose items may have functions in `field`.
async fn list(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    field: &str,
    query: Option<&str>,
) -> Result<Response, ApiError> {
    let asked = Asked::read(resource, caller.scope(), query)?;
    if !flag(query, "_evaluate_functions") {
        return asked.respond(&state.store, resource).await;
    }
    let answer = asked.answer(&state.store, resource).await?;
    Ok(with_values(state, caller, field, query, answer).await?.into_response())
}

/// A list with the functions in one field of its items evaluated, if the request asks for it.
pub(super) async fn with_values(
    state: &RestState,
    caller: &Caller,
    field: &str,
    query: Option<&str>,
    Json(mut answer): Json<Object>,
) -> Result<Json<Object>, ApiError> {
    let items = answer["items"].as_array_mut();
    let items = items.map(Vec::as_mut_slice).unwrap_or_default();
    Evaluation::asked(query).apply(state, caller, field, items).await?;
    Ok(Json(answer))
}

async fn node_instance(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let Json(found) = shown(&state, &caller, Resource::NODE_INSTANCES, &id, query.as_deref()).await?;
    let mut found = [found];
    let evaluation = Evaluation::asked(query.as_deref());
    evaluation
        .apply(&state, &caller, "runtime_properties", &mut found)
        .await?;
    let [instance] = found;
    Ok(Json(instance))
}

async fn node_instance_update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
    Json(body): Json<Value>,
) -> Result<Json<Object>, ApiError> {
    let version = body["version"]
        .as_i64()
        .and_then(|version| i32::try_from(version).ok())
        .filter(|version| *version >= 0);
    let object = |key: &str| match &body[key] {
        Value::Null => Ok(None),
        Value::Object(_) => Ok(Some(body[key].clone())),
        _ => Err(ApiError::bad(format!("{key}: an object is expected"))),
    };
    let patch = InstancePatch {
        version: version.ok_or_else(|| ApiError::bad("version: a non-negative integer is required"))?,
        state: body["state"].as_str().map(str::to_owned),
        runtime_properties: object("runtime_properties")?,
        system_properties: object("system_properties")?,
        force: flag(query.as_deref(), "force"),
    };
    let own = caller.own(&state, Resource::NODE_INSTANCES, &id).await?;
    state.store.node_instance_update(own.tenant(), &id, &patch).await?;
    // It is done: a 503 now would make the client do it again.
    let scope = caller.scope();
    let read = patiently(|| state.store.one(Resource::NODE_INSTANCES, &scope, &id));
    let read = tokio::time::timeout(state.store.patience(), read).await;
    Ok(Json(read.map_err(|_| StoreError::UnknownOutcome)??))
}
