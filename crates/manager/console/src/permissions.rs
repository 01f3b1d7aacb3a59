//! A user's permissions, which determine the actions that pages offer. The API checks them again on every request.

use std::collections::BTreeMap;

use conclave_auth::Permission;
use conclave_model::{Config, CountOr, User};

use crate::api::{Api, ApiError};

/// A user's roles and permissions in one tenant.
pub(crate) struct Permissions {
    pub(crate) username: String,
    roles: Vec<String>,
    /// The roles that have each permission.
    permissions: BTreeMap<String, Vec<String>>,
}

impl Permissions {
    pub(crate) async fn load(api: &Api, tenant: &str) -> Result<Self, ApiError> {
        let (user, config) = tokio::join!(
            api.get::<User>("/user", &[("_get_data", "true")]),
            api.get::<Config>("/config", &[("scope", "authorization")])
        );
        let user = user?;
        let config = config?;
        let mut roles: Vec<_> = user.group_system_roles.into_keys().chain([user.role]).collect();
        if let CountOr::Data(mut tenants) = user.tenants {
            roles.extend(tenants.remove(tenant).into_iter().flat_map(|granted| granted.roles));
        }
        Ok(Self {
            username: user.username.0,
            roles,
            permissions: config.authorization.map(|all| all.permissions).unwrap_or_default(),
        })
    }

    pub(crate) fn allows(&self, permission: Permission) -> bool {
        // No role grants this permission; only the `admin` user has it.
        if permission == Permission::SnapshotRestore {
            return self.username == "admin";
        }
        self.permissions
            .get(permission.name())
            .into_iter()
            .flatten()
            .any(|role| self.roles.contains(role))
    }
}
