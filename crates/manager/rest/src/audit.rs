//! Writes an audit log record for each request that changes something or exports secrets.

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::StatusCode;
use axum::response::Response;
use conclave_audit::AuditLog;
use conclave_model::{AuditSubject, ExecutionId, JsonObject, VisibilityLevel};
use conclave_services::{AffectedObjects, Session};
use conclave_store::request_transaction::{self, Outcome};
use conclave_store::{AuditRecord, Store, StoreError};
use serde_json::Value;

use crate::audit_access::{RequestHead, set_creator};
use crate::audit_fields::{Audit, selected_action, storable, storable_text};
use crate::audit_subject;
use crate::input::{Incoming, query_pairs};
use crate::route_table::Route;
use crate::state::RestState;

/// Response fields that can identify a created resource.
const ID_FIELDS: [&str; 4] = ["id", "name", "username", "key"];

/// A response extension that names the execution in which the manager processed an upload.
#[derive(Clone, Copy)]
pub(crate) struct UploadedIn(pub(crate) ExecutionId);

/// The part of an upload's response that is recorded, because a multipart request has its options in the streamed body.
#[derive(serde::Deserialize)]
struct UploadedResource {
    visibility: VisibilityLevel,
}

/// A response extension which shows that the request has its audit record.
#[derive(Clone, Copy)]
pub(crate) struct Audited;

/// An audit record that is waiting for the response status.
#[derive(Clone)]
pub(crate) struct PendingAuditRecord {
    route: &'static Route,
    record: AuditRecord,
    affected: AffectedObjects,
    /// The last parameter of the path.
    path_id: Option<String>,
    request_tenant: Option<String>,
}

impl PendingAuditRecord {
    /// Builds the record for a request whose caller is not known yet. `path` has the parameters of its path.
    pub(crate) fn new(
        state: &RestState,
        route: &'static Route,
        head: &RequestHead,
        path: &[(String, String)],
    ) -> Option<Self> {
        let kind = audit_subject::kind(route.path);
        let read_action = || format!("read {}", kind.replace('_', " "));
        let action = route.action.map_or_else(read_action, str::to_owned);
        let mut record = head.record(state, &action, &kind)?;
        record.changes = route.audit.select(&query_object(&query_pairs(head.uri.query())));
        for (name, value) in path.iter().rev().skip(1) {
            record.changes.insert(name.clone(), storable(&value.as_str().into()));
        }
        let tenant = head.headers.get("tenant").and_then(|tenant| tenant.to_str().ok());
        Some(Self {
            route,
            record,
            affected: AffectedObjects::default(),
            path_id: path.last().map(|(_, id)| id.clone()),
            request_tenant: tenant.map(str::to_owned),
        })
    }

    /// Builds the record for an authenticated request. Returns `None` if only its denial would be recorded.
    pub(crate) fn for_request(request: &Incoming, caller: &Session) -> Option<Self> {
        match request.route.audit {
            Audit::Exempt => return None,
            Audit::FieldsOfUsers(_) if caller.principal.execution.is_some() => return None,
            Audit::Fields(_) | Audit::FieldsOfUsers(_) => {}
        }
        let path = Vec::from_iter(request.path.iter().cloned());
        let mut pending = Self::new(&request.state, request.route, &RequestHead::of(&request.parts), &path)?;
        set_creator(&mut pending.record, &caller.principal);
        pending.affected = caller.affected.clone();
        let spans_tenants = caller.all_tenants && pending.record.changes.contains_key("_all_tenants");
        pending.request_tenant = caller.tenant.as_deref().filter(|_| !spans_tenants).map(str::to_owned);
        Some(pending)
    }

    /// Returns the record of a request that has changed nothing.
    pub(crate) fn into_record(mut self, status: StatusCode) -> AuditRecord {
        self.describe(status);
        self.record
    }

    /// Sets the parts of the record that depend on the request's fields.
    fn describe(&mut self, status: StatusCode) {
        let record = &mut self.record;
        record.status = status.as_u16();
        if let Some(action) = selected_action(self.route.action_variants, &record.changes) {
            record.action = action;
        }
        let path_id = self.path_id.as_deref();
        let subject = audit_subject::subject(
            self.route.path,
            path_id,
            self.request_tenant.as_deref(),
            &record.changes,
        );
        record.identifier = AuditSubject {
            id: subject.id.as_deref().map(storable_text),
            tenant_name: subject.tenant_name.as_deref().map(storable_text),
        };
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
    pub(crate) fn add_body(&mut self, body: &[u8]) {
        let audit = self.route.audit;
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

    /// Stores the record unless the request's transaction contains it.
    pub(crate) async fn write(mut self, log: &AuditLog, response: Response) -> Response {
        if response.extensions().get::<Audited>().is_some() {
            return response;
        }
        let mut response = self.complete(response).await;
        let log = log.clone();
        let is_success = response.status().is_success();
        // A console form can still roll back a successful request, which then has changed nothing.
        let insert = move |outcome| async move {
            if !is_success || outcome != Outcome::RolledBack {
                log.write(self.record).await;
            }
        };
        request_transaction::after_end(insert).await;
        response.extensions_mut().insert(Audited);
        response
    }

    /// Completes the record from the response, and returns the response unchanged.
    async fn complete(&mut self, response: Response) -> Response {
        self.describe(response.status());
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
