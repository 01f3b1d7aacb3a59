//! Routes for log bundles, which collect the logs of all nodes in one file
//! (docs/operations/troubleshooting.md#log-bundles).

use std::io::Cursor;

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_services::check_id;
use conclave_store::{Resource, TenantScope};
use conclave_types::ExecutionId;
use uuid::Uuid;
use zip::ZipArchive;

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{get_resource, list_resources};
use crate::request_schema::JsonKind::Boolean;
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::zip_download::zip_response;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/log-bundles", "log_bundle_list", list)
        .lists(Resource::LOG_BUNDLES)
        .get("/log-bundles/{id}", "log_bundle_get", get)
        .put("/log-bundles/{id}", "log_bundle_create", create)
        .fields(Boolean, &["queue"])
        .delete("/log-bundles/{id}", "log_bundle_delete", delete)
        .get("/log-bundles/{id}/archive", "log_bundle_download", download)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::LOG_BUNDLES, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::LOG_BUNDLES, &id, query.as_deref()).await
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    // `queue` is validated but ignored, because creating a log bundle never has to wait.
    body.flag("queue")?;
    check_id("log_bundle_id", &id)?;
    let nodes: Vec<String> = state.cluster.brokers().into_iter().map(|node| node.name).collect();
    let (tenant, execution) = (
        caller.optional_tenant().unwrap_or("default_tenant"),
        ExecutionId(Uuid::now_v7()),
    );
    state
        .store
        .log_bundle_create(&id, tenant, &caller.principal.user, execution, &nodes)
        .await?;
    let object = state
        .store
        .resource_get(Resource::EXECUTIONS, &TenantScope::All, &execution.to_string())
        .await?;
    Ok((StatusCode::CREATED, Json(object)))
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let object = get_resource(&state, &caller, Resource::LOG_BUNDLES, &id, None).await?;
    state.store.log_bundle_delete(&id).await?;
    Ok(object)
}

async fn download(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let Json(bundle) = get_resource(&state, &caller, Resource::LOG_BUNDLES, &id, None).await?;
    if bundle["status"] != "created" {
        let message = format!(
            "log bundle `{id}` is {}: it can only be downloaded once it has been created",
            bundle["status"]
        );
        return Err(ApiError::bad_request_as("log_bundle_action_error", message));
    }
    let mut parts = state.store.log_bundle_parts(&id).await?.into_iter();
    zip_response(&state, &id, move |zip| {
        parts.try_for_each(|part| zip.merge_archive(ZipArchive::new(Cursor::new(part))?))
    })
    .await
}
