//! Routes for users, user groups, tenants, tokens and permissions (docs/reference/rest-api.md#authentication).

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
        GET "/idp", IdentityProviderGet => Session::identity_providers();
        /// Returns whether LDAP logins are `enabled` or `disabled`.
        GET "/ldap", LdapStatusGet => Session::ldap_status();
        /// Enables LDAP logins.
        POST "/ldap", LdapSet => Session::ldap_enable(request: SecretBody)
            .audited("configure LDAP", "ldap_server ldap_ca_cert:hidden ldap_username ldap_password:hidden \
                ldap_domain ldap_base_dn ldap_dn_extra ldap_group_dn ldap_bind_format ldap_user_filter \
                ldap_group_member_filter ldap_attribute_uid ldap_attribute_group_membership ldap_is_active_directory \
                ldap_nested_levels ldap_token_hours");
        /// Disables LDAP logins.
        DELETE "/ldap", LdapSet => Session::ldap_disable().audited("disable LDAP", "");
        /// Returns the permanent ID of the LDAP entry that logs in as a user.
        GET "/ldap/links/{name}", LdapSet => Session::ldap_link_get(name: Path);
        /// Unlinks a user from an LDAP entry. The entry that has the user's name then takes over the account.
        DELETE "/ldap/links/{name}", LdapSet => Session::ldap_unlink(name: Path).audited("unlink LDAP account", "");
        /// Returns the settings of single sign-on, without the client secret.
        GET "/oidc", OidcSet => Session::oidc_get().errors(&[ErrorCode::NotFound]);
        /// Enables single sign-on, or replaces its settings. It first tests the provider's discovery.
        PUT "/oidc", OidcSet => Session::oidc_enable(request: SecretBody).errors(&[ErrorCode::IllegalAction])
            .audited("configure single sign-on", "issuer client_id client_secret:hidden public_url ca_cert:hidden \
                scopes username_claim groups_claim trusted_audiences token_hours previous_issuer");
        /// Disables single sign-on.
        DELETE "/oidc", OidcSet => Session::oidc_disable().audited("disable single sign-on", "");
        /// Returns the person at the provider who logs in as a user.
        GET "/oidc/links/{name}", OidcSet => Session::oidc_link_get(name: Path);
        /// Lets a person at the provider log in as an existing user, who loses their password and their tokens.
        PUT "/oidc/links/{name}", OidcSet => Session::oidc_link(name: Path, request: Body)
            .audited("link single sign-on account", "subject");
        /// Turns a user of the provider into a local user without a password.
        DELETE "/oidc/links/{name}", OidcSet => Session::oidc_unlink(name: Path)
            .audited("unlink single sign-on account", "");
        /// Returns the caller.
        GET "/user", UserGetSelf => Session::user_get_self(options: Query);
        /// Lists users.
        GET "/users", UserList => list_with_data<User>(options: Query, selection: Raw);
        /// Creates a user.
        PUT "/users", UserCreate => Session::user_create(request: SecretBody).created()
            .audited("create user", "username password:hidden role");
        /// Returns a user.
        GET "/users/{name}", Access::Handler(UserGet, "not for oneself") =>
            Session::user_get(name: Path, options: Query);
        /// Changes the password or the system role of a user. A new password revokes the user's sessions and tokens.
        POST "/users/{name}", Access::Handler(UserUpdate, "not for one's own password") =>
            Session::user_update(name: Path, request: SecretBody)
                .audited("update user", "password:hidden role show_getting_started")
                .actions(&[("password", "*", "change password"), ("role", "*", "change system role")]).checkable();
        /// Deletes a user who owns nothing and is in no tenant or group.
        DELETE "/users/{name}", UserDelete => Session::user_delete(name: Path).errors(&[ErrorCode::DependentExists])
            .audited("delete user", "").checkable();
        /// Activates or deactivates a user. Both revoke the user's sessions and tokens.
        POST "/users/active/{name}", UserSetActivated => Session::user_activate(name: Path, request: Body)
            .audited("set user activation", "action")
            .actions(&[("action", "activate", "activate user"), ("action", "deactivate", "deactivate user")])
            .checkable();
        /// Ends the lockout that failed logins have caused.
        POST "/users/unlock/{name}", UserUnlock => Session::user_unlock(name: Path).audited("unlock user", "")
            .checkable();
        /// Lists user groups.
        GET "/user-groups", UserGroupList => list_with_data<UserGroup>(options: Query, selection: Raw);
        /// Creates a user group.
        POST "/user-groups", UserGroupCreate => Session::user_group_create(request: Body).created()
            .audited("create group", "group_name role ldap_group_dn oidc_group");
        /// Adds a user to a group.
        PUT "/user-groups/users", UserGroupAddUser => Session::user_group_add(request: Body)
            .audited("add member", "group_name username");
        /// Removes a user from a group.
        DELETE "/user-groups/users", UserGroupRemoveUser => Session::user_group_remove(request: Body)
            .audited("remove member", "group_name username");
        /// Returns a user group.
        GET "/user-groups/{name}", UserGroupGet => Session::user_group_get(name: Path, options: Query);
        /// Changes the system role of a user group, or its group at the OpenID Connect provider.
        POST "/user-groups/{name}", UserGroupUpdate => Session::user_group_update(name: Path, request: Body)
            .audited("update group", "role oidc_group").checkable();
        /// Deletes a user group that has no users and is in no tenant.
        DELETE "/user-groups/{name}", UserGroupDelete =>
            Session::user_group_delete(name: Path).errors(&[ErrorCode::DependentExists]).audited("delete group", "")
                .checkable();
        /// Lists the caller's tenants.
        GET "/tenants", TenantList => tenants(options: Query, selection: Raw);
        /// Gives a user a role in a tenant.
        PUT "/tenants/users", Access::Handler(TenantAddUser, IN_NAMED_TENANT) => Session::member_add(request: Body)
            .audited("assign role", "tenant_name username group_name role");
        /// Changes the role of a user in a tenant.
        PATCH "/tenants/users", Access::Handler(TenantUpdateUser, IN_NAMED_TENANT) =>
            Session::member_update(request: Body).audited("change role", "tenant_name username group_name role");
        /// Removes a user from a tenant.
        DELETE "/tenants/users", Access::Handler(TenantRemoveUser, IN_NAMED_TENANT) =>
            Session::member_remove(request: Body).audited("revoke role", "tenant_name username group_name role");
        /// Gives a group a role in a tenant.
        PUT "/tenants/user-groups", Access::Handler(TenantAddGroup, IN_NAMED_TENANT) =>
            Session::member_add(request: Body).audited("assign group role", "tenant_name username group_name role");
        /// Changes the role of a group in a tenant.
        PATCH "/tenants/user-groups", Access::Handler(TenantUpdateGroup, IN_NAMED_TENANT) =>
            Session::member_update(request: Body).audited("change group role", "tenant_name username group_name role");
        /// Removes a group from a tenant.
        DELETE "/tenants/user-groups", Access::Handler(TenantRemoveGroup, IN_NAMED_TENANT) =>
            Session::member_remove(request: Body).audited("revoke group role", "tenant_name username group_name role");
        /// Returns a tenant.
        GET "/tenants/{name}", Access::Handler(TenantGet, IN_NAMED_TENANT) =>
            Session::tenant_get(name: Path, options: Query);
        /// Creates a tenant.
        POST "/tenants/{name}", TenantCreate => Session::tenant_create(name: Path, request: OptionalBody).created()
            .audited("create tenant", "rabbitmq_password:hidden");
        /// Deletes an empty tenant.
        DELETE "/tenants/{name}", TenantDelete => Session::tenant_delete(name: Path).audited("delete tenant", "")
            .checkable();
        /// Lists the caller's API tokens. Administrators see all.
        GET "/tokens", TokenGet => tokens(selection: Raw);
        /// Creates an API token, which can be limited to one tenant and a role. Only this response contains its value.
        POST "/tokens", CreateToken =>
            // A login must not queue behind write requests that wait for locks.
            Session::token_create(request: Body).without_transaction()
                .audited("create token", "description expiration_date tenant_name role")
                .actions(&[("description", conclave_store::CONSOLE_SESSION, "log in")]);
        /// Returns an API token without its value.
        GET "/tokens/{id}", ListToken => Session::token_get(id: Path);
        /// Revokes an API token.
        DELETE "/tokens/{id}", DeleteToken => Session::token_delete(id: Path).audited("revoke token", "").checkable();
        /// Lists the permissions of all roles.
        GET "/permissions", Administrators => permissions[None](paging: StrictQuery);
        /// Lists the permissions of a role.
        GET "/permissions/{role}", Administrators => permissions_of_role(role: Path, paging: StrictQuery);
        /// Grants a permission to a role, in all tenants.
        PUT "/permissions/{role}/{permission}", ManagerManage =>
            Session::permission_grant(role: Path, permission: Path).audited("grant permission", "");
        /// Revokes a permission from a role, in all tenants.
        DELETE "/permissions/{role}/{permission}", ManagerManage =>
            Session::permission_revoke(role: Path, permission: Path).audited("revoke permission", "");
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
        session.authorize(conclave_auth::Permission::TenantListGetData)?;
    }
    if !session.principal.is_sys_admin() {
        let names = session.principal.tenants().into_iter().map(|tenant| tenant.0);
        selection.query.equal.push(("name".into(), names.collect()));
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
