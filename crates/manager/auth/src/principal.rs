//! Authorization checks for an authenticated caller.

use conclave_store::{TenantScope, TenantUser, UserRow, Visibility};
use conclave_types::ExecutionId;

use crate::AuthError;
use crate::permissions::is_granted_by_default;

/// The authenticated caller of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    pub user: UserRow,
    /// The execution and its tenant, if the request is made on behalf of an execution.
    pub execution: Option<(ExecutionId, String)>,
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
    pub fn tenants(&self) -> Vec<String> {
        match &self.execution {
            Some((_, execution_tenant)) => vec![execution_tenant.clone()],
            None => self.user.tenants.keys().cloned().collect(),
        }
    }

    /// Returns the scope that is visible from the tenants in which the caller has `permission`. A system administrator
    /// sees everything.
    #[must_use]
    pub fn visible_scope(&self, permission: &str) -> TenantScope {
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
    pub fn reader(&self, tenant: &str) -> TenantUser {
        TenantUser {
            tenant: tenant.to_owned(),
            user: self.user.username.clone(),
        }
    }

    /// Returns global visibility, if the caller may create resources that all tenants can see.
    ///
    /// # Errors
    /// [`AuthError::Forbidden`].
    pub fn global_visibility(&self, tenant: Option<&str>) -> Result<Visibility, AuthError> {
        self.authorize("create_global_resource", tenant)?;
        #[expect(clippy::disallowed_methods, reason = "this is the only permitted call")]
        Ok(Visibility::global())
    }

    /// Checks that the caller has `permission`, in `tenant` if the request specifies one.
    ///
    /// # Errors
    /// [`AuthError::Forbidden`].
    pub fn authorize(&self, permission: &str, tenant: Option<&str>) -> Result<(), AuthError> {
        if self.is_bootstrap_admin()
            || self
                .roles(tenant)
                .iter()
                .any(|role| self.role_has_permission(role, permission))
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

    /// Returns whether `role` has `permission`, according to the cluster's permissions when the request arrived.
    #[must_use]
    pub fn role_has_permission(&self, role: &str, permission: &str) -> bool {
        let overridden = self.user.permission_changes[permission][role].as_bool();
        overridden.unwrap_or_else(|| is_granted_by_default(permission, role))
    }

    /// Returns the caller's effective roles in a tenant, or system-wide if there is no tenant.
    fn roles(&self, tenant: Option<&str>) -> Vec<&str> {
        let in_tenant = tenant.and_then(|tenant| self.user.tenants.get(tenant));
        let in_tenant = in_tenant.into_iter().flatten().map(String::as_str);
        match &self.execution {
            None => self.user.roles.iter().map(String::as_str).chain(in_tenant).collect(),
            // An execution can only act in its own tenant. There it has the `operations` role and the roles of the user
            // who started it.
            Some((_, execution_tenant)) if tenant == Some(execution_tenant) => {
                let admin_role = self.user_is_sys_admin().then_some("manager");
                ["operations"].into_iter().chain(in_tenant).chain(admin_role).collect()
            }
            Some(_) => vec!["default"],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use uuid::Uuid;

    use super::*;

    fn principal(id: i32, role: &str, tenants: &[(&str, &[&str])]) -> Principal {
        let roles = |roles: &[&str]| roles.iter().map(|role| (*role).to_owned()).collect();
        let tenants = tenants
            .iter()
            .map(|(tenant, role_names)| ((*tenant).to_owned(), roles(role_names)));
        let user = UserRow {
            id,
            username: "u".into(),
            password_hash: String::new(),
            roles: vec![role.into()],
            active: true,
            failed_login_addresses: Vec::new(),
            permission_changes: Default::default(),
            tenants: tenants.collect::<BTreeMap<_, _>>(),
        };
        Principal { user, execution: None }
    }

    #[test]
    fn tenant_role_applies_only_in_that_tenant() {
        let user = principal(5, "default", &[("a", &["viewer", "user"])]);
        assert!(user.authorize("blueprint_upload", Some("a")).is_ok());
        assert!(user.authorize("blueprint_upload", Some("b")).is_err());
        assert!(user.authorize("blueprint_upload", None).is_err());
        assert!(principal(0, "default", &[]).authorize("anything", None).is_ok());
        assert!(principal(6, "sys_admin", &[]).authorize("user_create", None).is_ok());
        assert!(
            user.global_visibility(Some("a")).is_err()
                && principal(6, "sys_admin", &[]).global_visibility(Some("a")).is_ok()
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
            (tenants("secret_list").as_str(), tenants("secret_export").as_str()),
            ("a b", "b")
        );
        assert_eq!(
            principal(0, "default", &[]).visible_scope("secret_export"),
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
        assert!(admin_execution.authorize("secret_create", Some("a")).is_ok());
        assert!(admin_execution.authorize("secret_get", Some("b")).is_err());
        assert!(admin_execution.authorize("user_create", Some("a")).is_err());
        assert!(admin_execution.authorize("snapshot_download", None).is_err());
        assert!(admin_execution.authorize("version_get", None).is_ok());
        assert_eq!(
            (admin_execution.is_sys_admin(), admin_execution.tenants()),
            (false, vec!["a".to_owned()])
        );
        let viewer_execution = as_execution(principal(5, "default", &[("a", &["viewer"])]));
        assert!(viewer_execution.authorize("node_instance_update", Some("a")).is_ok());
        assert!(viewer_execution.authorize("secret_create", Some("a")).is_err());
    }
}
