//! Routes for users, user groups, tenants and tenant membership (docs/reference/rest-api.md#roles).

mod groups;
mod ldap;
mod tenants;
mod users;

use conclave_auth::ROLES;
use conclave_store::{Resource, TenantScope};
use serde_json::Value;

use crate::error::ApiError;
use crate::list::ListParams;
use crate::request_schema::JsonKind::{Boolean, Number, Text};
use crate::route_table::{Access, Routes};
use crate::state::RestState;

const IN_NAMED_TENANT: &str = "in the tenant that the request names";

const MEMBERSHIP_FIELDS: [&str; 4] = ["tenant_name", "username", "group_name", "role"];

pub(super) fn routes() -> Routes {
    let (add, update, remove) = (tenants::member_add, tenants::member_update, tenants::member_remove);
    Routes::default()
        .get("/idp", "identity_provider_get", ldap::providers)
        .get("/ldap", "ldap_status_get", ldap::status)
        .post("/ldap", "ldap_set", ldap::enable)
        .fields(Text, &ldap::STRING_SETTINGS)
        .fields(Boolean, &["ldap_is_active_directory"])
        .fields(Number, &["ldap_nested_levels"])
        .delete("/ldap", "ldap_set", ldap::disable)
        .get("/user", "user_get_self", users::me)
        .get("/users", "user_list", users::list)
        .lists(Resource::USERS)
        .put("/users", "user_create", users::create)
        .fields(Text, &["username", "password", "role"])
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
        .fields(Text, &["password", "role"])
        .fields(Boolean, &["show_getting_started"])
        .delete("/users/{name}", "user_delete", users::delete)
        .post("/users/active/{name}", "user_set_activated", users::activate)
        .fields(Text, &["action"])
        .post("/users/unlock/{name}", "user_unlock", users::unlock)
        .get("/user-groups", "user_group_list", groups::list)
        .lists(Resource::USER_GROUPS)
        .post("/user-groups", "user_group_create", groups::create)
        .fields(Text, &["group_name", "role", "ldap_group_dn"])
        .put("/user-groups/users", "user_group_add_user", groups::add_user)
        .fields(Text, &["group_name", "username"])
        .delete("/user-groups/users", "user_group_remove_user", groups::remove_user)
        .fields(Text, &["group_name", "username"])
        .get("/user-groups/{name}", "user_group_get", groups::get)
        .post("/user-groups/{name}", "user_group_update", groups::update)
        .fields(Text, &["role"])
        .delete("/user-groups/{name}", "user_group_delete", groups::delete)
        .get("/tenants", "tenant_list", tenants::list)
        .lists(Resource::TENANTS)
        .put(
            "/tenants/users",
            Access::Handler("tenant_add_user", IN_NAMED_TENANT),
            add,
        )
        .fields(Text, &MEMBERSHIP_FIELDS)
        .patch(
            "/tenants/users",
            Access::Handler("tenant_update_user", IN_NAMED_TENANT),
            update,
        )
        .fields(Text, &MEMBERSHIP_FIELDS)
        .delete(
            "/tenants/users",
            Access::Handler("tenant_remove_user", IN_NAMED_TENANT),
            remove,
        )
        .fields(Text, &MEMBERSHIP_FIELDS)
        .put(
            "/tenants/user-groups",
            Access::Handler("tenant_add_group", IN_NAMED_TENANT),
            add,
        )
        .fields(Text, &MEMBERSHIP_FIELDS)
        .patch(
            "/tenants/user-groups",
            Access::Handler("tenant_update_group", IN_NAMED_TENANT),
            update,
        )
        .fields(Text, &MEMBERSHIP_FIELDS)
        .delete(
            "/tenants/user-groups",
            Access::Handler("tenant_remove_group", IN_NAMED_TENANT),
            remove,
        )
        .fields(Text, &MEMBERSHIP_FIELDS)
        .get(
            "/tenants/{name}",
            Access::Handler("tenant_get", IN_NAMED_TENANT),
            tenants::get,
        )
        .post("/tenants/{name}", "tenant_create", tenants::create)
        .fields(Text, &["rabbitmq_password"])
        .delete("/tenants/{name}", "tenant_delete", tenants::delete)
}

/// Returns an object that is identified by name instead of by ID, with the fields listed in `_include`.
async fn get_by_name(
    state: &RestState,
    resource: Resource,
    name: &str,
    query: Option<&str>,
) -> Result<Value, ApiError> {
    let params = ListParams::parse(resource, TenantScope::All, query)?;
    params.select_fields(state.store.resource_get(resource, &TenantScope::All, name).await?)
}

/// Rejects a role that does not exist or is not of this kind.
fn check_role(role: &str, kind: &str) -> Result<(), ApiError> {
    let mut valid_roles = ROLES.iter().filter(|known| known.kind == kind).map(|known| known.name);
    if valid_roles.clone().any(|name| name == role) {
        return Ok(());
    }
    let names = valid_roles.by_ref().collect::<Vec<_>>().join(", ");
    let kind = kind.replace('_', " ");
    Err(ApiError::bad_request(format!(
        "{role:?} is not a valid {kind}; the valid ones are {names}"
    )))
}
