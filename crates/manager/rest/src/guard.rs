//! Who calls, for which tenant, and whether they may.

use std::net::SocketAddr;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use conclave_auth::Principal;
use conclave_intake::Creator;
use conclave_store::{Own, Reader, Resource, TenantScope};
use serde_json::{Map, Value, json};

use crate::error::ApiError;
use crate::maintenance;
use crate::state::RestState;
use crate::table::Access;

/// The parameters of built-in workflows that become inputs of operations.
const OPERATION_INPUTS: [&str; 4] = ["operation_kwargs", "operation_parms", "start_parms", "stop_parms"];

/// A caller with proven credentials and an existing tenant, who holds what the route asks for.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    tenant: Option<String>,
    all_tenants: bool,
    /// The route's.
    permission: Option<&'static str>,
    /// The record's, when he was let in.
    revision: i64,
}

/// Where the handler is the one that asks, it gets whoever has logged in.
impl FromRequestParts<RestState> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        match parts.extensions.remove::<Self>() {
            Some(caller) => Ok(caller),
            None => Self::admit(parts, state, Access::Login).await,
        }
    }
}

/// The code of a plugin's workflow decides itself what it does in a dry run. It may read, and say how it gets on.
fn is_allowed_in_dry_run(method: &Method, path: &str) -> bool {
    let reads = ["/evaluate/functions", "/events"];
    method.is_safe() || path.contains("/executions/") || reads.iter().any(|end| path.ends_with(end))
}

impl Caller {
    /// Who sends a request, if he may use its route.
    pub(crate) async fn admit(parts: &Parts, state: &RestState, access: Access) -> Result<Self, ApiError> {
        let from = parts.extensions.get::<SocketAddr>();
        let from = from.ok_or_else(|| ApiError::internal("the request has no client address"))?;
        let principal = state.authenticator.authenticate(&parts.headers, from.ip()).await?;
        if let Some((execution, _)) = &principal.execution
            && !is_allowed_in_dry_run(&parts.method, parts.uri.path())
            && state
                .executor
                .workflow_record(*execution)
                .is_some_and(|record| record.is_dry_run())
        {
            return Err(ApiError::illegal(format!(
                "a dry run cannot make changes: {} {} was rejected",
                parts.method,
                parts.uri.path()
            )));
        }
        let named = parts
            .headers
            .get("tenant")
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        let tenant = named.or_else(|| principal.execution.as_ref().map(|(_, tenant)| tenant.clone()));
        let door = state.store.door(tenant.as_deref()).await?;
        if let Some(tenant) = tenant.as_ref().filter(|_| !door.knows_tenant) {
            return Err(ApiError::new(
                StatusCode::FORBIDDEN,
                "forbidden_error",
                format!("Authorization failed: unknown tenant `{tenant}`"),
            ));
        }
        if door.is_restoring {
            maintenance::admit_while_restoring(parts)?;
        }
        if let Some(has_begun) = door.maintenance {
            maintenance::admit(parts, &principal, has_begun)?;
        }
        let query = parts.uri.query().unwrap_or_default();
        let all_tenants = query
            .split('&')
            .any(|pair| pair.eq_ignore_ascii_case("_all_tenants=true"));
        let permission = match access {
            Access::Permission(permission) => Some(permission),
            Access::Open | Access::Login | Access::Handler(..) => None,
        };
        let caller = Self {
            principal,
            tenant,
            all_tenants,
            permission,
            revision: door.revision,
        };
        permission.map_or(Ok(()), |permission| caller.may(permission))?;
        Ok(caller)
    }

    /// Refuses a caller without the permission, in the tenant of the request if it has one.
    pub(crate) fn may(&self, permission: &str) -> Result<(), ApiError> {
        Ok(self.principal.authorize(permission, self.tenant.as_deref())?)
    }

    /// Refuses inputs for operations, `script_path` among them, to who may not bring code of his own.
    pub(crate) fn may_give(&self, parameters: &Map<String, Value>) -> Result<(), ApiError> {
        let is_given =
            |name: &&str| !matches!(parameters.get(*name), None | Some(Value::Null)) && parameters[*name] != json!({});
        if OPERATION_INPUTS.iter().any(is_given) {
            self.may("execution_operation_inputs")?;
        }
        Ok(())
    }

    /// Refuses executions: what they would make outlives them.
    pub(crate) fn in_person(&self) -> Result<(), ApiError> {
        match &self.principal.execution {
            Some((id, _)) => Err(ApiError::forbidden(format!(
                "execution `{id}` is not permitted to do this: it requires the user's password or API token"
            ))),
            None => Ok(()),
        }
    }

    /// The tenant to work in.
    pub(crate) fn tenant(&self) -> Result<&str, ApiError> {
        let missing = || ApiError::forbidden("Authorization failed: tenant not provided");
        self.tenant.as_deref().ok_or_else(missing)
    }

    /// The tenant of the request, if it has one.
    pub(crate) fn tenant_named(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// The caller at work in the request's tenant.
    pub(crate) fn reader(&self) -> Result<Reader, ApiError> {
        Ok(self.principal.reader(self.tenant()?))
    }

    /// The caller as who hands something in.
    pub(crate) fn creator(&self) -> Result<Creator, ApiError> {
        Ok(Creator {
            reader: self.reader()?,
            id: self.principal.user.id,
        })
    }

    /// The caller at work in the tenant of something that it sees, if it may do the same there; else in the request's.
    pub(crate) fn reader_at(&self, tenant: &str) -> Result<Reader, ApiError> {
        let is_allowed = |permission| self.principal.authorize(permission, Some(tenant)).is_ok();
        if self.permission.is_some_and(is_allowed) {
            return Ok(self.principal.reader(tenant));
        }
        self.reader()
    }

    /// What is looked at: what the caller sees from the request's tenant, or from all in which it may use the route.
    pub(crate) fn scope(&self) -> TenantScope {
        match self.permission.filter(|_| self.all_tenants) {
            Some(permission) => self.principal.sight(permission),
            None => TenantScope::Seen {
                tenants: self.tenant.iter().cloned().collect(),
                user: self.principal.user.username.clone(),
            },
        }
    }

    /// The same by another permission than the route's, if the caller holds it.
    pub(crate) fn scope_by(&self, permission: &'static str) -> Option<TenantScope> {
        self.may(permission).ok()?;
        Some(
            Self {
                permission: Some(permission),
                ..self.clone()
            }
            .scope(),
        )
    }

    /// Something of the request's tenant that the caller is about to change. Every route that changes what is there begins with this.
    pub(crate) async fn own(&self, state: &RestState, resource: Resource, id: &str) -> Result<Own, ApiError> {
        Ok(state.store.own(&self.reader()?, resource, id).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_reads_and_reports() {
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
