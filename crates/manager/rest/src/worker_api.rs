//! Routes for management workers, on the internal port (docs/development/messages.md#management-workers).

use std::collections::HashSet;

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use conclave_agent_protocol::{LeaseRequest, LeaseResponse, ManagerExitReport, WORKER_HEADER};
use conclave_auth::{AuthError, secret_hash};
use conclave_runtime::Payer;
use conclave_services::Result;

use crate::agent_api::read_task_request;
use crate::error::Rejection;
use crate::input::header_str;
use crate::state::RestState;

/// A request holds one batch of objects, or an operation's result.
const MAX_DIRECTORY_REQUEST_BYTES: usize = 128 << 20;

/// Returns the routes below `/worker`.
pub fn worker_router(state: RestState) -> Router {
    let routes = Router::new()
        .route("/worker/leases", post(renew_leases))
        .route("/worker/manager-exit", post(manager_exit))
        .route("/worker/task", post(task))
        .route(
            "/worker/directories",
            post(directories).layer(DefaultBodyLimit::max(MAX_DIRECTORY_REQUEST_BYTES)),
        )
        .route_layer(from_fn_with_state(state.clone(), authenticate))
        .with_state(state);
    crate::traced(routes)
}

/// Checks the worker's secret. A task's token is not enough, because the operation's own code knows it.
async fn authenticate(State(state): State<RestState>, request: Request, next: Next) -> Response {
    // Comparing hashes reveals nothing about the secret through timing.
    let presented = secret_hash(header_str(request.headers(), WORKER_HEADER));
    if presented != secret_hash(state.executor.worker().secret()) {
        return Rejection::from(AuthError::Unauthorized("the management worker's secret is not valid")).into_response();
    }
    let mut response = next.run(request).await;
    response
        .headers_mut()
        .insert(WORKER_HEADER, HeaderValue::from_static("1"));
    response
}

async fn renew_leases(
    State(state): State<RestState>,
    Json(request): Json<LeaseRequest>,
) -> Result<Json<LeaseResponse>, Rejection> {
    let hashes: Vec<String> = request.tokens.iter().map(|token| secret_hash(token)).collect();
    let renewed: HashSet<String> = state.store.leases_renew(&hashes).await?.into_iter().collect();
    let tokens = request.tokens.into_iter().zip(hashes);
    Ok(Json(LeaseResponse {
        renewed: tokens
            .filter(|(_, hash)| renewed.contains(hash))
            .map(|(token, _)| token)
            .collect(),
        cluster: state.executor.worker().cluster(),
    }))
}

async fn manager_exit(State(state): State<RestState>, Json(report): Json<ManagerExitReport>) -> Result<(), Rejection> {
    Ok(state.executor.serve_manager_exit(&report).await?)
}

async fn task(State(state): State<RestState>, headers: HeaderMap, body: Body) -> Result<Bytes, Rejection> {
    let token = header_str(&headers, "execution-token");
    let task = state.store.remote_task_find(&secret_hash(token)).await?;
    let task = task.ok_or(AuthError::Unauthorized("the task has ended"))?;
    let (request, _reservation) = read_task_request(&state, Payer::Workers, body).await?;
    Ok(state.executor.serve_task(None, &task, token, request).await?)
}

async fn directories(State(state): State<RestState>, headers: HeaderMap, body: Bytes) -> Result<Bytes, Rejection> {
    let token_hash = secret_hash(header_str(&headers, "execution-token"));
    Ok(state.executor.serve_directories(token_hash, body).await?)
}
