//! The routes of the cluster status API.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use axum::{Extension, Router};
use conclave_net::MemberKeys;
use conclave_runtime::Live;
use conclave_status::{Administrator, Cause, Health};
use conclave_telemetry::metrics::{CONTENT_TYPE, Samples, encode};
use http::{HeaderMap, HeaderName, Method, StatusCode, header};
use serde::Serialize;
use tower::{Layer, ServiceExt};
use tower_http::cors::{AllowOrigin, CorsLayer};

use crate::StatusApi;

/// Returns the router for this node's status API, which `openapi.json` describes.
pub(crate) fn router(api: StatusApi) -> Router {
    let openapi = || async {
        (
            [(header::CONTENT_TYPE, "application/json")],
            include_str!("openapi.json"),
        )
    };
    Router::new()
        .route("/v1/cluster/status", get(cluster_status))
        .route("/v1/cluster/nodes", get(cluster_nodes))
        .route("/v1/cluster/events", get(events))
        .route("/v1/cluster/availability", get(crate::availability::availability))
        .route(
            "/v1/cluster/prometheus-targets",
            get(crate::prometheus_targets::targets),
        )
        .route("/v1/cluster/openapi.json", get(openapi))
        .route("/health/live", get(|| async { "live" }))
        .route("/health/ready", get(ready))
        .route("/health/leader", get(leader))
        .route("/metrics", get(metrics))
        .merge(crate::records::router())
        .with_state(api)
}

/// Applies the CORS policy of the origins that are allowed at the time of the request.
pub(crate) async fn cors(State(origins): State<Live<Vec<String>>>, request: Request, next: Next) -> Response {
    let allowed_origins = origins.get();
    if allowed_origins.is_empty() {
        return next.run(request).await;
    }
    let origins = match allowed_origins.iter().any(|origin| origin == "*") {
        true => AllowOrigin::any(),
        false => AllowOrigin::list(allowed_origins.iter().filter_map(|origin| origin.parse().ok())),
    };
    let cors = CorsLayer::new().allow_origin(origins).allow_methods([Method::GET]);
    let cors = cors.allow_headers([HeaderName::from_static("last-event-id")]);
    cors.layer(next).oneshot(request).await.into_response()
}

/// Marks the requests that carry the token of a node's own command line.
pub(crate) async fn authenticate(State(keys): State<MemberKeys>, mut request: Request, next: Next) -> Response {
    let given = request.headers().get(header::AUTHORIZATION);
    if given.is_some_and(|value| keys.accepts_authorization(crate::TOKEN_PURPOSE, value.as_bytes())) {
        request.extensions_mut().insert(Administrator);
    }
    next.run(request).await
}

async fn cluster_status(State(api): State<StatusApi>, administrator: Option<Extension<Administrator>>) -> Response {
    let collected = api.collector.shared().await;
    if administrator.is_some() {
        return Json(&collected.detailed).into_response();
    }
    ([(header::CONTENT_TYPE, "application/json")], collected.json()).into_response()
}

async fn cluster_nodes(State(api): State<StatusApi>) -> Response {
    Json(&api.collector.shared().await.status.nodes).into_response()
}

async fn events(State(api): State<StatusApi>, headers: HeaderMap) -> Response {
    let seen = headers.get("last-event-id").and_then(|value| value.to_str().ok());
    api.feed.sse_response(seen)
}

/// Whether the responding node can serve clients, with the cluster's health.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Readiness {
    pub(crate) ready: bool,
    pub(crate) status: Health,
    pub(crate) minority: bool,
    pub(crate) causes: Vec<Cause>,
}

/// Whether the responding node is the leader.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LeaderCheck {
    pub(crate) is_leader: bool,
    pub(crate) term: u64,
    /// The leader's name. It is absent while the responding node has no quorum.
    pub(crate) leader: Option<String>,
    pub(crate) minority: bool,
}

fn check_response(is_ok: bool, body: impl Serialize) -> Response {
    let code = if is_ok {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (code, Json(body)).into_response()
}

async fn ready(State(api): State<StatusApi>) -> Response {
    let status = api.collector.known_status().await;
    let ready = api.collector.is_ready(&status);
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

async fn leader(State(api): State<StatusApi>) -> Response {
    let leadership = api.consensus.leadership().borrow().clone();
    let state = api.consensus.state().borrow().clone();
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

async fn metrics(State(api): State<StatusApi>) -> Response {
    let collected = api.collector.shared().await;
    let mut samples = Samples::default();
    crate::metrics::sample_status(
        &mut samples,
        &collected.status,
        api.collector.is_ready(&collected.status),
    );
    let state = api.consensus.state().borrow().clone();
    crate::metrics::sample_records(&mut samples, &state, &collected.status);
    match encode(&[api.registry.gather(), samples.into_families()].concat()) {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => {
            let message = format!("failed to encode the metrics: {error}");
            (StatusCode::INTERNAL_SERVER_ERROR, message).into_response()
        }
    }
}
