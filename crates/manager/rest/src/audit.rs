//! Keeps who has changed what, as the requests come.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use conclave_store::{AuditRecord, Store};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::guard::Caller;
use crate::table::Access;

/// What executions do all the time has records of its own.
const OF_EXECUTIONS: [&str; 3] = ["event_create", "functions_evaluate", "operations"];
/// Fields by which answers name what was made.
const NAMES: [&str; 4] = ["id", "name", "username", "key"];

/// A node that was just taken out has no database any more, and still has to say that it is out.
const PATIENCE: Duration = Duration::from_secs(1);

/// A record that lacks the answer.
pub(crate) struct Pending(AuditRecord);

impl Pending {
    /// What is to be kept of a request to the route of this path; nothing when it only reads.
    pub(crate) fn of(parts: &Parts, path: &str, access: Access, caller: &Caller) -> Option<Self> {
        let permission = match access {
            Access::Permission(name) | Access::Handler(name, _) => name,
            Access::Open | Access::Login => "",
        };
        // Searches and queries are asked by POST.
        let reads = parts.method.is_safe()
            || path.starts_with("/searches/")
            || path.contains("/query")
            || OF_EXECUTIONS.contains(&permission);
        let execution = caller.principal.execution.as_ref().map(|(id, _)| *id);
        if reads || execution.is_some() && permission == "node_instance_update" {
            return None;
        }
        let mut identifier = json!({});
        if let Some(id) = named(path, parts.uri.path()) {
            identifier["id"] = id.into();
        }
        if let Some(tenant) = caller.tenant_named() {
            identifier["tenant_name"] = tenant.into();
        }
        Some(Self(AuditRecord {
            creator: caller.principal.user.username.clone(),
            execution,
            operation: operation(&parts.method, path),
            kind: path.split('/').nth(1).unwrap_or_default().replace('-', "_"),
            identifier,
            request: format!("{} {}", parts.method, parts.uri.path()),
            status: 0,
            source: parts.extensions.get::<SocketAddr>()?.ip(),
        }))
    }

    /// Keeps the record with the answer, which passes untouched. What is done is done: where it can't be kept, the log has it.
    pub(crate) async fn keep(mut self, store: &Store, response: Response) -> Response {
        self.0.status = response.status().as_u16();
        let (parts, mut body) = response.into_parts();
        // What was just made is named by the answer alone. A body whose size is known is in memory already.
        if self.0.identifier.get("id").is_none() && parts.status.is_success() && body.size_hint().exact().is_some() {
            match to_bytes(body, usize::MAX).await {
                Ok(bytes) => {
                    let made: Value = serde_json::from_slice(&bytes).unwrap_or_default();
                    if let Some(name) = NAMES.iter().find_map(|field| made[field].as_str()) {
                        self.0.identifier["id"] = name.into();
                    }
                    body = Body::from(bytes);
                }
                Err(error) => body = Body::from_stream(futures::stream::once(async { Err::<Vec<u8>, _>(error) })),
            }
        }
        let why = match tokio::time::timeout(PATIENCE, store.audit_add(&self.0)).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("timed out waiting for the database".to_owned()),
        };
        if let Some(why) = why {
            tracing::error!(record = ?self.0, why, "failed to write an audit log record");
        }
        Response::from_parts(parts, body)
    }
}

fn operation(method: &Method, path: &str) -> &'static str {
    match *method {
        // Members come and go; the tenant or group stays.
        _ if ["/tenants/users", "/tenants/user-groups", "/user-groups/users"].contains(&path) => "update",
        Method::DELETE => "delete",
        Method::PUT if path.ends_with('}') => "create",
        Method::PUT | Method::POST if !path.contains('{') => "create",
        _ => "update",
    }
}

/// What stands in a request's path where the route's has braces.
fn named(path: &str, asked: &str) -> Option<String> {
    // The request's may begin with a version.
    let mut parts = path.rsplit('/').zip(asked.rsplit('/'));
    let (_, id) = parts.find(|(part, _)| part.starts_with('{'))?;
    Some(percent_decode_str(id).decode_utf8_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_changed_is_named() {
        assert_eq!(
            named("/deployments/{id}/set-site", "/api/v3.1/deployments/b%20d/set-site").as_deref(),
            Some("b d")
        );
        assert_eq!(named("/executions", "/api/v3.1/executions"), None);
        for (method, path, expected) in [
            (Method::PUT, "/deployments/{id}", "create"),
            (Method::POST, "/executions", "create"),
            (Method::POST, "/executions/{id}", "update"),
            (Method::PUT, "/deployment-updates/{id}/update/initiate", "update"),
            (Method::DELETE, "/sites/{name}", "delete"),
        ] {
            assert_eq!(operation(&method, path), expected, "{method} {path}");
        }
    }
}
