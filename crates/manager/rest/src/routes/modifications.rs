//! Modifications of deployments: made by workflows of the manager's own, and by plugins' workflows through these routes.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_store::{Resource, StoreError};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{listed, shown};
use crate::shape::Kind::{Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/deployment-modifications", "deployment_modification_list", list)
        .lists(Resource::MODIFICATIONS)
        .post("/deployment-modifications", "deployment_modify", start)
        .takes(Text, &["deployment_id"])
        .takes(Mapping, &["nodes", "context"])
        .get("/deployment-modifications/{id}", "deployment_modification_get", one)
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
    listed(&state, &caller, Resource::MODIFICATIONS, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::MODIFICATIONS, &id, query.as_deref()).await
}

async fn start(
    State(state): State<RestState>,
    caller: Caller,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let deployment = body.text("deployment_id")?;
    let deployment = deployment.ok_or_else(|| ApiError::bad("deployment_id is missing from json request body"))?;
    let given = |name: &str| Ok::<_, ApiError>(Value::from(body.object(name)?.cloned().unwrap_or_else(Map::new)));
    let (nodes, context) = (given("nodes")?, given("context")?);
    let deployment = caller.own(&state, Resource::DEPLOYMENTS, deployment).await?;
    let creator = caller.principal.user.id;
    let made = state.executor.modification_create(&deployment, creator, nodes, context);
    let id = made
        .await
        .map_err(|error| ApiError::from(error).conflict_as("existing_started_deployment_modification_error"))?;
    let shown = shown(&state, &caller, Resource::MODIFICATIONS, &id.to_string(), None).await?;
    Ok((StatusCode::CREATED, shown))
}

async fn finish(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    end(&state, &caller, &id, true).await
}

async fn roll_back(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    end(&state, &caller, &id, false).await
}

async fn end(state: &RestState, caller: &Caller, id: &str, is_finished: bool) -> Result<Json<Object>, ApiError> {
    let Json(found) = shown(state, caller, Resource::MODIFICATIONS, id, None).await?;
    let deployment = found["deployment_id"].as_str().unwrap_or_default();
    let deployment = caller.own(state, Resource::DEPLOYMENTS, deployment).await?;
    let number = Uuid::parse_str(id).map_err(|_| StoreError::unknown("DeploymentModification", id))?;
    let ended = state.store.modification_settle(&deployment, number, is_finished).await;
    ended.map_err(|error| ApiError::from(error).conflict_as("deployment_modification_already_ended_error"))?;
    shown(state, caller, Resource::MODIFICATIONS, id, None).await
}
