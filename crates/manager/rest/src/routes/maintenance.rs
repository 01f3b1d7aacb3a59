//! Maintenance mode: asked for, shown and ended.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use crate::error::ApiError;
use crate::guard::Caller;
use crate::state::{Object, RestState};
use crate::table::Routes;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/maintenance", "maintenance_mode_get", show)
        .post("/maintenance/activate", "maintenance_mode_set", activate)
        .post("/maintenance/deactivate", "maintenance_mode_set", deactivate)
}

async fn show(State(state): State<RestState>) -> Result<Json<Object>, ApiError> {
    Ok(Json(state.store.maintenance().await?))
}

async fn activate(State(state): State<RestState>, caller: Caller) -> Result<Response, ApiError> {
    set(state, Some(&caller.principal.user.username)).await
}

async fn deactivate(State(state): State<RestState>) -> Result<Response, ApiError> {
    set(state, None).await
}

async fn set(state: RestState, requested_by: Option<&str>) -> Result<Response, ApiError> {
    if !state.store.maintenance_set(requested_by).await? {
        // Clients know by it that it is so already.
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    }
    Ok(show(State(state)).await?.into_response())
}
