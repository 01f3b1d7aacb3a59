//! Authenticates the caller, determines the tenant and checks permissions.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use conclave_auth::Principal;
use conclave_executor::Audience;
use conclave_services::Creator;
use conclave_store::{Resource, SecretRow, TenantScope, TenantUser, WritableResource};
use serde_json::{Map, Value, json};

use crate::error::ApiError;
use crate::maintenance;
use crate::route_table::Access;
use crate::state::RestState;

/// Parameters of built-in workflows that become operation inputs, and parameters that select the code of a script
/// workflow.
const OPERATION_INPUTS: [&str; 6] = [
    "operation_kwargs",
    "operation_parms",
    "start_parms",
    "stop_parms",
    "script_path",
    "script_source",
];

/// An authenticated caller whose tenant exists and who has the permission that the route requires.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    tenant: Option<String>,
    all_tenants: bool,
    /// The permission that the route requires.
    permission: Option<&'static str>,
    /// The database revision at the time the request was authenticated.
    revision: i64,
}

impl std::hash::Hash for Caller {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (self.principal.user.id, &self.tenant, self.revision).hash(state);
    }
}

/// On routes whose handler checks the permission, the extractor accepts any authenticated user.
impl FromRequestParts<RestState> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        match parts.extensions.remove::<Self>() {
            Some(caller) => Ok(caller),
            None => Self::authenticate(parts, state, Access::Login).await,
        }
    }
}

/// Returns whether a dry run may send this request. A plugin's workflow code decides for itself what it does in a dry
/// run, so it is limited to reading and reporting progress.
fn is_allowed_in_dry_run(method: &Method, path: &str) -> bool {
    let allowed_suffixes = ["/evaluate/functions", "/events"];
    method.is_safe() || path.contains("/executions/") || allowed_suffixes.iter().any(|suffix| path.ends_with(suffix))
}

impl Caller {
    /// Authenticates a request and checks that the caller may use its route.
    pub(crate) async fn authenticate(parts: &Parts, state: &RestState, access: Access) -> Result<Self, ApiError> {
        let client = parts.extensions.get::<SocketAddr>();
        let client = client.ok_or_else(|| ApiError::internal("the request has no client address"))?;
        let principal = state.authenticator.authenticate(&parts.headers, client.ip()).await?;
        if let Some((execution, _)) = &principal.execution
            && !is_allowed_in_dry_run(&parts.method, parts.uri.path())
            && state
                .executor
                .workflow_recorder(*execution)
                .is_some_and(|record| record.is_dry_run())
        {
            return Err(ApiError::illegal_action(format!(
                "a dry run cannot make changes: {} {} was rejected",
                parts.method,
                parts.uri.path()
            )));
        }
        let tenant_header = parts
            .headers
            .get("tenant")
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        let tenant = tenant_header.or_else(|| principal.execution.as_ref().map(|(_, tenant)| tenant.clone()));
        let preconditions = state.store.request_preconditions(tenant.as_deref()).await?;
        if let Some(tenant) = tenant.as_ref().filter(|_| !preconditions.tenant_exists) {
            return Err(ApiError::new(
                StatusCode::FORBIDDEN,
                "forbidden_error",
                format!("Authorization failed: unknown tenant `{tenant}`"),
            ));
        }
        if preconditions.is_restoring {
            maintenance::check_during_restore(parts)?;
        }
        if let Some(is_active) = preconditions.maintenance {
            maintenance::check(parts, &principal, is_active)?;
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
            revision: preconditions.revision,
        };
        permission.map_or(Ok(()), |permission| caller.authorize(permission))?;
        Ok(caller)
    }

    /// Rejects a caller who lacks the permission, in the request's tenant if there is one.
    pub(crate) fn authorize(&self, permission: &str) -> Result<(), ApiError> {
        Ok(self.principal.authorize(permission, self.tenant.as_deref())?)
    }

