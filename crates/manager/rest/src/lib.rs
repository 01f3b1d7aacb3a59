//! The REST API, v3.1, as Cloudify's clients know it (docs/reference/rest-api.md).
//!
//! Thin: it reads requests, asks who they come from, and calls the intake, the record, the executor and the files. Who may use a route stands beside it,
//! in the table of routes.

mod admission;
mod again;
mod audit;
mod body;
mod error;
mod exact;
mod expiry;
mod fetch;
mod for_agents;
mod guard;
mod list;
mod maintenance;
mod narrow;
mod older;
mod openapi;
mod pages;
mod routes;
mod shape;
mod state;
mod table;
mod unserved;
mod visibility;
mod zipped;

pub use admission::Admission;
pub use for_agents::for_agents;
pub use pages::RecentPages;
pub use routes::metrics::as_influxdb;
pub use state::{
    BrokerView, ClusterError, ClusterView, Invitation, LogLine, NodeChecks, NodeView, RestParts, RestState,
};
pub use table::{Access, Route};

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state, map_response};

/// The table of all routes below `/api/v3.1`, in no order.
#[must_use]
pub fn routes() -> Vec<Route> {
    routes::api().into_table()
}

/// All routes.
pub fn router(state: RestState) -> Router {
    Router::new()
        .nest("/api/v3.1", routes::api().into_router())
        .nest("/api/v3", routes::api().into_router())
        .nest("/api/v2.1", routes::api().into_router())
        .nest(
            "/api/v2",
            routes::api().into_router().layer(from_fn_with_state(2, older::reshape)),
        )
        .nest(
            "/api/v1",
            routes::api().into_router().layer(from_fn_with_state(1, older::reshape)),
        )
        .merge(routes::unversioned().into_router())
        .fallback(older::without_version)
        .method_not_allowed_fallback(unserved::wrong_method)
        .layer(map_response(error::as_json))
        .layer(map_response(exact::write_out))
        .layer(from_fn(again::read_again))
        .with_state(state)
}
