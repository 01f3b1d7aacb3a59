//! The routes of the cluster status API.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use http::{HeaderMap, HeaderName, Method, StatusCode, header};
use serde::Serialize;
use tokio::time::Instant;
use tower_http::cors::{AllowOrigin, CorsLayer};

use super::report::PostgresDetails;
use super::{Cause, ClusterEventFeed, Health, NodeReport, Severity, collect, status_metrics};
use crate::consul::Api;

#[derive(Clone)]
struct StatusState {
    api: Arc<Api>,
    feed: ClusterEventFeed,
}

/// Returns the router for this node's status API, which `openapi.json` describes. Pages from `allowed_origins` may call
/// it from a browser.
pub(crate) fn router(api: Arc<Api>, feed: ClusterEventFeed, allowed_origins: &[String]) -> Router {
    let openapi = || async {
        (
            [(header::CONTENT_TYPE, "application/json")],
            include_str!("openapi.json"),
        )
    };
    let router = Router::new()
        .route("/v1/cluster/status", get(cluster_status))
        .route("/v1/cluster/nodes", get(cluster_nodes))
        .route("/v1/cluster/events", get(events))
        .route("/v1/cluster/openapi.json", get(openapi))
        .route("/health/live", get(|| async { "live" }))
        .route("/health/ready", get(ready))
        .route("/health/leader", get(leader))
        .route("/metrics", get(metrics))
        .with_state(StatusState {
            api: Arc::clone(&api),
            feed,
        })
        .merge(super::records::router(api));
    if allowed_origins.is_empty() {
        return router;
    }
    let origins = match allowed_origins.iter().any(|origin| origin == "*") {
        true => AllowOrigin::any(),
        false => AllowOrigin::list(allowed_origins.iter().filter_map(|origin| origin.parse().ok())),
    };
    let cors = CorsLayer::new().allow_origin(origins).allow_methods([Method::GET]);
    router.layer(cors.allow_headers([HeaderName::from_static("last-event-id")]))
}

async fn cluster_status(State(shared): State<StatusState>) -> Response {
    Json(status(&shared).await).into_response()
}

/// Returns the cluster status. If this node has no leader, the status includes the time since when.
async fn status(shared: &StatusState) -> super::ClusterStatus {
    let mut status = collect(&shared.api.consensus).await;
    if let Some(since) = shared.api.leader_timeout.leaderless_since() {
        let outages = status
            .causes
            .iter_mut()
            .filter(|cause| cause.severity == Severity::Critical);
        outages.for_each(|cause| cause.since = Some(to_timestamp(since)));
    }
    status
}

fn to_timestamp(instant: Instant) -> jiff::Timestamp {
    let now = conclave_runtime::clock::now();
    let elapsed = jiff::SignedDuration::try_from(instant.elapsed()).unwrap_or(jiff::SignedDuration::ZERO);
    now.checked_sub(elapsed).unwrap_or(now)
}

async fn cluster_nodes(State(shared): State<StatusState>) -> Response {
    Json(status(&shared).await.nodes).into_response()
}

async fn events(State(shared): State<StatusState>, headers: HeaderMap) -> Response {
    let seen = headers.get("last-event-id").and_then(|value| value.to_str().ok());
    shared.feed.sse_response(seen)
}

/// Whether the responding node can serve clients, with the cluster's health.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Readiness {
    pub(super) ready: bool,
    pub(super) status: Health,
    pub(super) minority: bool,
    pub(super) causes: Vec<Cause>,
}

/// Whether the responding node is the leader.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct LeaderCheck {
    pub(super) is_leader: bool,
    pub(super) term: u64,
    /// The leader's name. It is absent while the responding node has no quorum.
    pub(super) leader: Option<String>,
    pub(super) minority: bool,
}

fn check_response(is_ok: bool, body: impl Serialize) -> Response {
    let code = if is_ok {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (code, Json(body)).into_response()
}

async fn ready(State(shared): State<StatusState>) -> Response {
    let status = status(&shared).await;
    let ready = status.is_node_ready();
    check_response(
        ready,
        Readiness {
            ready,
            status: status.status,
            minority: status.minority,
            causes: status.causes,
        },
    )
}

async fn leader(State(shared): State<StatusState>) -> Response {
    let leadership = shared.api.consensus.leadership().borrow().clone();
    let state = shared.api.consensus.state().borrow().clone();
    let leader = leadership.leader.filter(|_| leadership.has_quorum);
    let body = LeaderCheck {
        is_leader: leadership.is_leader,
        term: leadership.term,
        leader: leader
            .and_then(|id| state.nodes().get(&id))
            .map(|node| node.name.clone()),
        minority: !leadership.has_quorum,
    };
    check_response(leadership.is_leader, body)
}

async fn metrics(State(shared): State<StatusState>) -> Response {
    let api = &shared.api;
    let status = collect(&api.consensus).await;
    let lag = replication_lag(&status);
    let sessions = api.renewer.expiry_manager.sessions();
    let mut text = api
        .metrics
        .text(&api.consensus, sessions, api.hub.waiters(), status.own_report());
    if let Some(lag) = lag {
        text += "# HELP conclave_postgres_lag_bytes WAL that this node's PostgreSQL has not received yet.\n";
        text += &format!("# TYPE conclave_postgres_lag_bytes gauge\nconclave_postgres_lag_bytes {lag}\n");
    }
    match status_metrics::encode(&status) {
        Ok(encoded) => text += &encoded,
        Err(error) => {
            return (
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("failed to encode the metrics: {error}"),
            )
                .into_response();
        }
    }
    (
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        text,
    )
        .into_response()
}

/// Returns how many bytes this node's PostgreSQL is behind the primary, or `None` if either position is unknown.
fn replication_lag(status: &super::ClusterStatus) -> Option<u64> {
    let position = |report: &NodeReport| report.details::<PostgresDetails>("postgres").lsn;
    Some(position(status.primary()?.report.as_ref()?)?.saturating_sub(position(status.own_report()?)?))
}
