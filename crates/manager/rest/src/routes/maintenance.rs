//! Routes to activate, deactivate and inspect maintenance mode.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use crate::caller::Caller;
use crate::error::ApiError;
use crate::route_table::Routes;
use crate::state::{Object, RestState};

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
        // A 304 tells clients that the manager is already in the requested mode.
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    }
    Ok(show(State(state)).await?.into_response())
}
