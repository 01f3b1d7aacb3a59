//! The routes: one file a group of resources.

mod agents;
mod audit;
mod blueprint_upload;
mod blueprints;
mod changes;
mod cluster;
mod config;
mod creation;
mod default_schedules;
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
mod named;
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

use conclave_filesync::Budget;

use crate::openapi;
use crate::table::{Access, Routes};

/// Uploads may be large; everything else is small JSON.
pub(crate) const UPLOAD_BYTES_MAX: usize = 2 << 30;
/// What one may cost.
pub(crate) const UPLOAD: Budget = Budget {
    bytes: UPLOAD_BYTES_MAX as u64,
    time: Duration::from_secs(3600),
};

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
