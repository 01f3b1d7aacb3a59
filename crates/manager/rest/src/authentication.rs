//! Authenticates the caller, determines the tenant and checks the route's permission.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::Method;
use axum::http::request::Parts;
use conclave_model::{List, TenantName};
use conclave_services::{AffectedObjects, Error, Result, Session};
use conclave_store::request_transaction;

use crate::maintenance;
use crate::retry::retry_rolled_back;
use crate::route_table::Access;
use crate::state::RestState;

/// Returns whether a dry run may send this request. A plugin's workflow code decides for itself what it does in a dry
/// run, so it is limited to reading and reporting progress.
fn is_allowed_in_dry_run(method: &Method, path: &str) -> bool {
    let allowed_suffixes = ["/evaluate/functions", "/events"];
    method.is_safe() || path.contains("/executions/") || allowed_suffixes.iter().any(|suffix| path.ends_with(suffix))
}

pub(crate) async fn authenticate(parts: &Parts, state: &RestState, access: Access) -> Result<Session> {
    // Concurrent requests share these queries, which therefore must not see one request's uncommitted rows.
    request_transaction::outside(retry_rolled_back(|| create_session(parts, state, access))).await
}

async fn create_session(parts: &Parts, state: &RestState, access: Access) -> Result<Session> {
    let client = parts.extensions.get::<SocketAddr>();
    let client = client.ok_or_else(|| Error::internal("the request has no client address"))?;
    let tenant = parts.headers.get("tenant").and_then(|value| value.to_str().ok());
    let tenant = tenant.map(TenantName::from);
    let authenticated = state
        .authenticator
        .authenticate_in(tenant.as_ref(), &parts.headers, client.ip());
    let (principal, preconditions) = authenticated.await?;
    let tenant = tenant.or_else(|| principal.only_tenant().cloned());
    let span = tracing::Span::current();
    span.record("user", principal.user.username.as_str())
        .record("tenant", tenant.as_ref().map(TenantName::as_str));
    if let Some((execution, _)) = &principal.execution {
        span.record("execution", tracing::field::display(execution));
        let method = &parts.method;
        let path = parts.uri.path();
        let is_dry_run = || {
            state
                .executor
                .workflow_recorder(*execution)
                .is_some_and(|record| record.is_dry_run())
        };
        if !is_allowed_in_dry_run(method, path) && is_dry_run() {
            return Err(Error::illegal_action(format!(
                "a dry run cannot make changes: {method} {path} was rejected"
            )));
        }
    }
    if let Some(tenant) = tenant.as_ref().filter(|_| !preconditions.tenant_exists) {
        return Err(Error::forbidden(format!(
            "Authorization failed: unknown tenant `{tenant}`"
        )));
    }
    if state.store.is_distrusted() {
        maintenance::check_with_outdated_database(parts)?;
    }
    if preconditions.is_restoring {
        maintenance::check_during_restore(parts)?;
    }
    if let Some(is_active) = preconditions.maintenance {
        maintenance::check(parts, &principal, is_active)?;
    }
    let mut query = parts.uri.query().unwrap_or_default().split('&');
    let session = Session {
        services: Arc::clone(&state.services),
        principal,
        tenant,
        is_password_login: conclave_auth::is_password_login(&parts.headers),
        all_tenants: query.any(|pair| pair.eq_ignore_ascii_case("_all_tenants=true")),
        permission: match access {
            Access::Permission(permission) => Some(permission),
            Access::Open | Access::Login | Access::Handler(..) => None,
        },
        affected: AffectedObjects::default(),
        revealed: Default::default(),
        revision: preconditions.revision,
        page_size: preconditions.page_size.unwrap_or(List::<()>::DEFAULT_SIZE),
    };
    session
        .permission
        .map(|permission| session.authorize(permission))
        .transpose()?;
    Ok(session)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_run_may_only_read_and_report_progress() {
        for (method, path, is_allowed) in [
            (Method::GET, "/api/v3.1/nodes", true),
            (Method::POST, "/api/v3.1/events", true),
            (Method::PATCH, "/api/v3.1/executions/1", true),
            (Method::PATCH, "/api/v3.1/node-instances/a_1", false),
            (Method::POST, "/api/v3.1/executions", false),
        ] {
            assert_eq!(is_allowed_in_dry_run(&method, path), is_allowed, "{method} {path}");
        }
    }
}
