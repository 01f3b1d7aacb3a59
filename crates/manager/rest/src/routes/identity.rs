//! Routes for users, user groups, tenants, tokens and permissions (docs/reference/rest-api.md#roles).

use conclave_model::{ErrorCode, GetData, List, Permission, Tenant, Token, User, UserGroup};
use conclave_services::{Result, Session};
use conclave_store::View;

use crate::list::{Listed, Paging, Selection, list};
use crate::reply::Model;
use crate::route_table::{Access, Route};

const IN_NAMED_TENANT: &str = "in the tenant that the request names";

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Returns the sources of logins, separated by commas.
        GET "/idp", "identity_provider_get" => Session::identity_providers();
        /// Returns whether LDAP logins are `enabled` or `disabled`.
        GET "/ldap", "ldap_status_get" => Session::ldap_status();
        /// Enables LDAP logins.
        POST "/ldap", "ldap_set" => Session::ldap_enable(request: SecretBody);
        /// Disables LDAP logins.
        DELETE "/ldap", "ldap_set" => Session::ldap_disable();
        /// Returns the caller.
        GET "/user", "user_get_self" => Session::user_get_self(options: Query);
        /// Lists users.
        GET "/users", "user_list" => list_with_data<User>(options: Query, selection: Raw);
        /// Creates a user.
        PUT "/users", "user_create" => Session::user_create(request: SecretBody).created();
        /// Returns a user.
        GET "/users/{name}", Access::Handler("user_get", "not for oneself") =>
            Session::user_get(name: Path, options: Query);
        /// Changes the password or the system role of a user.
        POST "/users/{name}", Access::Handler("user_update", "not for one's own password") =>
            Session::user_update(name: Path, request: SecretBody);
        /// Deletes a user who owns nothing and is in no tenant or group.
        DELETE "/users/{name}", "user_delete" => Session::user_delete(name: Path).errors(&[ErrorCode::DependentExists]);
        /// Activates or deactivates a user.
        POST "/users/active/{name}", "user_set_activated" => Session::user_activate(name: Path, request: Body);
        /// Ends the lockout that failed logins have caused.
        POST "/users/unlock/{name}", "user_unlock" => Session::user_unlock(name: Path);
        /// Lists user groups.
        GET "/user-groups", "user_group_list" => list_with_data<UserGroup>(options: Query, selection: Raw);
        /// Creates a user group.
        POST "/user-groups", "user_group_create" => Session::user_group_create(request: Body).created();
        /// Adds a user to a group.
        PUT "/user-groups/users", "user_group_add_user" => Session::user_group_add(request: Body);
        /// Removes a user from a group.
        DELETE "/user-groups/users", "user_group_remove_user" => Session::user_group_remove(request: Body);
        /// Returns a user group.
        GET "/user-groups/{name}", "user_group_get" => Session::user_group_get(name: Path, options: Query);
        /// Changes the system role of a user group.
        POST "/user-groups/{name}", "user_group_update" => Session::user_group_update(name: Path, request: Body);
        /// Deletes a user group that has no users and is in no tenant.
        DELETE "/user-groups/{name}", "user_group_delete" =>
            Session::user_group_delete(name: Path).errors(&[ErrorCode::DependentExists]);
        /// Lists the caller's tenants.
        GET "/tenants", "tenant_list" => tenants(options: Query, selection: Raw);
        /// Gives a user a role in a tenant.
        PUT "/tenants/users", Access::Handler("tenant_add_user", IN_NAMED_TENANT) => Session::member_add(request: Body);
        /// Changes the role of a user in a tenant.
        PATCH "/tenants/users", Access::Handler("tenant_update_user", IN_NAMED_TENANT) =>
            Session::member_update(request: Body);
        /// Removes a user from a tenant.
        DELETE "/tenants/users", Access::Handler("tenant_remove_user", IN_NAMED_TENANT) =>
            Session::member_remove(request: Body);
        /// Gives a group a role in a tenant.
        PUT "/tenants/user-groups", Access::Handler("tenant_add_group", IN_NAMED_TENANT) =>
            Session::member_add(request: Body);
        /// Changes the role of a group in a tenant.
        PATCH "/tenants/user-groups", Access::Handler("tenant_update_group", IN_NAMED_TENANT) =>
            Session::member_update(request: Body);
        /// Removes a group from a tenant.
        DELETE "/tenants/user-groups", Access::Handler("tenant_remove_group", IN_NAMED_TENANT) =>
            Session::member_remove(request: Body);
        /// Returns a tenant.
        GET "/tenants/{name}", Access::Handler("tenant_get", IN_NAMED_TENANT) =>
            Session::tenant_get(name: Path, options: Query);
        /// Creates a tenant.
        POST "/tenants/{name}", "tenant_create" => Session::tenant_create(name: Path, request: OptionalBody).created();
        /// Deletes an empty tenant.
        DELETE "/tenants/{name}", "tenant_delete" => Session::tenant_delete(name: Path);
        /// Lists the caller's API tokens. Administrators see all.
        GET "/tokens", "token_get" => tokens(selection: Raw);
        /// Creates an API token. Only this response contains its value.
        POST "/tokens", "create_token" =>
            // A login must not queue behind write requests that wait for locks.
            Session::token_create(request: Body).without_transaction();
        /// Returns an API token without its value.
        GET "/tokens/{id}", "list_token" => Session::token_get(id: Path);
        /// Revokes an API token.
        DELETE "/tokens/{id}", "delete_token" => Session::token_delete(id: Path);
        /// Lists the permissions of all roles.
        GET "/permissions", "administrators" => permissions[None](paging: StrictQuery);
        /// Lists the permissions of a role.
        GET "/permissions/{role}", "administrators" => permissions_of_role(role: Path, paging: StrictQuery);
        /// Grants a permission to a role, in all tenants.
        PUT "/permissions/{role}/{permission}", "manager_manage" =>
            Session::permission_grant(role: Path, permission: Path);
        /// Revokes a permission from a role, in all tenants.
        DELETE "/permissions/{role}/{permission}", "manager_manage" =>
            Session::permission_revoke(role: Path, permission: Path);
    }
}

async fn list_with_data<T: View + Model>(
    session: &Session,
    options: GetData,
    mut selection: Selection<T>,
) -> Listed<T> {
    selection.resource = selection.resource.with_data(options._get_data);
    list(session, selection).await
}

async fn tenants(session: &Session, options: GetData, mut selection: Selection<Tenant>) -> Listed<Tenant> {
    if options._get_data {
        session.authorize("tenant_list_get_data")?;
    }
    if !session.principal.is_sys_admin() {
        selection.query.equal.push(("name".into(), session.principal.tenants()));
    }
    list_with_data(session, options, selection).await
}

async fn tokens(session: &Session, mut selection: Selection<Token>) -> Listed<Token> {
    if session.has_own_tokens_only() {
        selection.require("username", &[session.username()]);
    }
    list(session, selection).await
}

async fn permissions(session: &Session, role: Option<&str>, paging: Paging) -> Result<List<Permission>> {
    Ok(paging.apply(session.permissions(role)?, |held| &held.permission))
}

async fn permissions_of_role(session: &Session, role: String, paging: Paging) -> Result<List<Permission>> {
    permissions(session, Some(&role), paging).await
}
