//! Rejects writes while the cluster's data is outdated (docs/operations/recovery.md#a-read-only-cluster).

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{MatchedPath, Request, State};
use axum::http::Method;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use conclave_model::{ControlExecution, ExecutionAction};
use conclave_services::Error;

use crate::error::Rejection;
use crate::state::RestState;

/// First path segments of the routes that only read, log users in and out, or operate the nodes.
const ALWAYS_SERVED: [&str; 9] = [
    "cluster",
    "evaluate",
    "execution-previews",
    "log-bundles",
    "maintenance",
    "managers",
    "metrics",
    "searches",
    "tokens",
];
/// The body of a cancellation has only the action.
const MAX_CANCELLATION_BYTES: usize = 4096;

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Served,
    /// The same route also resumes work, so the body decides.
    ServedIfCancellation,
    Rejected,
}

/// `pattern` is the route's path, including the version prefix.
fn judge(method: &Method, pattern: &str) -> Verdict {
    let path = pattern.splitn(4, '/').nth(3).unwrap_or_default();
    let first_segment = path.split('/').next().unwrap_or_default();
    if method.is_safe() || ALWAYS_SERVED.contains(&first_segment) {
        return Verdict::Served;
    }
    match (method.as_str(), path) {
        ("PUT" | "DELETE", "snapshots/{id}") => Verdict::Served,
        ("POST", "executions/{id}" | "execution-groups/{id}") => Verdict::ServedIfCancellation,
        _ => Verdict::Rejected,
    }
}

/// Returns the request, unless it asks for something other than a cancellation.
async fn only_cancellation(request: Request) -> Option<Request> {
    let (parts, body) = request.into_parts();
    let body = to_bytes(body, MAX_CANCELLATION_BYTES).await.ok()?;
    let ControlExecution { action } = serde_json::from_slice(&body).ok()?;
    let is_cancellation = matches!(
        action,
        ExecutionAction::Cancel | ExecutionAction::ForceCancel | ExecutionAction::Kill
    );
    is_cancellation.then(|| Request::from_parts(parts, Body::from(body)))
}

pub(crate) async fn reject_writes(State(state): State<RestState>, request: Request, next: Next) -> Response {
    let Some(reason) = state.read_only_reason.get() else {
        return next.run(request).await;
    };
    // A request without a route gets an error or a redirect.
    let pattern = request.extensions().get::<MatchedPath>();
    let verdict = pattern.map_or(Verdict::Served, |pattern| judge(request.method(), pattern.as_str()));
    let served = match verdict {
        Verdict::Served => Some(request),
        Verdict::ServedIfCancellation => only_cancellation(request).await,
        Verdict::Rejected => None,
    };
    match served {
        Some(request) => next.run(request).await,
        // Not 503, because clients and the console treat that status as a temporary failover.
        None => Rejection(Error::illegal_action(reason)).into_response(),
    }
}

/// Makes the file server reject uploads and deletions while the cluster is read-only.
pub fn guard_file_server(file_server: Router, state: RestState) -> Router {
    file_server.layer(from_fn_with_state(state, reject_writes))
}
