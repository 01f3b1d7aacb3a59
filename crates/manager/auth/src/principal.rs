//! Authorization checks for an authenticated caller.

use conclave_model::{TenantName, Username};
use conclave_store::{
    ObjectId, SecretRow, Store, StoreError, TenantScope, TenantUser, UserRow, Visibility, WritableAccount,
    WritableCluster, WritableResource, WritableScope, WritableTenant,
};
use conclave_types::ExecutionId;

use crate::{AuthError, Permission};

/// The permissions of the routes that start executions.
const STARTS_EXECUTIONS: [Permission; 6] = [
    Permission::ExecutionStart,
    Permission::ExecutionGroupCreate,
    Permission::ExecutionScheduleCreate,
    Permission::DeploymentCreate,
    Permission::DeploymentUpdateCreate,
    Permission::PluginsUpdateCreate,
];

/// The authenticated caller of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    pub user: UserRow,
    /// The execution and its tenant, if the request is made on behalf of an execution.
    pub execution: Option<(ExecutionId, TenantName)>,
}

/// Returns the authority of an operator who runs a command as root on a node. It acts as the first administrator.
#[must_use]
pub fn operator_authority() -> WritableCluster {
    #[expect(
        clippy::disallowed_methods,
        reason = "clippy.toml restricts the callers of this function instead"
    )]
    WritableCluster::unchecked("admin".into(), 0)
}

impl Principal {
    /// Returns whether the caller is the bootstrap administrator, who has all permissions.
    #[must_use]
    pub fn is_bootstrap_admin(&self) -> bool {
        self.user.id == 0 && self.execution.is_none()
    }

    /// Returns whether the caller is a system administrator.
    #[must_use]
    pub fn is_sys_admin(&self) -> bool {
        self.execution.is_none() && self.user_is_sys_admin()
    }

    fn user_is_sys_admin(&self) -> bool {
        self.user.id == 0 || self.user.roles.iter().any(|role| role == "sys_admin")
    }

    /// Returns the tenants in which the caller has a role. A system administrator can also access other tenants.
    #[must_use]
    pub fn tenants(&self) -> Vec<TenantName> {
        match &self.execution {
            Some((_, execution_tenant)) => vec![execution_tenant.clone()],
            None => self.user.tenants.keys().cloned().collect(),
        }
    }

    /// Returns the tenant that an execution or a limited token is confined to.
    #[must_use]
    pub fn only_tenant(&self) -> Option<&TenantName> {
        match &self.execution {
            Some((_, tenant)) => Some(tenant),
            None => self.user.owner.as_ref().map(|owner| &owner.tenant),
        }
    }

    /// Returns the scope that is visible from the tenants in which the caller has `permission`. A system administrator
    /// sees everything.
    #[must_use]
    pub fn visible_scope(&self, permission: Permission) -> TenantScope {
        if self.is_sys_admin() {
            return TenantScope::All;
        }
        let mut tenants = self.tenants();
        tenants.retain(|tenant| self.authorize(permission, Some(tenant)).is_ok());
        TenantScope::VisibleTo {
            tenants,
            user: self.user.username.clone(),
        }
    }

    /// Returns the caller's identity for reading resources in `tenant`.
    #[must_use]
    pub fn reader(&self, tenant: &TenantName) -> TenantUser {
        TenantUser {
            tenant: tenant.to_owned(),
            user: self.user.username.clone(),
        }
    }

    /// Returns global visibility, if the caller may create resources that all tenants can see.
    ///
    /// # Errors
    /// [`AuthError::Forbidden`].
    pub fn global_visibility(&self, tenant: Option<&TenantName>) -> Result<Visibility, AuthError> {
        self.authorize(Permission::CreateGlobalResource, tenant)?;
        #[expect(clippy::disallowed_methods, reason = "this is the only permitted call")]
        Ok(Visibility::global())
    }

    /// Checks that the caller has `permission`, in `tenant` if the request specifies one.
    ///
    /// # Errors
    /// [`AuthError::Forbidden`].
    pub fn authorize(&self, permission: Permission, tenant: Option<&TenantName>) -> Result<(), AuthError> {
        if let Some((id, _)) = self.execution.as_ref().filter(|_| !permission.is_for_executions()) {
            return Err(AuthError::Forbidden(format!(
                "Execution `{id}` of user `{}` is not permitted to perform the action {permission}: it requires the \
                 user's password or API token",
                self.user.username
            )));
        }
        if self.is_bootstrap_admin()
            || self
                .roles(tenant)
                .iter()
                .any(|role| self.has_permission_as(role, permission))
        {
            return Ok(());
        }
        let tenant_suffix = tenant.map_or_else(String::new, |tenant| format!(" in the tenant {tenant}"));
        let subject = match &self.execution {
            Some((id, _)) => format!("Execution `{id}` of user"),
            None => "User".to_owned(),
        };
        Err(AuthError::Forbidden(format!(
            "{subject} `{}` is not permitted to perform the action {permission}{tenant_suffix}",
            self.user.username
        )))
    }

