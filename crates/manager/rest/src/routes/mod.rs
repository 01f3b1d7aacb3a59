//! Route handlers, with one file per group of resources.

mod agents;
mod audit;
mod blueprint_upload;
mod blueprints;
mod changes;
mod cluster;
mod cluster_v4;
mod config;
mod dependencies;
mod deployment_groups;
mod deployment_updates;
mod deployments;
mod evaluation;
mod events;
mod execution_groups;
mod executions;
mod filters;
mod graphs;
mod identity;
mod labels;
mod license;
mod log_bundles;
mod maintenance;
pub(crate) mod metrics;
mod modifications;
mod nodes;
mod permissions;
mod plugin_hosts;
mod plugins;
mod plugins_updates;
mod schedules;
mod searches;
mod secrets;
mod secrets_providers;
mod secrets_share;
mod sites;
mod snapshots;
mod summary;
mod tokens;

use std::time::Duration;

use axum::http::{HeaderMap, header};
use conclave_filesync::UploadLimits;
use conclave_runtime::TempWorkDir;
use conclave_services::ResourceServiceError;

use crate::error::ApiError;
use crate::openapi;
use crate::route_table::{Access, Routes};
use crate::state::RestState;

/// Maximum size of an upload. All other request bodies are small JSON documents.
pub(crate) const UPLOAD_BYTES_MAX: usize = 2 << 30;
/// Size and time limits for one upload.
pub(crate) const UPLOAD_BUDGET: UploadLimits = UploadLimits {
    max_bytes: UPLOAD_BYTES_MAX as u64,
    timeout: Duration::from_secs(3600),
};

/// Creates a temporary directory for an upload, which is removed when its handle is dropped. Unpacking needs at least
/// the archive's size again, so the upload is rejected up front if there is not enough free space.
fn create_upload_dir(state: &RestState, headers: &HeaderMap) -> Result<TempWorkDir, ApiError> {
    let length = headers.get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    state.files.check_upload_space(length.unwrap_or_default())?;
    Ok(TempWorkDir::new(&state.work_dir).map_err(ResourceServiceError::from)?)
}

/// Returns the versioned routes.
pub(crate) fn api() -> Routes {
    Routes::default()
        .merge(agents::routes())
        .merge(audit::routes())
        .merge(changes::routes())
        .merge(metrics::routes())
        .merge(blueprint_upload::routes())
        .merge(blueprints::routes())
        .merge(deployments::routes())
        .merge(executions::routes())
        .merge(nodes::routes())
        .merge(modifications::routes())
        .merge(deployment_updates::routes())
        .merge(config::routes())
        .merge(dependencies::routes())
        .merge(labels::routes())
        .merge(license::routes())
        .merge(log_bundles::routes())
        .merge(permissions::routes())
        .merge(maintenance::routes())
        .merge(deployment_groups::routes())
        .merge(identity::routes())
        .merge(tokens::routes())
        .merge(events::routes())
        .merge(execution_groups::routes())
        .merge(filters::routes())
        .merge(graphs::routes())
        .merge(schedules::routes())
        .merge(searches::routes())
        .merge(secrets::routes())
        .merge(secrets_share::routes())
        .merge(secrets_providers::routes())
        .merge(sites::routes())
        .merge(snapshots::routes())
        .merge(summary::routes())
        .merge(plugins::routes())
        .merge(plugin_hosts::routes())
        .merge(plugins_updates::routes())
        .merge(cluster::routes())
        .merge(cluster_v4::routes())
}

/// Returns the routes that have no version prefix.
pub(crate) fn unversioned() -> Routes {
    Routes::default()
        .get("/api/version", Access::Open, cluster::version)
        .get("/api/openapi.json", Access::Open, openapi::show)
}
