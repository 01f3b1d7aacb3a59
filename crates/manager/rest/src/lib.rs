//! Cloudify's REST API, v3.1 (docs/reference/rest-api.md).
//!
//! This is a thin layer: it parses and authenticates requests, then calls the services, the database, the executor and
//! the file store. The route table declares the permission that each route requires.

mod admission;
mod agent_api;
mod audit;
mod bigint;
mod body;
mod body_budget;
mod caller;
mod error;
mod expiry;
mod fetch;
mod install_links;
mod legacy;
mod list;
mod list_cache;
mod list_filter;
mod maintenance;
mod openapi;
mod request_schema;
mod retry;
mod route_table;
mod routes;
mod state;
mod unsupported;
mod visibility;
mod worker_api;
mod zip_download;

pub use admission::Admission;
pub use agent_api::agent_router;
pub use body_budget::BodyBudget;
pub use list_cache::ListCache;
pub use route_table::{Access, Route};
pub use routes::metrics::influxdb_router;
pub use state::{
    BrokerView, ClusterError, ClusterView, Invitation, LogLine, NodeChecks, NodeView, RestParts, RestState,
};
pub use worker_api::worker_router;

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state, map_response};

/// Returns all routes under `/api/v3.1`, in no particular order.
#[must_use]
pub fn routes() -> Vec<Route> {
    routes::api().into_table()
}

/// Builds the router for all API versions.
pub fn router(state: RestState) -> Router {
    Router::new()
        .nest("/api/v3.1", routes::api().into_router())
        .nest("/api/v3", routes::api().into_router())
        .nest("/api/v2.1", routes::api().into_router())
        .nest(
            "/api/v2",
            routes::api()
                .into_router()
                .layer(from_fn_with_state(2, legacy::convert_response)),
        )
        .nest(
            "/api/v1",
            routes::api()
                .into_router()
                .layer(from_fn_with_state(1, legacy::convert_response)),
        )
        .merge(routes::unversioned().into_router())
        .fallback(legacy::redirect_unversioned)
        .method_not_allowed_fallback(unsupported::wrong_method)
        .layer(map_response(error::convert_to_json))
        .layer(map_response(bigint::expand_big_integers))
        .layer(from_fn(retry::retry_reads))
        .with_state(state)
}