    /// Returns the proof that the caller may change an object, or start an execution on it. The caller needs
    /// `permission` in the object's own tenant, and must be able to see the object.
    ///
    /// # Errors
    /// [`StoreError::Forbidden`], or [`StoreError::NotFound`] if the object is not visible.
    pub async fn authorize_change<Id: ObjectId>(
        &self,
        store: &Store,
        permission: Permission,
        tenant: &TenantName,
        id: &Id,
    ) -> Result<WritableResource<Id>, StoreError> {
        store
            .writable_resource(self.authorize_in(permission, tenant)?, id)
            .await
    }

    /// Returns the proof that the caller may use `permission` to create objects in a tenant, or to change its members.
    ///
    /// # Errors
    /// [`StoreError::Forbidden`] if the caller lacks the permission there.
    pub fn authorize_in(&self, permission: Permission, tenant: &TenantName) -> Result<WritableTenant, StoreError> {
        let permitted = self.authorize(permission, Some(tenant));
        permitted.map_err(|error| StoreError::Forbidden(error.to_string()))?;
        #[expect(clippy::disallowed_methods, reason = "the permission has just been checked")]
        let proof = WritableTenant::unchecked(self.reader(tenant), self.user.id);
        Ok(proof.requested_by(self.execution.as_ref().map(|(id, _)| *id)))
    }

    /// Returns the proof that the caller may delete the objects that it can see. Without a tenant, the proof covers all
    /// tenants in which the caller has `permission`.
    ///
    /// # Errors
    /// Fails if the caller lacks the permission in `tenant`.
    pub fn authorize_scope(
        &self,
        permission: Permission,
        tenant: Option<&TenantName>,
    ) -> Result<WritableScope, StoreError> {
        let scope = match tenant {
            Some(tenant) => self.authorize_in(permission, tenant)?.reader().into(),
            None => self.visible_scope(permission),
        };
        #[expect(clippy::disallowed_methods, reason = "the permission has just been checked")]
        Ok(WritableScope::unchecked(scope))
    }

    /// Returns the proof that the caller may use `permission` on what belongs to no tenant. A role in the request's
    /// `tenant` counts, because some of these permissions belong to tenants' managers.
    ///
    /// # Errors
    /// Fails if the caller lacks the permission, or is limited to one tenant.
    pub fn authorize_cluster(
        &self,
        permission: Permission,
        tenant: Option<&TenantName>,
    ) -> Result<WritableCluster, AuthError> {
        self.authorize(permission, tenant)?;
        self.reject_limited_account()?;
        #[expect(clippy::disallowed_methods, reason = "the permission has just been checked")]
        Ok(WritableCluster::unchecked(self.user.username.clone(), self.user.id))
    }

    /// Returns the proof for the caller's own password and tokens.
    ///
    /// # Errors
    /// Fails for an execution and a limited token, because they could create a credential with more rights.
    pub fn own_account(&self) -> Result<WritableAccount, AuthError> {
        if let Some((id, _)) = &self.execution {
            return Err(AuthError::Forbidden(format!(
                "execution `{id}` is not permitted to do this: it requires the user's password or API token"
            )));
        }
        self.reject_limited_account()?;
        #[expect(clippy::disallowed_methods, reason = "the caller has authenticated as this user")]
        Ok(WritableAccount::unchecked(&self.user))
    }

    fn reject_limited_account(&self) -> Result<(), AuthError> {
        match &self.user.owner {
            Some(owner) => Err(AuthError::Forbidden(format!(
                "a token that is limited to the tenant {} is not permitted to change anything outside it",
                owner.tenant
            ))),
            None => Ok(()),
        }
    }

    /// Returns a user on whose behalf a manager starts work.
    ///
    /// # Errors
    /// [`StoreError::Forbidden`] if the user is deleted or not active.
    pub async fn of_user(store: &Store, username: &Username) -> Result<Self, StoreError> {
        let user = store.user_find(username).await?.filter(|user| user.active);
        let user = user.ok_or_else(|| StoreError::Forbidden(format!("user `{username}` is not active")))?;
        Ok(Self { user, execution: None })
    }

