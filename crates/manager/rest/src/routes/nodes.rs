//! Routes for nodes and node instances.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::{IntoResponse, Response};
use conclave_store::{InstancePatch, Resource, StoreError, retry_on_unavailable};
use serde_json::Value;

use super::evaluation::Evaluation;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, query_flag};
use crate::request_schema::JsonKind::{Mapping, Number, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/nodes", "node_list", nodes)
        .lists(Resource::NODES)
        .get("/node-instances", "node_instance_list", node_instances)
        .lists(Resource::NODE_INSTANCES)
        .get("/node-instances/{id}", "node_instance_get", node_instance)
        .patch("/node-instances/{id}", "node_instance_update", node_instance_update)
        .fields(Number, &["version"])
        .fields(Text, &["state"])
        .fields(Mapping, &["runtime_properties", "system_properties"])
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

/// Lists resources whose items may contain intrinsic functions in `field`.
async fn list(
    state: &RestState,
    caller: &Caller,
    resource: Resource,
    field: &str,
    query: Option<&str>,
) -> Result<Response, ApiError> {
    let params = ListParams::parse(resource, caller.scope(), query)?;
    if !query_flag(query, "_evaluate_functions") {
        return params.respond(&state.store, resource).await;
    }
    let page = params.fetch_page(&state.store, resource).await?;
    Ok(evaluate_list(state, caller, field, query, page).await?.into_response())
}

/// Evaluates the functions in one field of each list item, if the request enables evaluation.
pub(super) async fn evaluate_list(
    state: &RestState,
    caller: &Caller,
    field: &str,
    query: Option<&str>,
    Json(mut page): Json<Object>,
) -> Result<Json<Object>, ApiError> {
    let items = page["items"].as_array_mut();
    let items = items.map(Vec::as_mut_slice).unwrap_or_default();
    Evaluation::from_query(query).apply(state, caller, field, items).await?;
    Ok(Json(page))
}

async fn node_instance(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let Json(found) = get_resource(&state, &caller, Resource::NODE_INSTANCES, &id, query.as_deref()).await?;
    let mut found = [found];
    let evaluation = Evaluation::from_query(query.as_deref());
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
        _ => Err(ApiError::bad_request(format!("{key}: an object is expected"))),
    };
    let patch = InstancePatch {
        version: version.ok_or_else(|| ApiError::bad_request("version: a non-negative integer is required"))?,
        state: body["state"].as_str().map(str::to_owned),
        runtime_properties: object("runtime_properties")?,
        system_properties: object("system_properties")?,
        force: query_flag(query.as_deref(), "force"),
    };
    let target = caller.modifiable(&state, Resource::NODE_INSTANCES, &id).await?;
    state.store.node_instance_update(target.tenant(), &id, &patch).await?;
    // The update is committed, so the read is retried. A 503 at this point would make the client repeat the update.
    let scope = caller.scope();
    let read = retry_on_unavailable(|| state.store.resource_get(Resource::NODE_INSTANCES, &scope, &id));
    let read = tokio::time::timeout(state.store.timeout(), read).await;
    Ok(Json(read.map_err(|_| StoreError::UnknownOutcome)??))
}
