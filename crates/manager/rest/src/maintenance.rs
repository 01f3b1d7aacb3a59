//! What is refused in maintenance mode (docs/operations/maintenance.md#maintenance-mode), and while a snapshot is being restored.

use axum::extract::MatchedPath;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use conclave_auth::Principal;

use crate::error::ApiError;

/// First parts of paths that are served all the time.
const ALWAYS: [&str; 16] = [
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
/// What may begin an execution: nothing does any more while those that run come to their end.
const BEGINNING: [&str; 8] = [
    "deployment-groups/{id}",
    "deployment-modifications",
    "deployment-updates/{id}/update/initiate",
    "deployments/{id}",
    "execution-groups",
    "executions",
    "plugins-updates/{id}/update/initiate",
    "snapshots/{id}/restore",
];
/// What those read who wait until a snapshot is restored.
const OF_RESTORING: [&str; 2] = ["events", "executions"];
/// Lets those through who maintain the manager.
const BYPASS: &str = "x-bypass-maintenance";

/// Refuses a request that has to wait until the end of maintenance mode, which `has_begun` or is about to.
pub(crate) fn admit(parts: &Parts, principal: &Principal, has_begun: bool) -> Result<(), ApiError> {
    let path = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let is_let_through = parts
        .headers
        .get(BYPASS)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
        && principal.authorize("maintenance_mode_set", None).is_ok();
    // What runs needs the manager to come to its end.
    if is_let_through || principal.execution.is_some() || !is_refused(&parts.method, path, has_begun) {
        return Ok(());
    }
    let (code, message) = if has_begun {
        (
            "maintenance_mode_active",
            "the manager is in maintenance mode: run `cfy maintenance-mode deactivate` to leave it",
        )
    } else {
        (
            "entering_maintenance_mode",
            "the manager is entering maintenance mode: workflows cannot be started",
        )
    };
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code, message))
}

/// Refuses whatever has to do with what a snapshot replaces.
pub(crate) fn admit_while_restoring(parts: &Parts) -> Result<(), ApiError> {
    let path = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    if is_served_while_restoring(&parts.method, path) {
        return Ok(());
    }
    let message = "a snapshot is being restored: `cfy snapshots status` shows when it has finished";
    Err(ApiError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "in_snapshot_restore_error",
        message,
    ))
}

fn is_served_while_restoring(method: &Method, path: &str) -> bool {
    let first = path.split('/').nth(3).unwrap_or_default();
    let is_read = method.is_safe() && (OF_RESTORING.contains(&first) || first == "snapshots");
    is_read || ALWAYS.contains(&first) && first != "snapshots"
}

/// `path` is that of the route, with its version.
fn is_refused(method: &Method, path: &str, has_begun: bool) -> bool {
    // `/api/v3.1/…`
    let path = path.splitn(4, '/').nth(3).unwrap_or_default();
    if has_begun {
        !ALWAYS.contains(&path.split('/').next().unwrap_or_default())
    } else {
        [Method::POST, Method::PUT, Method::PATCH].contains(method) && BEGINNING.contains(&path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_waits_for_a_restored_snapshot_reads_of_that_alone() {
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
    fn what_runs_ends_before_all_is_refused() {
        for (method, path, is_refused_before, is_refused_then) in [
            (Method::GET, "/api/v3.1/status", false, false),
            (Method::GET, "/api/v3.1/cluster/nodes/{name}", false, false),
            (Method::GET, "/api/v3.1/executions", false, true),
            (Method::POST, "/api/v3.1/executions", true, true),
            (Method::PATCH, "/api/v3/deployments/{id}", true, true),
            (Method::POST, "/api/v3.1/deployments/{id}/set-site", false, true),
        ] {
            assert_eq!(is_refused(&method, path, false), is_refused_before, "{method} {path}");
            assert_eq!(is_refused(&method, path, true), is_refused_then, "{method} {path}");
        }
    }
}
