//! The route on the internal port from which a new node copies this node's metrics.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::routing::post;
use conclave_metrics::{HISTORY_PATH, HistoryRequest, Metrics};

const MAX_REQUEST_BYTES: usize = 1 << 20;

pub(crate) fn router(metrics: Arc<Metrics>) -> Router {
    Router::new().route(HISTORY_PATH, post(serve)).with_state(metrics)
}

async fn serve(State(metrics): State<Arc<Metrics>>, request: Request) -> (StatusCode, String) {
    if !bearer_token(&request).is_some_and(|password| metrics.is_history_password(password)) {
        return (
            StatusCode::UNAUTHORIZED,
            "only a current member can read the metric history".into(),
        );
    }
    let request = match parse_body(request).await {
        Ok(request) => request,
        Err(error) => return (StatusCode::BAD_REQUEST, error.to_string()),
    };
    match metrics.serve_history(request).await {
        Ok(response) => (StatusCode::OK, response),
        Err(error) => {
            tracing::info!(%error, "failed to serve the metric history; the new node will retry");
            (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
        }
    }
}

fn bearer_token(request: &Request) -> Option<&str> {
    let authorization = request.headers().get(header::AUTHORIZATION)?;
    authorization.to_str().ok()?.strip_prefix("Bearer ")
}

async fn parse_body(request: Request) -> anyhow::Result<HistoryRequest> {
    let body = axum::body::to_bytes(request.into_body(), MAX_REQUEST_BYTES).await?;
    Ok(serde_json::from_slice(&body)?)
}
