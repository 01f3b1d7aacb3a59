//! The routes of the cluster status API.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use conclave_cluster_state::NodeId;
use http::{HeaderMap, StatusCode, header};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{ClusterEventFeed, Health, collect};
use crate::consul::Api;

/// Timeout for requesting the primary's WAL position during a metrics scrape.
const PRIMARY_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Clone)]
struct StatusState {
    api: Arc<Api>,
    feed: ClusterEventFeed,
}

/// Returns the router for this node's status API.
///
/// | Path | Response |
/// | --- | --- |
/// | `/v1/cluster/status` | [`super::ClusterStatus`] |
/// | `/v1/cluster/nodes` | The `nodes` field of the status |
/// | `/v1/cluster/events` | [`super::ClusterEvent`]s as server-sent events |
/// | `/health/live` | 200 while the process responds |
/// | `/health/ready` | 200 if the cluster is available through this node, otherwise 503 with the causes |
/// | `/health/leader` | 200 on the leader, otherwise 503 with the leader's name |
/// | `/metrics` | Prometheus metrics |
pub(crate) fn router(api: Arc<Api>, feed: ClusterEventFeed) -> Router {
    Router::new()
        .route("/v1/cluster/status", get(cluster_status))
        .route("/v1/cluster/nodes", get(cluster_nodes))
        .route("/v1/cluster/events", get(events))
        .route("/health/live", get(|| async { "live" }))
        .route("/health/ready", get(ready))
        .route("/health/leader", get(leader))
        .route("/metrics", get(metrics))
        .with_state(StatusState { api, feed })
}

async fn cluster_status(State(shared): State<StatusState>) -> Response {
    Json(status(&shared).await).into_response()
}

/// Returns the cluster status. If this node has no leader, the status includes the time since when.
async fn status(shared: &StatusState) -> super::ClusterStatus {
    let mut status = collect(&shared.api.consensus).await;
    if let Some(since) = shared.api.leader_timeout.leaderless_since() {
        status.set_cluster_causes_since(to_timestamp(since));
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

async fn ready(State(shared): State<StatusState>) -> Response {
    let status = status(&shared).await;
    let code = if status.status == Health::Unavailable {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    };
    let body = json!({"status": status.status, "minority": status.minority, "causes": status.causes});
    (code, Json(body)).into_response()
}

async fn leader(State(shared): State<StatusState>) -> Response {
    let leadership = shared.api.consensus.leadership().borrow().clone();
    let state = shared.api.consensus.state().borrow().clone();
    let leader = leadership
        .leader
        .and_then(|id| state.nodes().get(&id))
        .map(|node| node.name.clone());
    let code = if leadership.is_leader {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body = json!({
        "is_leader": leadership.is_leader, "term": leadership.term, "leader": leader,
        "minority": !leadership.has_quorum,
    });
    (code, Json(body)).into_response()
}

async fn metrics(State(shared): State<StatusState>) -> Response {
    let api = &shared.api;
    let local_report = api.consensus.report_of(api.consensus.me()).await.unwrap_or(Value::Null);
    let lag = replication_lag(api, &local_report).await;
    let sessions = api.renewer.expiry_manager.sessions();
    let mut text = api
        .metrics
        .text(&api.consensus, sessions, api.hub.waiters(), &local_report);
    if let Some(lag) = lag {
        text += "# HELP conclave_postgres_lag_bytes WAL that this node's PostgreSQL has not received yet.\n";
        text += &format!("# TYPE conclave_postgres_lag_bytes gauge\nconclave_postgres_lag_bytes {lag}\n");
    }
    (
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        text,
    )
        .into_response()
}

fn wal_position(report: &Value) -> Option<u64> {
    report["parts"]["postgres"]["details"]["lsn"].as_u64()
}

/// Returns how many bytes this node's PostgreSQL is behind the primary, or `None` if either position is unknown.
async fn replication_lag(api: &Api, local_report: &Value) -> Option<u64> {
    let primary: NodeId = api
        .consensus
        .state()
        .borrow()
        .database()
        .replication_config
        .as_ref()?
        .primary;
    let report = tokio::time::timeout(PRIMARY_TIMEOUT, api.consensus.report_of(primary))
        .await
        .ok()?
        .ok()?;
    Some(wal_position(&report)?.saturating_sub(wal_position(local_report)?))
}