    /// Returns whether the caller can bring code into a tenant. An execution is such code, for as long as its user may
    /// start executions.
    #[must_use]
    pub fn can_upload_code(&self, tenant: &TenantName) -> bool {
        if self.execution.is_some() {
            return self.sees_all_secrets(tenant);
        }
        let is_granted = |permission: &Permission| self.authorize(*permission, Some(tenant)).is_ok();
        Permission::UPLOADS_CODE.iter().any(is_granted)
    }

    /// Returns whether the caller can bring code to a secret. No other caller sees its value, not even its owner.
    #[must_use]
    pub fn can_reach_with_code(&self, secret: &SecretRow) -> bool {
        let is_uploader = || self.tenants().iter().any(|tenant| self.can_upload_code(tenant));
        self.can_upload_code(&secret.tenant) || secret.visibility.is_global() && is_uploader()
    }

    /// Returns whether the caller is exempt from the restrictions of a secret that is hidden or private.
    #[must_use]
    pub fn can_access_protected(&self, secret: &SecretRow) -> bool {
        let is_confined_elsewhere = self.execution.is_some() && !self.is_execution_in(&secret.tenant);
        let is_in_reach = secret.visibility.is_global() || !is_confined_elsewhere;
        let is_creator = self.user.username == secret.creator && is_in_reach;
        is_creator || self.authorize(Permission::Administrators, Some(&secret.tenant)).is_ok()
    }

    /// Returns whether the caller sees the properties of a tenant's deployments without a mask.
    #[must_use]
    pub fn sees_all_secrets(&self, tenant: &TenantName) -> bool {
        self.is_sys_admin() || self.is_execution_in(tenant) && self.can_start_executions(tenant)
    }

    /// Returns whether the caller's user may start executions in a tenant, and so could let a script read its secrets.
    #[must_use]
    pub fn can_start_executions(&self, tenant: &TenantName) -> bool {
        let in_tenant = self.user.tenants.get(tenant).into_iter().flatten();
        let can_start = |role: &String| STARTS_EXECUTIONS.iter().any(|to| self.has_permission_as(role, *to));
        self.user_is_sys_admin() || in_tenant.chain(&self.user.roles).any(can_start)
    }

    /// Returns whether the caller is an execution that gets the real values of the outputs and capabilities it can see.
    #[must_use]
    pub fn is_entitled_execution(&self) -> bool {
        self.execution
            .as_ref()
            .is_some_and(|(_, tenant)| self.can_start_executions(tenant))
    }

    /// Returns whether the caller is the code of an execution in this tenant.
    #[must_use]
    pub fn is_execution_in(&self, tenant: &TenantName) -> bool {
        self.execution.as_ref().is_some_and(|(_, own)| own == tenant)
    }

    /// Returns whether `role` has `permission`, according to the cluster's permissions when the request arrived.
    #[must_use]
    pub fn role_has_permission(&self, role: &str, permission: Permission) -> bool {
        let overridden = self.user.permission_changes[permission.name()][role].as_bool();
        overridden.unwrap_or_else(|| permission.default_roles().contains(&role))
    }

    /// Returns whether `role` gives the caller `permission`. Administrators can give a lower role a permission that a
    /// higher one lacks, so a limited account also needs its owner to have it.
    fn has_permission_as(&self, role: &str, permission: Permission) -> bool {
        let is_granted = |role: &str| self.role_has_permission(role, permission);
        let owner = self.user.owner.as_ref();
        is_granted(role) && owner.is_none_or(|owner| owner.roles.iter().any(|role| is_granted(role)))
    }

    /// Returns the caller's effective roles in a tenant, or system-wide if there is no tenant.
    fn roles(&self, tenant: Option<&TenantName>) -> Vec<&str> {
        let in_tenant = tenant.and_then(|tenant| self.user.tenants.get(tenant));
        let in_tenant = in_tenant.into_iter().flatten().map(String::as_str);
        match &self.execution {
            None => self.user.roles.iter().map(String::as_str).chain(in_tenant).collect(),
            // An execution can only act in its own tenant. There it has the roles that its user has now, and the role
            // `operations` for as long as that user could start an execution.
            Some((_, execution_tenant)) if tenant == Some(execution_tenant) => {
                let admin_role = self.user_is_sys_admin().then_some("manager");
                let mut roles = Vec::from_iter(in_tenant.chain(admin_role));
                if self.can_start_executions(execution_tenant) {
                    roles.push("operations");
                }
                roles
            }
            Some(_) => vec!["default"],
        }
    }
}

#[cfg(test)]
mod tests {

    use uuid::Uuid;

    use super::*;

