//! The authenticated caller of one request, with the checks and lookups that all services share.

use std::sync::Arc;

use conclave_auth::Permission;
use conclave_auth::Principal;
use conclave_executor::Audience;
use conclave_model::{DeploymentId, ErrorCode, TenantName};
use conclave_model::{JsonObject, SetVisibility, Username, VisibilityLevel};
use conclave_store::{
    ObjectId, SecretRow, TenantScope, TenantUser, View, Visibility, WritableCluster, WritableResource, WritableScope,
    WritableTenant,
};
use serde_json::json;

use crate::{AffectedObjects, Error, Result, Services};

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

/// An authenticated caller whose tenant exists, together with the services.
#[derive(Clone)]
pub struct Session {
    pub services: Arc<Services>,
    pub principal: Principal,
    /// The request's tenant.
    pub tenant: Option<TenantName>,
    /// Whether the caller has sent the password with this request.
    pub is_password_login: bool,
    /// Whether lists span all tenants in which the caller has `permission`.
    pub all_tenants: bool,
    /// The permission that the route requires.
    pub permission: Option<Permission>,
    pub affected: AffectedObjects,
    pub revealed: crate::RevealedSecrets,
    /// The database revision at the time the request was authenticated.
    pub revision: i64,
    /// The size of a page if the request specifies none.
    pub page_size: i64,
}

impl std::ops::Deref for Session {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

impl Session {
    pub fn username(&self) -> &Username {
        &self.principal.user.username
    }

    pub(crate) fn user_id(&self) -> i32 {
        self.principal.user.id
    }

    /// Rejects a caller who lacks the permission, in the request's tenant if there is one.
    pub fn authorize(&self, permission: Permission) -> Result<()> {
        Ok(self.principal.authorize(permission, self.tenant.as_ref())?)
    }

    /// Rejects operation inputs, including `script_path`, from callers who may not run their own code.
    pub(crate) fn authorize_operation_inputs(&self, parameters: &JsonObject) -> Result<()> {
        let mut values = OPERATION_INPUTS.iter().filter_map(|name| parameters.get(*name));
        if values.any(|value| !value.is_null() && *value != json!({})) {
            self.authorize(Permission::ExecutionOperationInputs)?;
        }
        self.authorize_string_functions("parameters", parameters)
    }

    /// Returns whether the caller may read and change a hidden secret.
    pub(crate) fn can_access_hidden(&self, secret: &SecretRow) -> bool {
        self.principal.can_access_protected(secret)
    }

    /// Returns the caller as the recipient of evaluated functions.
    pub(crate) fn audience(&self) -> Audience {
        Audience::Caller(Arc::new(self.clone()))
    }

    /// Returns the request's tenant, or a 403 error if there is none.
    pub fn tenant(&self) -> Result<&TenantName> {
        let missing = || Error::forbidden("Authorization failed: tenant not provided");
        self.tenant.as_ref().ok_or_else(missing)
    }

    /// Returns the caller's database access context for the request's tenant.
    pub(crate) fn reader(&self) -> Result<TenantUser> {
        Ok(self.principal.reader(self.tenant()?))
    }

    /// Returns the caller's database access context for the tenant of a visible resource, if the caller has the route's
    /// permission there. Otherwise uses the request's tenant.
    pub(crate) fn reader_for_tenant(&self, tenant: &TenantName) -> Result<TenantUser> {
        let is_allowed = |permission| self.principal.authorize(permission, Some(tenant)).is_ok();
        if self.permission.is_some_and(is_allowed) {
            return Ok(self.principal.reader(tenant));
        }
        self.reader()
    }

    /// Returns the scope of a query: the resources visible from the request's tenant or, with `_all_tenants`, from all
    /// tenants in which the caller may use the route.
    pub fn scope(&self) -> TenantScope {
        match self.permission.filter(|_| self.all_tenants) {
            Some(permission) => self.principal.visible_scope(permission),
            None => TenantScope::VisibleTo {
                tenants: self.tenant.iter().cloned().collect(),
                user: self.principal.user.username.clone(),
            },
        }
    }

    /// Like `scope`, but for a permission other than the route's. Returns `None` if the caller lacks it.
    pub fn scope_for_permission(&self, permission: Permission) -> Option<TenantScope> {
        self.authorize(permission).ok()?;
        Some(
            Self {
                permission: Some(permission),
                ..self.clone()
            }
            .scope(),
        )
    }

