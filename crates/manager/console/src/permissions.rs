//! A user's permissions, which determine the actions that pages offer. The API checks them again on every request.

use serde_json::Value;

use crate::api::{Api, ApiError, text};

/// A user's roles and permissions in one tenant.
#[derive(Default)]
pub(crate) struct Permissions {
    pub(crate) username: String,
    roles: Vec<String>,
    /// The roles that have each permission.
    permissions: Value,
}

impl Permissions {
    pub(crate) async fn load(api: &Api, tenant: &str) -> Result<Self, ApiError> {
        let authorization = [("scope", "authorization")];
        let (user, config) = tokio::join!(
            api.get("/user", &[("_get_data", "true")]),
            api.get("/config", &authorization)
        );
        let (user, config) = (user?, config?);
        let mut roles = vec![text(&user, "role").to_owned()];
        roles.extend(
            user["group_system_roles"]
                .as_object()
                .into_iter()
                .flat_map(|roles| roles.keys().cloned()),
        );
        let tenant_roles = user["tenants"][tenant]["roles"].as_array().into_iter().flatten();
        roles.extend(tenant_roles.filter_map(Value::as_str).map(str::to_owned));
        Ok(Self {
            username: text(&user, "username").to_owned(),
            roles,
            permissions: config["authorization"]["permissions"].clone(),
        })
    }

    pub(crate) fn allows(&self, permission: &str) -> bool {
        // No role grants this permission; only the `admin` user has it.
        if permission == "snapshot_restore" {
            return self.username == "admin";
        }
        let mut allowed = self.permissions[permission].as_array().into_iter().flatten();
        allowed.any(|role| self.roles.iter().any(|user_role| role == user_role))
    }
}
