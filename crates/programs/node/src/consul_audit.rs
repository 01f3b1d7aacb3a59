//! Writes the Consul API's changes of the Raft group to the audit log.

use std::net::SocketAddr;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::any_service;
use conclave_audit::AuditLog;
use conclave_consul_api::MemberChange;
use conclave_model::AuditSubject;
use conclave_store::AuditRecord;

/// The name that the audit log shows for a client of the Consul API.
const CREATOR: &str = "consul-api";

pub(crate) fn instrument(router: Router, log: AuditLog) -> Router {
    let audited = any_service(router.clone()).layer(from_fn_with_state(log, record_member_change));
    router.route("/v1/operator/raft/{operation}", audited)
}

async fn record_member_change(State(log): State<AuditLog>, request: Request, next: Next) -> Response {
    let client = request.extensions().get::<SocketAddr>().copied();
    let response = next.run(request).await;
    let (Some(change), Some(client)) = (response.extensions().get::<MemberChange>(), client) else {
        return response;
    };
    let action = if change.is_removal {
        "remove node"
    } else {
        "transfer leadership"
    };
    let record = AuditRecord {
        creator: CREATOR.to_owned(),
        execution: None,
        action: action.to_owned(),
        kind: "managers".to_owned(),
        identifier: AuditSubject {
            id: Some(change.node.clone()),
            tenant_name: None,
        },
        changes: Default::default(),
        request: change.request.clone(),
        status: response.status().as_u16(),
        source: client.ip(),
    };
    log.write(record).await;
    response
}
