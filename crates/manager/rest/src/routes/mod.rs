//! The routes: one file a group of resources.

mod agents;
mod audit;
mod blueprint_upload;
mod blueprints;
mod changes;
mod cluster;
mod config;
mod dependencies;
mod deployment_groups;
mod deployments;
mod evaluated;
mod events;
mod execution_groups;
mod executions;
mod filters;
mod formation;
mod graphs;
mod identity;
mod labels;
mod license;
mod log_bundles;
mod maintenance;
pub(crate) mod metrics;
mod modifications;
mod permissions;
mod plugin_hosts;
mod plugins;
mod plugins_updates;
mod records;
mod schedules;
mod searches;
mod secrets;
mod secrets_providers;
mod secrets_share;
mod sites;
mod snapshots;
mod summary;
mod tokens;
mod updates;

use std::time::Duration;

use axum::http::{HeaderMap, header};
use conclave_filesync::Budget;
use conclave_intake::IntakeError;
use conclave_runtime::WorkFolder;

use crate::error::ApiError;
use crate::openapi;
use crate::state::RestState;
use crate::table::{Access, Routes};

/// Uploads may be large; everything else is small JSON.
pub(crate) const UPLOAD_BYTES_MAX: usize = 2 << 30;
/// What one may cost.
pub(crate) const UPLOAD: Budget = Budget {
    bytes: UPLOAD_BYTES_MAX as u64,
    time: Duration::from_secs(3600),
};

/// A folder for an upload, which goes with its handle. What an archive holds takes as much again, at least: an upload that has no room is not begun.
fn room_for(state: &RestState, headers: &HeaderMap) -> Result<WorkFolder, ApiError> {
    let length = headers.get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    state.files.check_upload(length.unwrap_or_default())?;
    Ok(WorkFolder::new(&state.work_dir).map_err(IntakeError::from)?)
}

/// The versioned routes.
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
        .merge(records::routes())
        .merge(modifications::routes())
        .merge(updates::routes())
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
        .merge(formation::routes())
}

/// The one path that names no version.
pub(crate) fn unversioned() -> Routes {
    Routes::default()
        .get("/api/version", Access::Open, cluster::version)
        .get("/api/openapi.json", Access::Open, openapi::show)
}
