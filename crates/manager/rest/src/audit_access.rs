//! Records denied requests, reads of secrets' values, and writes through the file server.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody as _, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use conclave_audit::ANONYMOUS;
use conclave_auth::{Principal, claimed_username};
use conclave_model::AuditSubject;
use conclave_services::{RevealedKind, Session};
use conclave_store::{AuditRecord, request_transaction};
use futures::StreamExt;

use crate::audit::{Audited, PendingAuditRecord};
use crate::audit_fields::storable_text;
use crate::route_table::Route;
use crate::state::RestState;

/// The body of a denied request is read only if it is this small and arrives this fast, because anybody can send one.
const MAX_DENIED_BODY_BYTES: usize = 4096;
const DENIED_BODY_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_WRITES: usize = 4;

/// The parts of a request that are needed after its handler has consumed it.
pub(crate) struct RequestHead {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    peer: Option<IpAddr>,
}

impl RequestHead {
    pub(crate) fn of(parts: &Parts) -> Self {
        Self {
            method: parts.method.clone(),
            uri: parts.uri.clone(),
            headers: parts.headers.clone(),
            peer: parts.extensions.get::<SocketAddr>().map(SocketAddr::ip),
        }
    }

    /// Returns a record without a creator, or `None` for a request without an address, which cannot authenticate.
    pub(crate) fn record(&self, state: &RestState, action: &str, kind: &str) -> Option<AuditRecord> {
        let source = state.authenticator.client_address(self.peer?, &self.headers);
        Some(AuditRecord {
            request: storable_text(&format!("{} {}", self.method, self.uri.path())),
            ..AuditRecord::new(ANONYMOUS, action, kind, source)
        })
    }

    /// Returns the caller of a request that has ended. Repeating a failed login would count twice towards a lockout.
    async fn caller(&self, state: &RestState, status: StatusCode) -> Option<Principal> {
        let peer = self.peer.filter(|_| status != StatusCode::UNAUTHORIZED)?;
        let authenticate = state.authenticator.authenticate(&self.headers, peer);
        request_transaction::outside(authenticate).await.ok()
    }
}

pub(crate) fn set_creator(record: &mut AuditRecord, principal: &Principal) {
    // The records of a user include what that user's limited tokens have done.
    let user = &principal.user;
    record.creator = user
        .owner
        .as_ref()
        .map_or(&user.username, |owner| &owner.username)
        .to_string();
    record.execution = principal.execution.as_ref().map(|(id, _)| *id);
}

pub(crate) fn is_denial(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// A response extension with the body of a request that was denied before its handler ran.
#[derive(Clone)]
pub(crate) struct DeniedBody(Bytes);

impl DeniedBody {
    pub(crate) async fn read(body: Body) -> Option<Self> {
        body.size_hint()
            .exact()
            .filter(|size| *size <= MAX_DENIED_BODY_BYTES as u64)?;
        let read = tokio::time::timeout(DENIED_BODY_TIMEOUT, to_bytes(body, MAX_DENIED_BODY_BYTES));
        read.await.ok()?.ok().map(Self)
    }
}

/// Records a response with the status 401 or 403, unless the request has its record already.
pub(crate) async fn record_denial(
    state: &RestState,
    route: &'static Route,
    head: &RequestHead,
    path: &[(String, String)],
    response: Response,
) -> Response {
    let status = response.status();
    if !is_denial(status) || response.extensions().get::<Audited>().is_some() {
        return response;
    }
    let Some(mut pending) = PendingAuditRecord::new(state, route, head, path) else {
        return response;
    };
    if let Some(DeniedBody(body)) = response.extensions().get() {
        pending.add_body(body);
    }
    let caller = head.caller(state, status).await;
    write_for_caller(state, head, caller, pending.into_record(status)).await;
    response
}

async fn write_for_caller(state: &RestState, head: &RequestHead, caller: Option<Principal>, mut record: AuditRecord) {
    match (&caller, claimed_username(&head.headers)) {
        (Some(principal), _) => set_creator(&mut record, principal),
        (None, Some(name)) => record.creator = storable_text(&format!("unverified:{name}")),
        (None, None) => {}
    }
    let log = state.audit.clone();
    // The record must outlast the rollback of a console form.
    let write = move |_| async move {
        match caller.is_some() || record.status < 400 {
            true => log.write(record).await,
            false => log.write_unauthenticated(record).await,
        }
    };
    request_transaction::after_end(write).await;
}

/// Writes one record for each secret whose value the request has loaded for its caller, or has withheld.
pub(crate) async fn record_secret_reads(state: &RestState, route: &Route, head: &RequestHead, session: &Session) {
    let mut records = Vec::new();
    for revealed in session.revealed.take() {
        let Some(mut record) = head.record(state, revealed.kind.action(), revealed.kind.resource()) else {
            continue;
        };
        set_creator(&mut record, &session.principal);
        if revealed.kind == RevealedKind::WithheldSecret {
            record.status = StatusCode::FORBIDDEN.as_u16();
        }
        record.identifier = AuditSubject {
            id: Some(revealed.name),
            tenant_name: Some(revealed.tenant.to_string()),
        };
        records.push(record);
    }
    // Operations and live pages evaluate the same functions again and again.
    let is_repetitive = session.principal.execution.is_some() || !route.path.starts_with("/secrets");
    let log = state.audit.clone();
    let write_all = move |_| async move {
        let write = |record| {
            let log = log.clone();
            async move {
                match is_repetitive {
                    true => log.write_unless_recent(record).await,
                    false => log.write(record).await,
                }
            }
        };
        let records = futures::stream::iter(records);
        records.for_each_concurrent(CONCURRENT_WRITES, write).await;
    };
    request_transaction::after_end(write_all).await;
}

/// Records the file server's denials, and the writes of users. Operations write their own files constantly.
pub fn audit_file_server(file_server: Router, state: RestState) -> Router {
    file_server.layer(from_fn_with_state(state, record_file_request))
}

async fn record_file_request(State(state): State<RestState>, request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    let head = RequestHead::of(&parts);
    let response = next.run(Request::from_parts(parts, body)).await;
    let status = response.status();
    let (action, is_write) = match head.method {
        Method::PUT | Method::POST => ("write file", true),
        Method::DELETE => ("delete file", true),
        _ => ("read file", false),
    };
    // The file server rejects some paths before it checks the login.
    let is_change = is_write && status.is_success();
    if !is_change && !is_denial(status) {
        return response;
    }
    let caller = head.caller(&state, status).await;
    let is_execution = caller.as_ref().is_some_and(|caller| caller.execution.is_some());
    if let Some(mut record) = head.record(&state, action, "files")
        && !(is_change && is_execution)
    {
        let path = head.uri.path().strip_prefix("/resources/");
        record.status = status.as_u16();
        record.identifier = AuditSubject {
            id: path.map(storable_text),
            tenant_name: path.and_then(tenant_of_file).map(storable_text),
        };
        write_for_caller(&state, &head, caller, record).await;
    }
    response
}

fn tenant_of_file(path: &str) -> Option<&str> {
    let (area, rest) = path.split_once('/')?;
    let has_tenants = ["blueprints", "deployments", "tenant-resources", "uploaded-blueprints"].contains(&area);
    rest.split('/').next().filter(|_| has_tenants)
}
