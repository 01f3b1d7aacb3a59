//! The logs of all nodes in one file (docs/operations/troubleshooting.md#log-bundles).

use std::io::Cursor;

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_intake::check_id;
use conclave_store::{Resource, TenantScope};
use conclave_types::ExecutionId;
use uuid::Uuid;
use zip::ZipArchive;

use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{listed, shown};
use crate::shape::Kind::Flag;
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::zipped::zipped;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/log-bundles", "log_bundle_list", list)
        .lists(Resource::LOG_BUNDLES)
        .get("/log-bundles/{id}", "log_bundle_get", one)
        .put("/log-bundles/{id}", "log_bundle_create", create)
        .takes(Flag, &["queue"])
        .delete("/log-bundles/{id}", "log_bundle_delete", delete)
        .get("/log-bundles/{id}/archive", "log_bundle_download", download)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::LOG_BUNDLES, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::LOG_BUNDLES, &id, query.as_deref()).await
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    // It never has to wait.
    body.flag("queue")?;
    check_id("log_bundle_id", &id)?;
    let nodes: Vec<String> = state.cluster.brokers().into_iter().map(|node| node.name).collect();
    let (tenant, execution) = (
        caller.tenant_named().unwrap_or("default_tenant"),
        ExecutionId(Uuid::now_v7()),
    );
    state
        .store
        .log_bundle_create(&id, tenant, &caller.principal.user, execution, &nodes)
        .await?;
    let object = state
        .store
        .one(Resource::EXECUTIONS, &TenantScope::All, &execution.to_string())
        .await?;
    Ok((StatusCode::CREATED, Json(object)))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let object = shown(&state, &caller, Resource::LOG_BUNDLES, &id, None).await?;
    state.store.log_bundle_delete(&id).await?;
    Ok(object)
}

async fn download(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let Json(bundle) = shown(&state, &caller, Resource::LOG_BUNDLES, &id, None).await?;
    if bundle["status"] != "created" {
        let message = format!(
            "log bundle `{id}` is {}: it can only be downloaded once it has been created",
            bundle["status"]
        );
        return Err(ApiError::bad_as("log_bundle_action_error", message));
    }
    let mut parts = state.store.log_bundle_parts(&id).await?.into_iter();
    zipped(&state, &id, move |zip| {
        parts.try_for_each(|part| zip.merge_archive(ZipArchive::new(Cursor::new(part))?))
    })
    .await
}
