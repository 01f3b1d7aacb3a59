//! Routes for deployment modifications. Plugin workflows use these routes; built-in workflows create modifications
//! directly.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_store::{Resource, StoreError};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources};
use crate::request_schema::JsonKind::{Mapping, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/deployment-modifications", "deployment_modification_list", list)
        .lists(Resource::MODIFICATIONS)
        .post("/deployment-modifications", "deployment_modify", start)
        .fields(Text, &["deployment_id"])
        .fields(Mapping, &["nodes", "context"])
        .get("/deployment-modifications/{id}", "deployment_modification_get", get)
        .post(
            "/deployment-modifications/{id}/finish",
            "deployment_modification_finish",
            finish,
        )
        .post(
            "/deployment-modifications/{id}/rollback",
            "deployment_modification_rollback",
            roll_back,
        )
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::MODIFICATIONS, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::MODIFICATIONS, &id, query.as_deref()).await
}

async fn start(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let deployment = body.string("deployment_id")?;
    let deployment =
        deployment.ok_or_else(|| ApiError::bad_request("deployment_id is missing from json request body"))?;
    let object_field =
        |name: &str| Ok::<_, ApiError>(Value::from(body.object(name)?.cloned().unwrap_or_else(Map::new)));
    let (nodes, context) = (object_field("nodes")?, object_field("context")?);
    let deployment = caller.modifiable(&state, Resource::DEPLOYMENTS, deployment).await?;
    let creator = caller.principal.user.id;
    let creation = state.executor.modification_create(&deployment, creator, nodes, context);
    let id = creation
        .await
        .map_err(|error| ApiError::from(error).conflict_as("existing_started_deployment_modification_error"))?;
    let object = get_resource(&state, &caller, Resource::MODIFICATIONS, &id.to_string(), None).await?;
    Ok((StatusCode::CREATED, object))
}

async fn finish(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    finish_or_roll_back(&state, &caller, &id, true).await
}

async fn roll_back(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    finish_or_roll_back(&state, &caller, &id, false).await
}

async fn finish_or_roll_back(
    state: &RestState,
    caller: &Caller,
    id: &str,
    is_finished: bool,
) -> Result<Json<Object>, ApiError> {
    let Json(found) = get_resource(state, caller, Resource::MODIFICATIONS, id, None).await?;
    let deployment = found["deployment_id"].as_str().unwrap_or_default();
    let deployment = caller.modifiable(state, Resource::DEPLOYMENTS, deployment).await?;
    let uuid = Uuid::parse_str(id).map_err(|_| StoreError::not_found("DeploymentModification", id))?;
    let result = state.store.modification_end_by_id(&deployment, uuid, is_finished).await;
    result.map_err(|error| ApiError::from(error).conflict_as("deployment_modification_already_ended_error"))?;
    get_resource(state, caller, Resource::MODIFICATIONS, id, None).await
}
