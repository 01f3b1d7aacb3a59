//! The routes, with one file per group of resources. Most of them call a service directly.

mod agents;
mod audit;
mod blueprint_upload;
mod blueprints;
mod changes;
mod cluster;
mod config;
mod deployment_changes;
mod deployments;
mod events;
mod executions;
mod graphs;
mod identity;
pub(crate) mod metrics;
mod organization;
mod plugins;
mod searches;
mod secrets;
mod snapshots;
mod webhooks;

use conclave_runtime::compute;
use conclave_services::Result;
use serde_json::Value;

use crate::route_table::{Access, Route};
use crate::state::RestState;

/// Returns the versioned routes.
pub(crate) fn api() -> Vec<Route> {
    [
        agents::routes(),
        audit::routes(),
        blueprint_upload::routes(),
        blueprints::routes(),
        changes::routes(),
        cluster::routes(),
        config::routes(),
        deployment_changes::routes(),
        deployments::routes(),
        events::routes(),
        executions::routes(),
        // A workflow recorder updates its memory after each write, so the write must commit immediately.
        without_transaction(graphs::routes()),
        identity::routes(),
        metrics::routes(),
        organization::routes(),
        plugins::routes(),
        searches::routes(),
        secrets::routes(),
        snapshots::routes(),
        webhooks::routes(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn without_transaction(routes: Vec<Route>) -> Vec<Route> {
    routes.into_iter().map(Route::without_transaction).collect()
}

/// Returns the routes that have no version prefix.
pub(crate) fn unversioned() -> Vec<Route> {
    routes! {
        /// Returns the versions of Conclave and of the API.
        GET "/api/version", Access::Open => cluster::version();
        /// Returns the OpenAPI document.
        GET "/api/openapi.json", Access::Open => document();
    }
}

async fn document(_: &RestState) -> Result<&'static Value> {
    Ok(compute(crate::openapi).await?)
}
