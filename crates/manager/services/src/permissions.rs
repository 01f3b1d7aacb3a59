//! The permissions of roles.

use conclave_auth::{Permission, ROLES};
use conclave_model::{Authorization, Permission as HeldPermission, Role};
use conclave_store::StoreError;

use crate::{Error, Result, Session};

impl Session {
    /// Returns the permissions of one role, or of all.
    pub fn permissions(&self, role: Option<&str>) -> Result<Vec<HeldPermission>> {
        role.map(check_role_exists).transpose()?;
        let roles = ROLES
            .iter()
            .map(|known| known.name)
            .filter(|name| role.is_none_or(|role| role == *name));
        let pairs = roles.flat_map(|role| Permission::ALL.iter().map(move |permission| (role, *permission)));
        let held = pairs.filter(|(role, permission)| self.principal.role_has_permission(role, *permission));
        Ok(held
            .map(|(role, permission)| HeldPermission {
                role: role.into(),
                permission: permission.name().into(),
            })
            .collect())
    }

    pub(crate) fn authorization(&self) -> Authorization {
        let roles = ROLES.iter().map(|role| Role {
            name: role.name.into(),
            type_name: role.kind.into(),
            description: role.description.into(),
        });
        let holders = |permission: Permission| {
            let roles = ROLES
                .iter()
                .filter(|role| self.principal.role_has_permission(role.name, permission));
            (permission.to_string(), roles.map(|role| role.name.to_owned()).collect())
        };
        Authorization {
            roles: roles.collect(),
            permissions: Permission::ALL.iter().copied().map(holders).collect(),
        }
    }

    pub async fn permission_grant(&self, role: String, permission: String) -> Result<HeldPermission> {
        let parsed = check_change(&role, &permission)?;
        if self.principal.role_has_permission(&role, parsed) {
            return Err(Error::conflict(format!(
                "{role} already has the permission {permission}"
            )));
        }
        self.store
            .permission_set(&self.writable_cluster()?, &role, &permission, true)
            .await?;
        Ok(HeldPermission { role, permission })
    }

    pub async fn permission_revoke(&self, role: String, permission: String) -> Result<()> {
        let parsed = check_change(&role, &permission)?;
        if !self.principal.role_has_permission(&role, parsed) {
            return Err(Error::not_found(format!(
                "{role} does not have the permission {permission}"
            )));
        }
        Ok(self
            .store
            .permission_set(&self.writable_cluster()?, &role, &permission, false)
            .await?)
    }
}

fn check_role_exists(role: &str) -> Result<(), StoreError> {
    let found = ROLES.iter().find(|known| known.name == role);
    found.map(drop).ok_or_else(|| StoreError::not_found("Role", role))
}

/// Rejects an unknown role or permission, and any change that would leave the cluster without an administrator or
/// expose private resources.
fn check_change(role: &str, permission: &str) -> Result<Permission> {
    check_role_exists(role)?;
    let parsed = Permission::from_name(permission).ok_or_else(|| StoreError::not_found("Permission", permission))?;
    if role == "sys_admin" || [Permission::Administrators, Permission::AllTenants].contains(&parsed) {
        return Err(Error::illegal_action(
            "the permissions of sys_admin, and the holders of administrators and all_tenants, cannot be changed: \
             give the user another role instead",
        ));
    }
    Ok(parsed)
}

/// Returns the role if it exists and is of this kind.
pub(crate) fn check_role<'r>(role: &'r str, kind: &str) -> Result<&'r str> {
    let valid: Vec<_> = ROLES
        .iter()
        .filter(|known| known.kind == kind)
        .map(|known| known.name)
        .collect();
    if valid.contains(&role) {
        return Ok(role);
    }
    let kind = kind.replace('_', " ");
    let names = valid.join(", ");
    Err(Error::bad_request(format!(
        "{role:?} is not a valid {kind}; the valid ones are {names}"
    )))
}
