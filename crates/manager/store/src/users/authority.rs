//! Proofs of authorization (docs/security/overview.md#authorization).
//!
//! Only a connection from [`Store::writer`] can write, and that function takes an [`Authority`]. A write for a user
//! takes one of the `Writable` types, which only `conclave_auth::Principal` may create; `clippy.toml` enforces that.

use std::fmt::Display;

use conclave_model::{
    AgentName, BlueprintId, DeploymentGroupId, DeploymentId, ExecutionGroupId, FilterId, NodeInstanceId, PluginId,
    ProviderName, SecretKey, SiteName, SnapshotId, TenantName, Username, WebhookName,
};
use conclave_types::ExecutionId;

use crate::{ClaimedExecution, Resource, SnapshotJob, Store, StoreError, TenantScope, TenantUser, UserRow};

mod sealed {
    pub trait Sealed {}
}

/// A reason why the database may be changed.
pub trait Authority: sealed::Sealed + Sync {
    /// Returns the execution whose token has authenticated the request for a resource.
    fn requesting_execution(&self) -> Option<ExecutionId> {
        None
    }

    /// Returns the row ID of the user who has sent the request for a resource.
    fn requesting_user(&self) -> Option<i32> {
        None
    }
}

macro_rules! authorities {
    ($($name:ty),*) => {
        $(impl sealed::Sealed for $name {}
        impl Authority for $name {})*
    };
}

authorities!(
    Bookkeeping,
    ClaimedExecution,
    SnapshotJob,
    WritableAccount,
    WritableCluster,
    WritableScope,
    WritableTenant,
    crate::ActivePluginsUpdate
);
impl<Id: ObjectId> sealed::Sealed for WritableResource<Id> {}
impl<Id: ObjectId> Authority for WritableResource<Id> {
    fn requesting_execution(&self) -> Option<ExecutionId> {
        self.tenant.requesting_execution
    }

    fn requesting_user(&self) -> Option<i32> {
        Some(self.tenant.user_id)
    }
}

/// The authority for a write that no user requests, such as renewing a lease or expiring old rows. The test
/// `requests_make_no_write_without_a_proof` lists the few that a request may cause.
pub(crate) struct Bookkeeping;

/// The authority to change one object. Either a user has it, or an execution that acts in its own tenant.
pub trait ObjectAuthority<Id>: Authority {
    /// Returns the tenant of the object `id`.
    ///
    /// # Errors
    /// Fails if this authority does not cover that object.
    fn tenant_of(&self, id: &Id) -> Result<&TenantName, StoreError>;
}

impl<Id: ObjectId> ObjectAuthority<Id> for WritableResource<Id> {
    fn tenant_of(&self, id: &Id) -> Result<&TenantName, StoreError> {
        if id.to_string() != self.key {
            return Err(not_covered(id));
        }
        Ok(self.tenant())
    }
}

impl<Id> ObjectAuthority<Id> for ClaimedExecution {
    fn tenant_of(&self, _id: &Id) -> Result<&TenantName, StoreError> {
        Ok(&self.tenant)
    }
}

pub(crate) fn not_covered(id: &impl ObjectId) -> StoreError {
    let kind = id.resource().name();
    StoreError::Internal(format!("the authorization does not cover the {kind} `{id}`"))
}

/// The ID of an object that belongs to a tenant.
pub trait ObjectId: Display + Clone + Send + Sync {
    /// Returns the kind of the object.
    fn resource(&self) -> Resource;
}

macro_rules! object_ids {
    ($($id:ident $resource:ident,)*) => {
        $(impl ObjectId for $id {
            fn resource(&self) -> Resource {
                Resource::$resource
            }
        })*
    };
}

object_ids! {
    AgentName AGENTS,
    BlueprintId BLUEPRINTS,
    DeploymentGroupId DEPLOYMENT_GROUPS,
    DeploymentId DEPLOYMENTS,
    ExecutionGroupId EXECUTION_GROUPS,
    ExecutionId EXECUTIONS,
    NodeInstanceId NODE_INSTANCES,
    PluginId PLUGINS,
    ProviderName SECRETS_PROVIDERS,
    SecretKey SECRETS,
    SiteName SITES,
    SnapshotId SNAPSHOTS,
    WebhookName WEBHOOKS,
}

/// The ID of a filter, which is unique only among the filters for one kind of object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilterKey {
    pub filters: Resource,
    pub id: FilterId,
}

impl Display for FilterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.id.fmt(f)
    }
}

impl ObjectId for FilterKey {
    fn resource(&self) -> Resource {
        self.filters
    }
}

/// A tenant in which a user may create objects or change memberships.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritableTenant {
    reader: TenantUser,
    user_id: i32,
    requesting_execution: Option<ExecutionId>,
}

impl WritableTenant {
    /// Returns the proof without checking anything.
    #[must_use]
    pub fn unchecked(reader: TenantUser, user_id: i32) -> Self {
        Self {
            reader,
            user_id,
            requesting_execution: None,
        }
    }

    /// Names the execution whose token has authenticated the request.
    #[must_use]
    pub fn requested_by(self, requesting_execution: Option<ExecutionId>) -> Self {
        Self {
            requesting_execution,
            ..self
        }
    }

