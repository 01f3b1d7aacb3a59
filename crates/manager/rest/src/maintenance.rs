//! Rejects requests in maintenance mode (docs/operations/maintenance.md#maintenance-mode) and during a snapshot
//! restore.

use axum::extract::MatchedPath;
use axum::http::Method;
use axum::http::request::Parts;
use conclave_auth::Permission;
use conclave_auth::Principal;
use conclave_model::ErrorCode;
use conclave_services::{Error, Result};

/// First path segments of the routes that are always served.
const ALWAYS_ALLOWED: [&str; 16] = [
    "brokers",
    "cluster",
    "cluster-status",
    "config",
    "db-nodes",
    "file-server-auth",
    "license",
    "license-check",
    "maintenance",
    "managers",
    "metrics",
    "ok",
    "snapshot-status",
    "snapshots",
    "status",
    "version",
];
/// Routes that can start an execution. They are rejected while the manager waits for running executions to finish.
const STARTS_EXECUTION: [&str; 8] = [
    "deployment-groups/{id}",
    "deployment-modifications",
    "deployment-updates/{id}/update/initiate",
    "deployments/{id}",
    "execution-groups",
    "executions",
    "plugins-updates/{id}/update/initiate",
    "snapshots/{id}/restore",
];
/// Routes that clients poll while they wait for a snapshot restore.
const READABLE_DURING_RESTORE: [&str; 2] = ["events", "executions"];
/// Header that lets a user with the maintenance permission bypass maintenance mode.
const BYPASS_HEADER: &str = "x-bypass-maintenance";

/// Rejects a request that is not allowed in maintenance mode. `is_active` is false while the manager is still entering
/// that mode.
pub(crate) fn check(parts: &Parts, principal: &Principal, is_active: bool) -> Result<()> {
    let path = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let has_bypass = parts
        .headers
        .get(BYPASS_HEADER)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
        && principal.authorize(Permission::MaintenanceModeSet, None).is_ok();
    // Running executions need the API in order to finish.
    if has_bypass || principal.execution.is_some() || !is_rejected(&parts.method, path, is_active) {
        return Ok(());
    }
    let (code, message) = if is_active {
        (
            ErrorCode::InMaintenance,
            "the manager is in maintenance mode: run `cfy maintenance-mode deactivate` to leave it",
        )
    } else {
        (
            ErrorCode::EnteringMaintenance,
            "the manager is entering maintenance mode: workflows cannot be started",
        )
    };
    Err(Error::new(code, message))
}

/// Rejects requests that involve data that a snapshot restore replaces.
pub(crate) fn check_during_restore(parts: &Parts) -> Result<()> {
    let path = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    if is_served_while_restoring(&parts.method, path) {
        return Ok(());
    }
    let message = "a snapshot is being restored: `cfy snapshots status` shows when it has finished";
    Err(Error::new(ErrorCode::InSnapshotRestore, message))
}

/// Rejects changes while the database is an earlier state of the cluster's. Users can still log in and read.
pub(crate) fn check_with_outdated_database(parts: &Parts) -> Result<()> {
    let path = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let first = path.split('/').nth(3).unwrap_or_default();
    if parts.method.is_safe() || ["tokens", "searches"].contains(&first) {
        return Ok(());
    }
    Err(conclave_store::StoreError::outdated().into())
}

fn is_served_while_restoring(method: &Method, path: &str) -> bool {
    let first = path.split('/').nth(3).unwrap_or_default();
    let is_read = method.is_safe() && (READABLE_DURING_RESTORE.contains(&first) || first == "snapshots");
    is_read || ALWAYS_ALLOWED.contains(&first) && first != "snapshots"
}

/// Returns whether maintenance mode blocks a route. `path` is the route's pattern, including the version prefix.
fn is_rejected(method: &Method, path: &str, is_active: bool) -> bool {
    // Strip the `/api/v3.1/` prefix.
    let path = path.splitn(4, '/').nth(3).unwrap_or_default();
    if is_active {
        !ALWAYS_ALLOWED.contains(&path.split('/').next().unwrap_or_default())
    } else {
        [Method::POST, Method::PUT, Method::PATCH].contains(method) && STARTS_EXECUTION.contains(&path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_allows_only_progress_and_cluster_routes() {
        for (method, path, is_served) in [
            (Method::GET, "/api/v3.1/executions/{id}", true),
            (Method::POST, "/api/v3.1/executions", false),
            (Method::GET, "/api/v3.1/snapshots", true),
            (Method::POST, "/api/v3.1/snapshots/{id}/restore", false),
            (Method::GET, "/api/v3.1/blueprints", false),
            (Method::PUT, "/api/v3.1/cluster/nodes/{name}", true),
        ] {
            assert_eq!(is_served_while_restoring(&method, path), is_served, "{method} {path}");
        }
    }

    #[test]
    fn entering_maintenance_rejects_only_new_executions() {
        for (method, path, is_rejected_while_entering, is_rejected_while_active) in [
            (Method::GET, "/api/v3.1/status", false, false),
            (Method::GET, "/api/v3.1/cluster/nodes/{name}", false, false),
            (Method::GET, "/api/v3.1/executions", false, true),
            (Method::POST, "/api/v3.1/executions", true, true),
            (Method::PATCH, "/api/v3/deployments/{id}", true, true),
            (Method::POST, "/api/v3.1/deployments/{id}/set-site", false, true),
        ] {
            assert_eq!(
                is_rejected(&method, path, false),
                is_rejected_while_entering,
                "{method} {path}"
            );
            assert_eq!(
                is_rejected(&method, path, true),
                is_rejected_while_active,
                "{method} {path}"
            );
        }
    }
}