    /// Rejects operation inputs, including `script_path`, from callers who may not run their own code.
    pub(crate) fn authorize_operation_inputs(&self, parameters: &Map<String, Value>) -> Result<(), ApiError> {
        let is_set =
            |name: &&str| !matches!(parameters.get(*name), None | Some(Value::Null)) && parameters[*name] != json!({});
        if OPERATION_INPUTS.iter().any(is_set) {
            self.authorize("execution_operation_inputs")?;
        }
        Ok(())
    }

    /// Returns whether the caller may read and change a hidden secret.
    pub(crate) fn can_access_hidden(&self, secret: &SecretRow) -> bool {
        self.principal.user.username == secret.creator
            || self.principal.authorize("administrators", Some(&secret.tenant)).is_ok()
    }

    /// Returns the caller as the recipient of evaluated functions.
    pub(crate) fn audience(&self) -> Audience {
        let caller = self.clone();
        match &self.principal.execution {
            Some((id, _)) => Audience::Execution(*id),
            None => Audience::User(Arc::new(move |secret| caller.can_access_hidden(secret))),
        }
    }

    /// Rejects callers that use an execution token, because what they would create outlives the execution.
    pub(crate) fn reject_execution_token(&self) -> Result<(), ApiError> {
        match &self.principal.execution {
            Some((id, _)) => Err(ApiError::forbidden(format!(
                "execution `{id}` is not permitted to do this: it requires the user's password or API token"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the request's tenant, or a 403 error if there is none.
    pub(crate) fn tenant(&self) -> Result<&str, ApiError> {
        let missing = || ApiError::forbidden("Authorization failed: tenant not provided");
        self.tenant.as_deref().ok_or_else(missing)
    }

    /// Returns the request's tenant, if there is one.
    pub(crate) fn optional_tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Returns the caller's database access context for the request's tenant.
    pub(crate) fn reader(&self) -> Result<TenantUser, ApiError> {
        Ok(self.principal.reader(self.tenant()?))
    }

    /// Returns the caller as the creator of a new resource.
    pub(crate) fn creator(&self) -> Result<Creator, ApiError> {
        Ok(Creator {
            reader: self.reader()?,
            id: self.principal.user.id,
        })
    }

    /// Returns the caller's database access context for the tenant of a visible resource, if the caller has the route's
    /// permission there. Otherwise uses the request's tenant.
    pub(crate) fn reader_for_tenant(&self, tenant: &str) -> Result<TenantUser, ApiError> {
        let is_allowed = |permission| self.principal.authorize(permission, Some(tenant)).is_ok();
        if self.permission.is_some_and(is_allowed) {
            return Ok(self.principal.reader(tenant));
        }
        self.reader()
    }

    /// Returns the scope of a query: the resources visible from the request's tenant or, with `_all_tenants`, from all
    /// tenants in which the caller may use the route.
    pub(crate) fn scope(&self) -> TenantScope {
        match self.permission.filter(|_| self.all_tenants) {
            Some(permission) => self.principal.visible_scope(permission),
            None => TenantScope::VisibleTo {
                tenants: self.tenant.iter().cloned().collect(),
                user: self.principal.user.username.clone(),
            },
        }
    }

    /// Like `scope`, but for a permission other than the route's. Returns `None` if the caller lacks it.
    pub(crate) fn scope_for_permission(&self, permission: &'static str) -> Option<TenantScope> {
        self.authorize(permission).ok()?;
        Some(
            Self {
                permission: Some(permission),
                ..self.clone()
            }
            .scope(),
        )
    }

    /// Looks up a resource in the request's tenant that the caller is about to modify. Every route that modifies an
    /// existing resource starts with this check.
    pub(crate) async fn modifiable(
        &self,
        state: &RestState,
        resource: Resource,
        id: &str,
    ) -> Result<WritableResource, ApiError> {
        Ok(state.store.writable_resource(&self.reader()?, resource, id).await?)
    }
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
