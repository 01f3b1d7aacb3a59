//! What a user is offered: what his roles may do. The API decides again when he does it.

use serde_json::Value;

use crate::api::{Api, Refused, text};

/// A user in a tenant.
#[derive(Default)]
pub(crate) struct Rights {
    pub(crate) username: String,
    roles: Vec<String>,
    /// Roles by permission.
    permissions: Value,
}

impl Rights {
    pub(crate) async fn of(api: &Api, tenant: &str) -> Result<Self, Refused> {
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
        let own = user["tenants"][tenant]["roles"].as_array().into_iter().flatten();
        roles.extend(own.filter_map(Value::as_str).map(str::to_owned));
        Ok(Self {
            username: text(&user, "username").to_owned(),
            roles,
            permissions: config["authorization"]["permissions"].clone(),
        })
    }

    pub(crate) fn may(&self, permission: &str) -> bool {
        // No role gives this one.
        if permission == "snapshot_restore" {
            return self.username == "admin";
        }
        let mut allowed = self.permissions[permission].as_array().into_iter().flatten();
        allowed.any(|role| self.roles.iter().any(|own| role == own))
    }
}
