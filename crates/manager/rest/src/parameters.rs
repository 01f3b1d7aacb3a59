//! The query parameters of requests that change something. One that is dropped, such as `dry_run`, would do harm.

use axum::http::Method;

use crate::error::ApiError;
use crate::list::pairs;

/// What a route takes. `None` where its handler refuses by itself what it does not know: reads, uploads, and deletions by filters.
pub(crate) fn of(method: &Method, path: &str) -> Option<&'static [&'static str]> {
    if method.is_safe() || path.starts_with("/searches/") || path.contains("/query") {
        return None;
    }
    Some(match (method.as_str(), path) {
        ("PUT", "/blueprints/{id}" | "/blueprints/{id}/validate" | "/snapshots/{id}/archive")
        | ("POST", "/plugins")
        | ("DELETE", "/executions" | "/events" | "/audit") => return None,
        ("DELETE", "/blueprints/{id}") | ("PATCH", "/node-instances/{id}") => &["force"],
        ("PUT", "/deployments/{id}") => &["async_create", "private_resource"],
        ("DELETE", "/deployments/{id}") => &[
            "force",
            "recursive",
            "delete_logs",
            "ignore_live_nodes",
            "delete_db_mode",
        ],
        ("DELETE", "/deployment-groups/{id}") => &["force", "recursive", "delete_logs", "delete_deployments"],
        ("POST", "/provider/context") => &["update"],
        (_, "/execution-schedules/{id}") => &["deployment_id"],
        _ => &[],
    })
}

pub(crate) fn check(method: &Method, path: &str, query: Option<&str>) -> Result<(), ApiError> {
    let Some(known) = of(method, path) else { return Ok(()) };
    // A flag that is not raised asks for nothing.
    let is_unknown =
        |(name, value): &(String, String)| !known.contains(&name.as_str()) && !value.eq_ignore_ascii_case("false");
    match pairs(query).into_iter().find(is_unknown) {
        Some((name, _)) => Err(ApiError::bad(format!(
            "this manager does not support {name} in the query here"
        ))),
        None => Ok(()),
    }
}
