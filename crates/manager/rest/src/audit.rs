//! Writes an audit log record for each request that changes something or exports secrets.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::Method;
use axum::response::Response;
use conclave_model::{AuditSubject, ExecutionId, JsonObject, VisibilityLevel};
use conclave_services::{AffectedObjects, Session};
use conclave_store::request_transaction::{self, Outcome};
use conclave_store::{AuditRecord, Store, StoreError};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::audit_fields::{Audit, storable};
use crate::input::Incoming;

/// Response fields that can identify a created resource.
const ID_FIELDS: [&str; 4] = ["id", "name", "username", "key"];

/// Timeout for writing a record. A node that was just removed from the cluster has no database any more, but must still
/// send its response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// A response extension that names the execution in which the manager processed an upload.
#[derive(Clone, Copy)]
pub(crate) struct UploadedIn(pub(crate) ExecutionId);

/// The part of an upload's response that is recorded, because a multipart request has its options in the streamed body.
#[derive(serde::Deserialize)]
struct UploadedResource {
    visibility: VisibilityLevel,
}

/// A response extension which shows that the request's transaction contains its audit record.
#[derive(Clone, Copy)]
pub(crate) struct Audited;

/// An audit record that is waiting for the response status.
#[derive(Clone)]
pub(crate) struct PendingAuditRecord {
    record: AuditRecord,
    affected: AffectedObjects,
}

impl PendingAuditRecord {
    /// Builds the record for a request. Returns `None` for requests that are not audited,
    /// such as reads.
    pub(crate) fn for_request(request: &Incoming, caller: &Session) -> Option<Self> {
        let Incoming { parts, route, .. } = request;
        let path = route.path;
        let execution = caller.principal.execution.as_ref().map(|(id, _)| *id);
        match route.audit {
            Audit::Exempt => return None,
            Audit::FieldsOfUsers(_) if execution.is_some() => return None,
            Audit::Undeclared | Audit::Fields(_) | Audit::FieldsOfUsers(_) => {}
        }
        let mut changes = route.audit.select(&query_object(&request.query));
        // The last parameter of the path is the ID.
        for (name, value) in request.path.iter().rev().skip(1) {
            changes.insert(name.clone(), storable(&value.as_str().into()));
        }
        // PostgreSQL cannot store NUL, and a rejected request is recorded too.
        let id = last_path_parameter(path, parts.uri.path()).map(|id| id.replace('\0', "<NUL>"));
        let identifier = AuditSubject {
            id,
            tenant_name: caller.tenant.as_deref().map(str::to_owned),
        };
        let peer = parts.extensions.get::<SocketAddr>()?.ip();
        let record = AuditRecord {
            creator: caller.principal.user.username.to_string(),
            execution,
            operation: operation(&parts.method, path),
            kind: path.split('/').nth(1).unwrap_or_default().replace('-', "_"),
            identifier,
            changes,
            request: format!("{} {}", parts.method, parts.uri.path()),
            status: 0,
            source: request.state.authenticator.client_address(peer, &parts.headers),
        };
        Some(Self {
            record,
            affected: caller.affected.clone(),
        })
    }

    /// Follows the session of a new attempt, because the earlier attempt has changed nothing.
    pub(crate) fn follow(&mut self, session: &Session) {
        self.affected = session.affected.clone();
    }

    /// Adds the objects that the request has changed without naming them.
    fn add_affected(&mut self) {
        let mut affected = self.affected.by_kind();
        for (kind, ids) in &mut affected {
            let is_subject = |id: &String| *kind == self.record.kind && self.record.identifier.id.as_ref() == Some(id);
            ids.retain(|id| !is_subject(id) && self.record.changes.values().all(|value| value != id));
        }
        affected.retain(|_, ids| !ids.is_empty());
        if !affected.is_empty() {
            self.record
                .changes
                .insert("affected".into(), serde_json::json!(affected));
        }
    }

    /// Adds the declared fields of a body. The handler rejects a body that should be JSON and is not.
    pub(crate) fn add_body(&mut self, audit: Audit, body: &[u8]) {
        if audit.fields().next().is_some()
            && let Ok(body) = serde_json::from_slice(body)
        {
            self.record.changes.extend(audit.select(&body));
        }
    }

