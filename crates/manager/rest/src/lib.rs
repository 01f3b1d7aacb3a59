//! Cloudify's REST API, v3.1 (docs/reference/rest-api.md).
//!
//! This is a thin layer: it authenticates a request, checks the permission that the route table declares, parses the
//! request into types of the model, and calls the service layer.

#[macro_use]
mod route_table;

mod admission;
mod agent_api;
mod audit;
mod audit_access;
mod audit_fields;
mod audit_subject;
mod authentication;
mod bigint;
mod check;
mod error;
mod idempotency;
mod input;
mod install_links;
mod legacy;
mod list;
mod list_cache;
mod list_filter;
mod maintenance;
mod object;
mod openapi;
mod read_only;
mod reply;
mod request_memory;
mod reserved_body;
mod response_objects;
mod retry;
mod routes;
mod stale_reads;
mod state;
mod trace;
mod unsupported;
mod upload;
mod worker_api;

use std::sync::LazyLock;

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state, map_response};

pub use admission::Admission;
pub use agent_api::agent_router;
pub use audit_access::audit_file_server;
pub use audit_fields::{ActionVariant, Audit, AuditField, Disclosure};
pub use audit_subject::AuditOwner;
pub use error::{HealthVerdict, Overloaded, panic_response};
pub use list_cache::ListCache;
pub use openapi::openapi;
pub use read_only::guard_file_server;
pub use route_table::{Access, Route};
pub use routes::metrics::influxdb_router;
pub use stale_reads::Confirmation;
pub use state::{RestParts, RestState};
pub use trace::traced;
pub use worker_api::worker_router;

/// Returns all routes under `/api/v3.1`, in no particular order.
#[must_use]
pub fn routes() -> &'static [Route] {
    static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(routes::api);
    &ROUTES
}

/// Builds the router for all API versions.
pub fn router(state: RestState) -> Router {
    static UNVERSIONED: LazyLock<Vec<Route>> = LazyLock::new(routes::unversioned);
    let api = route_table::into_router(routes());
    let mut router = route_table::into_router(&UNVERSIONED).nest("/api/v3.1", api.clone());
    for (prefix, version) in [("/api/v3", 3), ("/api/v2.1", 3), ("/api/v2", 2), ("/api/v1", 1)] {
        router = router.nest(
            prefix,
            api.clone().layer(from_fn_with_state(version, legacy::convert_response)),
        );
    }
    let router = router
        .fallback(legacy::redirect_unversioned)
        .method_not_allowed_fallback(unsupported::wrong_method)
        .layer(from_fn_with_state(state.clone(), read_only::reject_writes))
        .layer(map_response(error::convert_to_json))
        .layer(map_response(bigint::expand_big_integers))
        .layer(from_fn(retry::retry_reads))
        .layer(from_fn_with_state(state.clone(), request_memory::limit_reads));
    traced(router.with_state(state))
}
