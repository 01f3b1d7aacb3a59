//! What somebody may do.

use conclave_store::{Reader, TenantScope, UserRow, Visibility};
use conclave_types::ExecutionId;

use crate::AuthError;
use crate::permissions::is_held;

/// Who a request comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    /// The user.
    pub user: UserRow,
    /// Execution and its tenant, when the request acts for one.
    pub execution: Option<(ExecutionId, String)>,
}

impl Principal {
    /// Whether it is the first administrator, who may do everything.
    #[must_use]
    pub fn is_bootstrap_admin(&self) -> bool {
        self.user.id == 0 && self.execution.is_none()
    }

    /// Whether it manages the whole system.
    #[must_use]
    pub fn is_sys_admin(&self) -> bool {
        self.execution.is_none() && self.user_manages_all()
    }

    fn user_manages_all(&self) -> bool {
        self.user.id == 0 || self.user.roles.iter().any(|role| role == "sys_admin")
    }

    /// The tenants that it has a role in, but for who manages them all.
    #[must_use]
    pub fn tenants(&self) -> Vec<String> {
        match &self.execution {
            Some((_, own)) => vec![own.clone()],
            None => self.user.tenants.keys().cloned().collect(),
        }
    }

    /// What it sees from the tenants in which it holds `permission`; all there is, for who manages the system.
    #[must_use]
    pub fn sight(&self, permission: &str) -> TenantScope {
        if self.is_sys_admin() {
            return TenantScope::All;
        }
        let mut tenants = self.tenants();
        tenants.retain(|tenant| self.authorize(permission, Some(tenant)).is_ok());
        TenantScope::Seen {
            tenants,
            user: self.user.username.clone(),
        }
    }

    /// It, at work in a tenant.
    #[must_use]
    pub fn reader(&self, tenant: &str) -> Reader {
        Reader {
            tenant: tenant.to_owned(),
            user: self.user.username.clone(),
        }
    }

    /// That all tenants see what it makes, if it may make such things.
    ///
    /// # Errors
    /// [`AuthError::Forbidden`].
    pub fn global(&self, tenant: Option<&str>) -> Result<Visibility, AuthError> {
        self.authorize("create_global_resource", tenant)?;
        #[expect(clippy::disallowed_methods, reason = "this is the one place")]
        Ok(Visibility::global())
    }

    /// Allows or refuses `permission`, in `tenant` when the request has one.
    ///
    /// # Errors
    /// [`AuthError::Forbidden`].
    pub fn authorize(&self, permission: &str, tenant: Option<&str>) -> Result<(), AuthError> {
        if self.is_bootstrap_admin() || self.roles(tenant).iter().any(|role| self.role_holds(role, permission)) {
            return Ok(());
        }
        let place = tenant.map_or_else(String::new, |tenant| format!(" in the tenant {tenant}"));
        let who = match &self.execution {
            Some((id, _)) => format!("Execution `{id}` of user"),
            None => "User".to_owned(),
        };
        Err(AuthError::Forbidden(format!(
            "{who} `{}` is not permitted to perform the action {permission}{place}",
            self.user.username
        )))
    }

    /// Whether any role holds a permission, as the cluster had it when the request came.
    #[must_use]
    pub fn role_holds(&self, role: &str, permission: &str) -> bool {
        let changed = self.user.permission_changes[permission][role].as_bool();
        changed.unwrap_or_else(|| is_held(permission, role))
    }

    /// The roles that count in a tenant, or for the whole system.
    fn roles(&self, tenant: Option<&str>) -> Vec<&str> {
        let in_tenant = tenant.and_then(|tenant| self.user.tenants.get(tenant));
        let in_tenant = in_tenant.into_iter().flatten().map(String::as_str);
        match &self.execution {
            None => self.user.roles.iter().map(String::as_str).chain(in_tenant).collect(),
            // An execution works for its tenant alone, with the rights of who operates there and of whoever has started it.
            Some((_, own)) if tenant == Some(own) => {
                let of_admin = self.user_manages_all().then_some("manager");
                ["operations"].into_iter().chain(in_tenant).chain(of_admin).collect()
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
        let tenants = tenants.iter().map(|(tenant, held)| ((*tenant).to_owned(), roles(held)));
        let user = UserRow {
            id,
            username: "u".into(),
            password_hash: String::new(),
            roles: vec![role.into()],
            active: true,
            doubted_from: Vec::new(),
            permission_changes: Default::default(),
            tenants: tenants.collect::<BTreeMap<_, _>>(),
        };
        Principal { user, execution: None }
    }

    #[test]
    fn a_tenants_role_counts_in_that_tenant_alone() {
        let user = principal(5, "default", &[("a", &["viewer", "user"])]);
        assert!(user.authorize("blueprint_upload", Some("a")).is_ok());
        assert!(user.authorize("blueprint_upload", Some("b")).is_err());
        assert!(user.authorize("blueprint_upload", None).is_err());
        assert!(principal(0, "default", &[]).authorize("anything", None).is_ok());
        assert!(principal(6, "sys_admin", &[]).authorize("user_create", None).is_ok());
        assert!(user.global(Some("a")).is_err() && principal(6, "sys_admin", &[]).global(Some("a")).is_ok());
    }

    #[test]
    fn a_list_over_all_tenants_leaves_out_those_where_its_permission_is_not_held() {
        let user = principal(5, "default", &[("a", &["viewer"]), ("b", &["user"])]);
        let tenants = |permission| match user.sight(permission) {
            TenantScope::Seen { tenants, .. } => tenants.join(" "),
            TenantScope::All => "all".to_owned(),
        };
        assert_eq!(
            (tenants("secret_list").as_str(), tenants("secret_export").as_str()),
            ("a b", "b")
        );
        assert_eq!(principal(0, "default", &[]).sight("secret_export"), TenantScope::All);
    }

    #[test]
    fn an_execution_reaches_its_own_tenant_whoever_started_it() {
        let acting = |mut principal: Principal| {
            principal.execution = Some((ExecutionId(Uuid::nil()), "a".into()));
            principal
        };
        let of_admin = acting(principal(0, "sys_admin", &[("b", &["manager"])]));
        assert!(of_admin.authorize("secret_create", Some("a")).is_ok());
        assert!(of_admin.authorize("secret_get", Some("b")).is_err());
        assert!(of_admin.authorize("user_create", Some("a")).is_err());
        assert!(of_admin.authorize("snapshot_download", None).is_err());
        assert!(of_admin.authorize("version_get", None).is_ok());
        assert_eq!(
            (of_admin.is_sys_admin(), of_admin.tenants()),
            (false, vec!["a".to_owned()])
        );
        let of_viewer = acting(principal(5, "default", &[("a", &["viewer"])]));
        assert!(of_viewer.authorize("node_instance_update", Some("a")).is_ok());
        assert!(of_viewer.authorize("secret_create", Some("a")).is_err());
    }
}
