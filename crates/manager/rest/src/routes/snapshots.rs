//! Routes for snapshots of the manager (docs/snapshots.md).

use std::path::Path as FilePath;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_filesync::UploadLimits;
use conclave_runtime::TempWorkDir;
use conclave_services::check_id_starts_with_letter;
use conclave_snapshots::SnapshotContents;
use conclave_store::{NewSnapshot, Resource, TenantScope};

use crate::body::Body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::fetch::fetch;
use crate::list::{get_resource, list_resources, query_pairs};
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::{Boolean, Number, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

/// Size and time limits for an uploaded archive.
const ARCHIVE_BUDGET: UploadLimits = UploadLimits {
    max_bytes: 256 << 30,
    timeout: Duration::from_secs(12 * 3600),
};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/snapshots", "snapshot_list", list)
        .lists(Resource::SNAPSHOTS)
        .get("/snapshots/{id}", "snapshot_get", get)
        .put("/snapshots/{id}", "snapshot_create", create)
        .fields(
            Boolean,
            &[
                "include_logs",
                "include_events",
                "include_credentials",
                "include_metrics",
                "queue",
                "legacy",
                "private_resource",
            ],
        )
        .fields(Number, &["listener_timeout"])
        .fields(Text, &["visibility"])
        .patch("/snapshots/{id}", "snapshot_status_update", set_status)
        .fields(Text, &["status", "error"])
        .delete("/snapshots/{id}", "snapshot_delete", delete)
        .get("/snapshots/{id}/archive", "snapshot_download", download)
        .put("/snapshots/{id}/archive", "snapshot_upload", upload)
        .body_kind(BodyKind::File)
        .post("/snapshots/{id}/restore", "snapshot_restore", restore)
        .fields(
            Boolean,
            &[
                "force",
                "restore_certificates",
                "no_reboot",
                "ignore_plugin_failure",
                "recreate_deployments_envs",
            ],
        )
}

fn snapshot_action_error(message: impl Into<String>) -> ApiError {
    ApiError::bad_request_as("snapshot_action_error", message)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::SNAPSHOTS, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::SNAPSHOTS, &id, query.as_deref()).await
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    check_id_starts_with_letter("snapshot_id", &id)?;
    for name in ["include_credentials", "queue", "legacy"] {
        body.flag(name)?;
    }
    body.number("listener_timeout")?;
    if body.flag("include_metrics")? == Some(true) {
        return Err(ApiError::bad_request(
            "this manager does not support include_metrics: export metrics with a query instead",
        ));
    }
    let new = NewSnapshot {
        id,
        tenant: caller.tenant()?.to_owned(),
        visibility: visibility::from_body(&caller, &body)?.unwrap_or_default(),
        creator: caller.principal.user.username.clone(),
    };
    let options = SnapshotContents {
        logs: body.flag("include_logs")?.unwrap_or(true),
        events: body.flag("include_events")?.unwrap_or(true),
    };
    let execution = state
        .snapshots
        .create(&new, caller.principal.user.id, options)
        .await?
        .to_string();
    let object = get_resource(&state, &caller, Resource::EXECUTIONS, &execution, None).await?;
    Ok((StatusCode::CREATED, object))
}

/// Sets a snapshot's status. The route exists for external programs that create snapshots; the manager sets the status
/// of its own snapshots automatically.
async fn set_status(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let status = body.string("status")?.unwrap_or_default();
    if !["created", "failed", "uploaded"].contains(&status) {
        return Err(ApiError::bad_request(
            "status: one of created, failed, uploaded is expected",
        ));
    }
    let target = caller.modifiable(&state, Resource::SNAPSHOTS, &id).await?;
    let error = body.string("error")?.unwrap_or_default();
    state.store.snapshot_update(&target, status, error).await?;
    get_resource(&state, &caller, Resource::SNAPSHOTS, &id, None).await
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::SNAPSHOTS, &id).await?;
    let object = get_resource(&state, &caller, Resource::SNAPSHOTS, &id, None).await?;
    state.snapshots.delete(&target).await?;
    Ok(object)
}

async fn download(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let Json(snapshot) = get_resource(&state, &caller, Resource::SNAPSHOTS, &id, None).await?;
    match snapshot["status"].as_str() {
        Some("failed") => return Err(snapshot_action_error("Failed snapshot cannot be downloaded")),
        Some("creating") => {
            return Err(snapshot_action_error(format!(
                "Snapshot `{id}` is still being created: wait until it has finished"
            )));
        }
        _ => {}
    }
    let reader = state.snapshots.open(&id).await?;
    let headers = [
        (header::CONTENT_TYPE, "application/zip".to_owned()),
        (header::CONTENT_LENGTH, reader.size().to_string()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{id}.zip\""),
        ),
    ];
    Ok((headers, axum::body::Body::from_stream(reader.read_all())).into_response())
}

async fn upload(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
    request: Request,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    check_id_starts_with_letter("snapshot_id", &id)?;
    let (mut url, mut visibility_name, mut private) = (None, None, None);
    for (key, value) in query_pairs(query.as_deref()) {
        match key.as_str() {
            "snapshot_archive_url" => url = Some(value),
            "visibility" => visibility_name = Some(value),
            "private_resource" => private = Some(value.eq_ignore_ascii_case("true")),
            _ => {
                return Err(ApiError::bad_request(format!(
                    "this manager does not support {key} for snapshots"
                )));
            }
        }
    }
    let new = NewSnapshot {
        id: id.clone(),
        tenant: caller.tenant()?.to_owned(),
        visibility: visibility::parse(&caller, visibility_name.as_deref(), private)?.unwrap_or_default(),
        creator: caller.principal.user.username.clone(),
    };
    let upload_dir = TempWorkDir::new(&state.work_dir).map_err(|error| ApiError::internal(error.to_string()))?;
    let archive = upload_dir.path().join("received");
    receive(&state, request, url.as_deref(), &archive).await?;
    state.snapshots.upload(&new, &archive).await?;
    let object = get_resource(&state, &caller, Resource::SNAPSHOTS, &id, None).await?;
    Ok((StatusCode::CREATED, object))
}

async fn receive(
    state: &RestState,
    request: Request,
    url: Option<&str>,
    destination: &FilePath,
) -> Result<(), ApiError> {
    if let Some(url) = url {
        return fetch(state, url, destination, ARCHIVE_BUDGET.max_bytes).await;
    }
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    state.files.check_upload_space(length.unwrap_or_default())?;
    let body = request.into_body().into_data_stream();
    Ok(state.files.receive(body, destination, ARCHIVE_BUDGET).await?)
}

async fn restore(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    for name in ["ignore_plugin_failure", "recreate_deployments_envs"] {
        body.flag(name)?;
    }
    if body.flag("restore_certificates")? == Some(true) {
        return Err(ApiError::bad_request(
            "this manager does not support restore_certificates: nodes always keep their own certificates",
        ));
    }
    if body.flag("no_reboot")? == Some(true) {
        return Err(ApiError::bad_request(
            "`no_reboot` is only relevant with `restore_certificates`",
        ));
    }
    let force = body.flag("force")?.unwrap_or_default();
    caller.reject_execution_token()?;
    if caller.principal.user.id != 0 {
        return Err(ApiError::forbidden(
            "The current user is not authorized to restore snapshots. Only the bootstrap admin is allowed to perform this action",
        ));
    }
    // Clients send no tenant here, because the snapshot contains all tenants.
    let execution = state.snapshots.restore(&id, force, 0).await?.to_string();
    let object = state
        .store
        .resource_get(Resource::EXECUTIONS, &TenantScope::All, &execution);
    Ok(Json(object.await?))
}