    fn principal(id: i32, role: &str, tenants: &[(&str, &[&str])]) -> Principal {
        let roles = |roles: &[&str]| roles.iter().map(|role| (*role).to_owned()).collect();
        let tenants = tenants
            .iter()
            .map(|(tenant, role_names)| ((*tenant).into(), roles(role_names)));
        let user = UserRow {
            id,
            username: "u".into(),
            password_hash: String::new(),
            roles: vec![role.into()],
            active: true,
            failed_login_addresses: Vec::new(),
            permission_changes: Default::default(),
            revocations: 0,
            owner: None,
            tenants: tenants.collect(),
        };
        Principal { user, execution: None }
    }

    #[test]
    fn an_execution_loses_the_rights_that_its_user_has_lost() {
        let tenant = TenantName::from("a");
        for (roles, may_read, may_write) in [
            (&["user"][..], true, true),
            (&["viewer"], true, false),
            (&[], false, false),
        ] {
            let mut execution = principal(5, "default", &[("a", roles)]);
            execution.execution = Some((ExecutionId(Uuid::nil()), tenant.clone()));
            let may = |permission| execution.authorize(permission, Some(&tenant)).is_ok();
            assert_eq!(may(Permission::SecretGet), may_read, "{roles:?}");
            assert_eq!(may(Permission::DeploymentDelete), may_write, "{roles:?}");
        }
    }

    #[test]
    fn each_permission_that_uploads_code_counts_for_any_role_in_its_tenant_only() {
        let (own, other) = (TenantName::from("a"), TenantName::from("b"));
        for permission in Permission::UPLOADS_CODE {
            let mut viewer = principal(5, "default", &[("a", &["viewer"])]);
            assert!(!viewer.can_upload_code(&own));
            viewer.user.permission_changes = serde_json::json!({permission.name(): {"viewer": true}});
            assert!(viewer.can_upload_code(&own), "{permission}");
            assert!(!viewer.can_upload_code(&other), "{permission}");
        }
    }

    #[test]
    fn tenant_role_applies_only_in_that_tenant() {
        let user = principal(5, "default", &[("a", &["viewer", "user"])]);
        assert!(user.authorize(Permission::BlueprintUpload, Some(&"a".into())).is_ok());
        assert!(user.authorize(Permission::BlueprintUpload, Some(&"b".into())).is_err());
        assert!(user.authorize(Permission::BlueprintUpload, None).is_err());
        assert!(
            principal(0, "default", &[])
                .authorize(Permission::SnapshotRestore, None)
                .is_ok()
        );
        assert!(
            principal(6, "sys_admin", &[])
                .authorize(Permission::UserCreate, None)
                .is_ok()
        );
        assert!(
            user.global_visibility(Some(&"a".into())).is_err()
                && principal(6, "sys_admin", &[])
                    .global_visibility(Some(&"a".into()))
                    .is_ok()
        );
    }

    #[test]
    fn all_tenants_scope_omits_tenants_without_permission() {
        let user = principal(5, "default", &[("a", &["viewer"]), ("b", &["user"])]);
        let tenants = |permission| match user.visible_scope(permission) {
            TenantScope::VisibleTo { tenants, .. } => tenants.join(" "),
            TenantScope::All => "all".to_owned(),
        };
        assert_eq!(
            (
                tenants(Permission::SecretList).as_str(),
                tenants(Permission::SecretExport).as_str()
            ),
            ("a b", "b")
        );
        assert_eq!(
            principal(0, "default", &[]).visible_scope(Permission::SecretExport),
            TenantScope::All
        );
    }

    #[test]
    fn execution_is_limited_to_its_tenant_regardless_of_creator() {
        let as_execution = |mut principal: Principal| {
            principal.execution = Some((ExecutionId(Uuid::nil()), "a".into()));
            principal
        };
        let admin_execution = as_execution(principal(0, "sys_admin", &[("b", &["manager"])]));
        assert!(
            admin_execution
                .authorize(Permission::SecretCreate, Some(&"a".into()))
                .is_ok()
        );
        assert!(
            admin_execution
                .authorize(Permission::SecretGet, Some(&"b".into()))
                .is_err()
        );
        assert!(
            admin_execution
                .authorize(Permission::UserCreate, Some(&"a".into()))
                .is_err()
        );
        assert!(admin_execution.authorize(Permission::SnapshotDownload, None).is_err());
        assert!(admin_execution.authorize(Permission::VersionGet, None).is_ok());
        assert_eq!(
            (admin_execution.is_sys_admin(), admin_execution.tenants()),
            (false, vec!["a".into()])
        );
        let operator_execution = as_execution(principal(5, "default", &[("a", &["operations"])]));
        assert!(
            operator_execution
                .authorize(Permission::NodeInstanceUpdate, Some(&"a".into()))
                .is_ok()
        );
        assert!(
            operator_execution
                .authorize(Permission::SecretCreate, Some(&"a".into()))
                .is_err()
        );
    }
}