    #[must_use]
    pub fn name(&self) -> &TenantName {
        &self.reader.tenant
    }

    /// Returns the authorized user, with the tenant.
    #[must_use]
    pub fn reader(&self) -> &TenantUser {
        &self.reader
    }

    /// Returns the row ID of the authorized user, who becomes the creator of new objects.
    #[must_use]
    pub fn user_id(&self) -> i32 {
        self.user_id
    }
}

/// An object that a user may change: it belongs to the user's current tenant and is visible to the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritableResource<Id> {
    tenant: WritableTenant,
    id: Id,
    /// The ID as the database compares it.
    key: String,
}

impl<Id: ObjectId> WritableResource<Id> {
    /// Returns the proof without checking that the object exists or is visible.
    #[must_use]
    pub fn unchecked(tenant: WritableTenant, id: Id) -> Self {
        let key = id.to_string();
        Self { tenant, id, key }
    }

    /// Returns the user who may change the object, with the object's tenant.
    #[must_use]
    pub fn reader(&self) -> &TenantUser {
        self.tenant.reader()
    }

    /// Returns the row ID of the user who may change the object.
    #[must_use]
    pub fn user_id(&self) -> i32 {
        self.tenant.user_id()
    }

    #[must_use]
    pub fn tenant(&self) -> &TenantName {
        self.tenant.name()
    }

    #[must_use]
    pub fn id(&self) -> &Id {
        &self.id
    }

    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    pub(crate) fn resource(&self) -> Resource {
        self.id.resource()
    }

    pub(crate) fn not_found(&self) -> StoreError {
        StoreError::not_found(self.resource().name(), &self.id)
    }
}

/// The objects that a user may delete in bulk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritableScope(pub(crate) TenantScope);

impl WritableScope {
    /// Returns the proof without checking anything.
    #[must_use]
    pub fn unchecked(scope: TenantScope) -> Self {
        Self(scope)
    }
}

/// Proof that a user may change what belongs to no tenant, such as users, tenants and settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritableCluster {
    username: Username,
    user_id: i32,
}

impl WritableCluster {
    /// Returns the proof without checking anything.
    #[must_use]
    pub fn unchecked(username: Username, user_id: i32) -> Self {
        Self { username, user_id }
    }

    pub(crate) fn username(&self) -> &Username {
        &self.username
    }

    #[must_use]
    pub fn user_id(&self) -> i32 {
        self.user_id
    }

    /// Returns the proof for the account of any user.
    #[must_use]
    pub fn account(&self, user_id: i32) -> WritableAccount {
        WritableAccount::of_id(user_id)
    }
}

/// A user whose password, preferences and tokens may be changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritableAccount {
    pub(crate) user_id: i32,
    /// The user's count of revocations at the authentication, if the user's own credential is the proof.
    pub(crate) revocations: Option<i32>,
}

impl WritableAccount {
    /// Returns the proof without checking anything.
    #[must_use]
    pub fn unchecked(user: &UserRow) -> Self {
        Self {
            user_id: user.id,
            revocations: Some(user.revocations),
        }
    }

    pub(crate) fn of_id(user_id: i32) -> Self {
        Self {
            user_id,
            revocations: None,
        }
    }
}

impl Store {
    /// Checks that an object belongs to `tenant` and is visible to its user, and returns the proof.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the user cannot see the object, and [`StoreError::Illegal`] if it is a global object
    /// of another tenant.
    pub async fn writable_resource<Id: ObjectId>(
        &self,
        tenant: WritableTenant,
        id: &Id,
    ) -> Result<WritableResource<Id>, StoreError> {
        let resource = id.resource();
        let scope = tenant.reader().into();
        let found = self
            .find_visible_row(resource, &scope, &id.to_string(), "tenant_name")
            .await?;
        Self::writable_if_own(tenant, id, &found.get(0))
    }

    /// Like [`Self::writable_resource`] for a secret, and also returns the secret.
    ///
    /// # Errors
    /// Fails like [`Self::writable_resource`].
    pub async fn writable_secret(
        &self,
        tenant: WritableTenant,
        key: &SecretKey,
    ) -> Result<(WritableResource<SecretKey>, crate::SecretRow), StoreError> {
        let secret = self.secret_get(tenant.reader(), key).await?;
        let secret = secret.ok_or_else(|| StoreError::not_found("Secret", key))?;
        let target = Self::writable_if_own(tenant, key, &secret.tenant)?;
        Ok((target, secret))
    }

    /// Returns the proof for an object of `own_tenant` that the user can see.
    fn writable_if_own<Id: ObjectId>(
        tenant: WritableTenant,
        id: &Id,
        own_tenant: &TenantName,
    ) -> Result<WritableResource<Id>, StoreError> {
        if own_tenant != tenant.name() {
            let name = id.resource().name();
            return Err(StoreError::Illegal(format!(
                "Can't change the global `{name}` with ID `{id}` from another tenant than its own, `{own_tenant}`"
            )));
        }
        #[expect(clippy::disallowed_methods, reason = "the object has just been checked")]
        Ok(WritableResource::unchecked(tenant, id.clone()))
    }
}
