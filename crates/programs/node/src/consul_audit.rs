//! Writes the Consul API's changes of the Raft group to the audit log.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::any_service;
use conclave_consul_api::MemberChange;
use conclave_model::AuditSubject;
use conclave_store::{AuditRecord, Store};

/// The Consul API works without the database, so a response waits only this long for its record.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// The name that the audit log shows for a client of the Consul API.
const CREATOR: &str = "consul-api";

pub(crate) fn instrument(router: Router, store: Store) -> Router {
    let audited = any_service(router.clone()).layer(from_fn_with_state(store, record_member_change));
    router.route("/v1/operator/raft/{operation}", audited)
}

async fn record_member_change(State(store): State<Store>, request: Request, next: Next) -> Response {
    let client = request.extensions().get::<SocketAddr>().copied();
    let response = next.run(request).await;
    let (Some(change), Some(client)) = (response.extensions().get::<MemberChange>(), client) else {
        return response;
    };
    let record = AuditRecord {
        creator: CREATOR.to_owned(),
        execution: None,
        operation: if change.is_removal { "delete" } else { "update" },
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
    match tokio::time::timeout(WRITE_TIMEOUT, store.audit_add(&record)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, ?record, "failed to write an audit record"),
        Err(_) => tracing::warn!(?record, "timed out writing an audit record"),
    }
    response
}
