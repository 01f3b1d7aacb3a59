//! Snapshots of the manager (docs/snapshots.md).

use std::path::Path as FilePath;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_filesync::Budget;
use conclave_intake::check_lettered_id;
use conclave_runtime::WorkFolder;
use conclave_snapshots::Wishes;
use conclave_store::{NewSnapshot, Resource, TenantScope};

use crate::body::Body;
use crate::error::ApiError;
use crate::fetch::fetch;
use crate::guard::Caller;
use crate::list::{listed, pairs, shown};
use crate::shape::Content;
use crate::shape::Kind::{Flag, Number, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

/// What an uploaded archive may cost.
const ARCHIVE: Budget = Budget {
    bytes: 256 << 30,
    time: Duration::from_secs(12 * 3600),
};

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/snapshots", "snapshot_list", list)
        .lists(Resource::SNAPSHOTS)
        .get("/snapshots/{id}", "snapshot_get", one)
        .put("/snapshots/{id}", "snapshot_create", create)
        .takes(
            Flag,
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
        .takes(Number, &["listener_timeout"])
        .takes(Text, &["visibility"])
        .patch("/snapshots/{id}", "snapshot_status_update", set_status)
        .takes(Text, &["status", "error"])
        .delete("/snapshots/{id}", "snapshot_delete", delete)
        .get("/snapshots/{id}/archive", "snapshot_download", download)
        .put("/snapshots/{id}/archive", "snapshot_upload", upload)
        .content(Content::File)
        .post("/snapshots/{id}/restore", "snapshot_restore", restore)
        .takes(
            Flag,
            &[
                "force",
                "restore_certificates",
                "no_reboot",
                "ignore_plugin_failure",
                "recreate_deployments_envs",
            ],
        )
}

fn refused(message: impl Into<String>) -> ApiError {
    ApiError::bad_as("snapshot_action_error", message)
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::SNAPSHOTS, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::SNAPSHOTS, &id, query.as_deref()).await
}

async fn create(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    check_lettered_id("snapshot_id", &id)?;
    for name in ["include_credentials", "queue", "legacy"] {
        body.flag(name)?;
    }
    body.number("listener_timeout")?;
    if body.flag("include_metrics")? == Some(true) {
        return Err(ApiError::bad(
            "this manager does not support include_metrics: export metrics with a query instead",
        ));
    }
    let new = NewSnapshot {
        id,
        tenant: caller.tenant()?.to_owned(),
        visibility: visibility::asked(&caller, &body)?.unwrap_or_default(),
        creator: caller.principal.user.username.clone(),
    };
    let wishes = Wishes {
        logs: body.flag("include_logs")?.unwrap_or(true),
        events: body.flag("include_events")?.unwrap_or(true),
    };
    let execution = state
        .snapshots
        .create(&new, caller.principal.user.id, wishes)
        .await?
        .to_string();
    let object = shown(&state, &caller, Resource::EXECUTIONS, &execution, None).await?;
    Ok((StatusCode::CREATED, object))
}

/// For those who make snapshots by programs of their own. This manager does it by itself.
async fn set_status(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    let status = body.text("status")?.unwrap_or_default();
    if !["created", "failed", "uploaded"].contains(&status) {
        return Err(ApiError::bad("status: one of created, failed, uploaded is expected"));
    }
    let own = caller.own(&state, Resource::SNAPSHOTS, &id).await?;
    let error = body.text("error")?.unwrap_or_default();
    state.store.snapshot_update(&own, status, error).await?;
    shown(&state, &caller, Resource::SNAPSHOTS, &id, None).await
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::SNAPSHOTS, &id).await?;
    let object = shown(&state, &caller, Resource::SNAPSHOTS, &id, None).await?;
    state.snapshots.delete(&own).await?;
    Ok(object)
}

async fn download(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let Json(snapshot) = shown(&state, &caller, Resource::SNAPSHOTS, &id, None).await?;
    match snapshot["status"].as_str() {
        Some("failed") => return Err(refused("Failed snapshot cannot be downloaded")),
        Some("creating") => {
            return Err(refused(format!(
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
    check_lettered_id("snapshot_id", &id)?;
    let (mut url, mut named, mut private) = (None, None, None);
    for (key, value) in pairs(query.as_deref()) {
        match key.as_str() {
            "snapshot_archive_url" => url = Some(value),
            "visibility" => named = Some(value),
            "private_resource" => private = Some(value.eq_ignore_ascii_case("true")),
            _ => {
                return Err(ApiError::bad(format!(
                    "this manager does not support {key} for snapshots"
                )));
            }
        }
    }
    let new = NewSnapshot {
        id: id.clone(),
        tenant: caller.tenant()?.to_owned(),
        visibility: visibility::read(&caller, named.as_deref(), private)?.unwrap_or_default(),
        creator: caller.principal.user.username.clone(),
    };
    let work = WorkFolder::new(&state.work_dir).map_err(|error| ApiError::internal(error.to_string()))?;
    let packed = work.path().join("received");
    receive(&state, request, url.as_deref(), &packed).await?;
    state.snapshots.take(&new, &packed).await?;
    let object = shown(&state, &caller, Resource::SNAPSHOTS, &id, None).await?;
    Ok((StatusCode::CREATED, object))
}

async fn receive(state: &RestState, request: Request, url: Option<&str>, into: &FilePath) -> Result<(), ApiError> {
    if let Some(url) = url {
        return fetch(state, url, into, ARCHIVE.bytes).await;
    }
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    state.files.check_upload(length.unwrap_or_default())?;
    let body = request.into_body().into_data_stream();
    Ok(state.files.receive(body, into, ARCHIVE).await?)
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
        return Err(ApiError::bad(
            "this manager does not support restore_certificates: nodes always keep their own certificates",
        ));
    }
    if body.flag("no_reboot")? == Some(true) {
        return Err(ApiError::bad(
            "`no_reboot` is only relevant with `restore_certificates`",
        ));
    }
    let force = body.flag("force")?.unwrap_or_default();
    caller.in_person()?;
    if caller.principal.user.id != 0 {
        return Err(ApiError::forbidden(
            "The current user is not authorized to restore snapshots. Only the bootstrap admin is allowed to perform this action",
        ));
    }
    // Clients name no tenant here: the snapshot brings all of them.
    let execution = state.snapshots.restore(&id, force, 0).await?.to_string();
    let object = state.store.one(Resource::EXECUTIONS, &TenantScope::All, &execution);
    Ok(Json(object.await?))
}