    /// Adds the record to the request's transaction, so that no change commits without it. A request that has not
    /// written to the database is left to [`Self::write`].
    pub(crate) async fn write_with_changes(
        mut self,
        store: &Store,
        response: Response,
    ) -> Result<Response, StoreError> {
        if !request_transaction::holds_connection() || response.extensions().get::<Audited>().is_some() {
            return Ok(response);
        }
        let mut response = self.complete(response).await;
        let store = store.clone();
        // The stream of the audit log would miss a record that commits long after it was written.
        request_transaction::before_commit(Box::pin(async move { store.audit_add(&self.record).await })).await?;
        response.extensions_mut().insert(Audited);
        Ok(response)
    }

    /// Stores the record unless the request's transaction contains it. The request has already ended, so a record that
    /// cannot be stored is written to the manager log instead.
    pub(crate) async fn write(mut self, store: &Store, response: Response) -> Response {
        if response.extensions().get::<Audited>().is_some() {
            return response;
        }
        let response = self.complete(response).await;
        let store = store.clone();
        let is_success = response.status().is_success();
        // A console form can still roll back a successful request, which then has changed nothing.
        let insert = move |outcome| async move {
            if !is_success || outcome != Outcome::RolledBack {
                self.insert(&store).await;
            }
        };
        request_transaction::after_end(insert).await;
        response
    }

    /// Completes the record from the response, and returns the response unchanged.
    async fn complete(&mut self, response: Response) -> Response {
        self.record.status = response.status().as_u16();
        let (parts, mut body) = response.into_parts();
        let upload = parts.extensions.get::<UploadedIn>().map(|upload| upload.0);
        self.record.execution = self.record.execution.or(upload);
        // Only the response identifies a newly created resource. A body with a known size is already in memory.
        let needs_body = self.record.identifier.id.is_none() || upload.is_some();
        if needs_body && parts.status.is_success() && body.size_hint().exact().is_some() {
            match to_bytes(body, usize::MAX).await {
                Ok(bytes) => {
                    if self.record.identifier.id.is_none() {
                        let created: Value = serde_json::from_slice(&bytes).unwrap_or_default();
                        let name = ID_FIELDS.iter().find_map(|field| created[field].as_str());
                        self.record.identifier.id = name.map(str::to_owned);
                    } else if let Ok(UploadedResource { visibility }) = serde_json::from_slice(&bytes) {
                        self.record
                            .changes
                            .insert("visibility".into(), serde_json::json!(visibility));
                    }
                    body = Body::from(bytes);
                }
                Err(error) => body = Body::from_stream(futures::stream::once(async { Err::<Vec<u8>, _>(error) })),
            }
        }
        if parts.status.is_success() {
            self.add_affected();
        }
        Response::from_parts(parts, body)
    }

    async fn insert(self, store: &Store) {
        let why = match tokio::time::timeout(WRITE_TIMEOUT, store.audit_add(&self.record)).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("timed out waiting for the database".to_owned()),
        };
        if let Some(why) = why {
            tracing::error!(record = ?self.record, why, "failed to write an audit log record");
        }
    }
}

/// Converts a query to an object, in which a repeated parameter is a list.
fn query_object(query: &[(String, String)]) -> Value {
    let mut object = JsonObject::new();
    for (name, text) in query {
        let value = Value::from(text.as_str());
        match object.entry(name).or_insert(Value::Null) {
            first @ Value::Null => *first = value,
            Value::Array(values) => values.push(value),
            single => *single = vec![single.take(), value].into(),
        }
    }
    object.into()
}

fn operation(method: &Method, path: &str) -> &'static str {
    match *method {
        // Adding or removing a member updates the tenant or group; it does not create or delete it.
        _ if ["/tenants/users", "/tenants/user-groups", "/user-groups/users"].contains(&path) => "update",
        Method::GET => "export",
        Method::DELETE => "delete",
        Method::PUT if path.ends_with('}') => "create",
        Method::PUT | Method::POST if !path.contains('{') => "create",
        _ => "update",
    }
}

/// Returns the value of the route's last path parameter in the request path.
fn last_path_parameter(path: &str, request_path: &str) -> Option<String> {
    // Compare from the end, because the request path may start with a version prefix.
    let mut parts = path.rsplit('/').zip(request_path.rsplit('/'));
    let (_, id) = parts.find(|(part, _)| part.starts_with('{'))?;
    Some(percent_decode_str(id).decode_utf8_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_id_and_operation_are_derived_from_the_route() {
        assert_eq!(
            last_path_parameter("/deployments/{id}/set-site", "/api/v3.1/deployments/b%20d/set-site").as_deref(),
            Some("b d")
        );
        assert_eq!(last_path_parameter("/executions", "/api/v3.1/executions"), None);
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
