//! Users, groups of users, and tenants with their members (docs/reference/rest-api.md#roles).

mod groups;
mod ldap;
mod tenants;
mod users;

use conclave_auth::ROLES;
use conclave_store::{Resource, TenantScope};
use serde_json::Value;

use crate::error::ApiError;
use crate::list::Asked;
use crate::shape::Kind::{Flag, Number, Text};
use crate::state::RestState;
use crate::table::{Access, Routes};

const IN_NAMED: &str = "in the tenant that the request names";

const MEMBERSHIP: [&str; 4] = ["tenant_name", "username", "group_name", "role"];

pub(super) fn routes() -> Routes {
    let (add, update, remove) = (tenants::member_add, tenants::member_update, tenants::member_remove);
    Routes::default()
        .get("/idp", "identity_provider_get", ldap::providers)
        .get("/ldap", "ldap_status_get", ldap::status)
        .post("/ldap", "ldap_set", ldap::enable)
        .takes(Text, &ldap::TEXTS)
        .takes(Flag, &["ldap_is_active_directory"])
        .takes(Number, &["ldap_nested_levels"])
        .delete("/ldap", "ldap_set", ldap::disable)
        .get("/user", "user_get_self", users::me)
        .get("/users", "user_list", users::list)
        .lists(Resource::USERS)
        .put("/users", "user_create", users::create)
        .takes(Text, &["username", "password", "role"])
        .get(
            "/users/{name}",
            Access::Handler("user_get", "not for oneself"),
            users::get,
        )
        .post(
            "/users/{name}",
            Access::Handler("user_update", "not for one's own password"),
            users::update,
        )
        .takes(Text, &["password", "role"])
        .takes(Flag, &["show_getting_started"])
        .delete("/users/{name}", "user_delete", users::delete)
        .post("/users/active/{name}", "user_set_activated", users::activate)
        .takes(Text, &["action"])
        .post("/users/unlock/{name}", "user_unlock", users::unlock)
        .get("/user-groups", "user_group_list", groups::list)
        .lists(Resource::USER_GROUPS)
        .post("/user-groups", "user_group_create", groups::create)
        .takes(Text, &["group_name", "role", "ldap_group_dn"])
        .put("/user-groups/users", "user_group_add_user", groups::add_user)
        .takes(Text, &["group_name", "username"])
        .delete("/user-groups/users", "user_group_remove_user", groups::remove_user)
        .takes(Text, &["group_name", "username"])
        .get("/user-groups/{name}", "user_group_get", groups::get)
        .post("/user-groups/{name}", "user_group_update", groups::update)
        .takes(Text, &["role"])
        .delete("/user-groups/{name}", "user_group_delete", groups::delete)
        .get("/tenants", "tenant_list", tenants::list)
        .lists(Resource::TENANTS)
        .put("/tenants/users", Access::Handler("tenant_add_user", IN_NAMED), add)
        .takes(Text, &MEMBERSHIP)
        .patch(
            "/tenants/users",
            Access::Handler("tenant_update_user", IN_NAMED),
            update,
        )
        .takes(Text, &MEMBERSHIP)
        .delete(
            "/tenants/users",
            Access::Handler("tenant_remove_user", IN_NAMED),
            remove,
        )
        .takes(Text, &MEMBERSHIP)
        .put(
            "/tenants/user-groups",
            Access::Handler("tenant_add_group", IN_NAMED),
            add,
        )
        .takes(Text, &MEMBERSHIP)
        .patch(
            "/tenants/user-groups",
            Access::Handler("tenant_update_group", IN_NAMED),
            update,
        )
        .takes(Text, &MEMBERSHIP)
        .delete(
            "/tenants/user-groups",
            Access::Handler("tenant_remove_group", IN_NAMED),
            remove,
        )
        .takes(Text, &MEMBERSHIP)
        .get("/tenants/{name}", Access::Handler("tenant_get", IN_NAMED), tenants::get)
        .post("/tenants/{name}", "tenant_create", tenants::create)
        .takes(Text, &["rabbitmq_password"])
        .delete("/tenants/{name}", "tenant_delete", tenants::delete)
}

/// An object that is known by a name in place of an id, with the fields that the request asks for.
async fn named(state: &RestState, resource: Resource, name: &str, query: Option<&str>) -> Result<Value, ApiError> {
    let asked = Asked::read(resource, TenantScope::All, query)?;
    asked.shape(state.store.one(resource, &TenantScope::All, name).await?)
}

/// Refuses a role that there is not, or that is of the other kind.
fn check_role(role: &str, kind: &str) -> Result<(), ApiError> {
    let mut fitting = ROLES.iter().filter(|known| known.kind == kind).map(|known| known.name);
    if fitting.clone().any(|name| name == role) {
        return Ok(());
    }
    let names = fitting.by_ref().collect::<Vec<_>>().join(", ");
    let kind = kind.replace('_', " ");
    Err(ApiError::bad(format!(
        "{role:?} is not a valid {kind}; the valid ones are {names}"
    )))
}
