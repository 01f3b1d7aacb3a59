//! Gives each request an ID, which its response and all of its log lines carry.

use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::http::HeaderValue;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use tracing::Instrument;
use tracing::field::Empty;
use uuid::Uuid;

const REQUEST_ID: &str = "x-request-id";
const MAX_ID_LENGTH: usize = 64;

/// Runs each request to these routes in its own span.
pub fn traced(routes: Router) -> Router {
    routes.layer(from_fn(trace))
}

async fn trace(request: Request, next: Next) -> Response {
    // The ID from a client or a proxy is kept, so that their logs can be matched with the manager's.
    let is_plain = |id: &&str| {
        (1..=MAX_ID_LENGTH).contains(&id.len()) && id.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let received = request.headers().get(REQUEST_ID).and_then(|id| id.to_str().ok());
    let id = received
        .filter(is_plain)
        .map_or_else(|| Uuid::new_v4().simple().to_string(), str::to_owned);
    // A span of this level is enabled under every filter that logs anything. The query is omitted, because it may
    // contain a passphrase.
    let span = tracing::error_span!(
        "request",
        request_id = id,
        method = %request.method(),
        route = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str),
        path = request.uri().path(),
        user = Empty,
        tenant = Empty,
        execution = Empty,
    );
    let mut response = next.run(request).instrument(span).await;
    if let Ok(id) = HeaderValue::try_from(id) {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    response
}