    /// Looks up a resource in the request's tenant that the caller is about to modify. Every service that modifies an
    /// existing resource starts with this check.
    pub(crate) async fn modifiable<Id: ObjectId>(&self, id: &Id) -> Result<WritableResource<Id>> {
        let permission = self.route_permission()?;
        let tenant = self.tenant()?;
        let proof = self
            .principal
            .authorize_change(&self.store, permission, tenant, id)
            .await?;
        self.affected.add(id);
        Ok(proof)
    }

    /// Returns the proof that the caller may create the route's kind of object in the request's tenant.
    pub(crate) fn writable_tenant(&self) -> Result<WritableTenant> {
        Ok(self.principal.authorize_in(self.route_permission()?, self.tenant()?)?)
    }

    /// Returns the proof that the caller may delete the objects in the request's scope.
    pub(crate) fn writable_scope(&self) -> Result<WritableScope> {
        let tenant = if self.all_tenants { None } else { Some(self.tenant()?) };
        Ok(self.principal.authorize_scope(self.route_permission()?, tenant)?)
    }

    /// Returns the proof that the caller may make the route's change to what belongs to no tenant.
    pub fn writable_cluster(&self) -> Result<WritableCluster> {
        self.authorize_cluster(self.route_permission()?)
    }

    /// Like `writable_cluster`, for a permission other than the route's.
    pub(crate) fn authorize_cluster(&self, permission: Permission) -> Result<WritableCluster> {
        Ok(self.principal.authorize_cluster(permission, self.tenant.as_ref())?)
    }

    fn route_permission(&self) -> Result<Permission> {
        let missing = || Error::internal("a route that changes a resource declares no permission");
        self.permission.ok_or_else(missing)
    }

    /// Like `modifiable`, for a deployment that a request changes as a side effect. The error does not name it, because
    /// the caller may not know it.
    pub(crate) async fn affected_deployment(&self, id: &DeploymentId) -> Result<WritableResource<DeploymentId>> {
        let checked = self.modifiable(id).await;
        checked.map_err(|error| match error.code {
            ErrorCode::NotFound => Error::forbidden(conclave_executor::AFFECTS_PRIVATE_DEPLOYMENT),
            _ => error,
        })
    }

    /// Returns a resource that the caller can see.
    pub async fn get<T: View>(&self, id: T::Id) -> Result<T> {
        self.read(&id.to_string()).await
    }

    pub(crate) async fn read<T: View>(&self, id: &str) -> Result<T> {
        Ok(self.store.get(&self.scope(), id).await?)
    }

    /// Returns the requested visibility, if the caller may set it.
    pub(crate) fn visibility(&self, request: &SetVisibility) -> Result<Option<Visibility>> {
        Ok(Some(match (request.visibility, request.private_resource) {
            (Some(_), Some(true)) => {
                return Err(Error::bad_request(
                    "visibility and private_resource are mutually exclusive",
                ));
            }
            (Some(VisibilityLevel::Private), _) | (None, Some(true)) => Visibility::PRIVATE,
            (Some(VisibilityLevel::Tenant), _) | (None, Some(false)) => Visibility::TENANT,
            (Some(VisibilityLevel::Global), _) => self.principal.global_visibility(self.tenant.as_ref())?,
            (None, None) => return Ok(None),
        }))
    }

    /// Widens the visibility of a resource (docs/security/permissions.md#visibility).
    pub async fn visibility_set<T: View>(&self, id: T::Id, request: SetVisibility) -> Result<T>
    where
        T::Id: ObjectId,
    {
        let target = self.modifiable(&id).await?;
        let requested = self
            .visibility(&request)?
            .ok_or_else(|| Error::bad_request("visibility is missing"))?;
        self.store.visibility_set(&target, requested).await?;
        self.get(id).await
    }

    /// Returns the ID of the user who becomes the owner of a resource, if the request names one.
    pub(crate) async fn new_owner(&self, name: Option<&Username>) -> Result<Option<i32>> {
        let Some(name) = name else { return Ok(None) };
        self.authorize(Permission::SetOwner)?;
        let user = self.store.user_find(name).await?;
        let user = user.ok_or_else(|| Error::bad_request(format!("creator: there is no user `{name}`")))?;
        Ok(Some(user.id))
    }
}
