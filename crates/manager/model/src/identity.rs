//! Users, user groups, tenants, tokens and permissions (docs/security/permissions.md).

use std::collections::BTreeMap;

use conclave_types::Credential;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{GroupName, JsonObject, New, TenantName, Time, TokenId, Username};

/// A number of related objects or, with `_get_data`, the objects.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(inline)]
pub enum CountOr<T> {
    Count(i64),
    Data(T),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GetData {
    /// Returns related objects instead of their number.
    pub _get_data: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TenantRoles {
    /// The role that was assigned directly.
    #[serde(rename = "tenant-role")]
    pub direct: Option<String>,
    /// All roles, including those from groups.
    pub roles: Vec<String>,
}

string_enum! {
    /// A role in a tenant. The values are in ascending order of their rights.
    TenantRole { Viewer = "viewer", Operations = "operations", User = "user", Manager = "manager", }
}

impl TenantRole {
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Viewer, Self::Operations, Self::User, Self::Manager];
        all.into_iter().find(|role| role.as_str() == name)
    }
}

/// The roles that were assigned directly, and those that come from groups.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RoleSources {
    pub direct: BTreeMap<String, String>,
    pub groups: JsonObject,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct User {
    pub username: Username,
    /// The system role.
    pub role: String,
    pub active: bool,
    pub is_locked: bool,
    pub tenants: CountOr<BTreeMap<String, TenantRoles>>,
    pub tenant_roles: Option<RoleSources>,
    pub groups: CountOr<Vec<GroupName>>,
    pub group_system_roles: BTreeMap<String, Vec<GroupName>>,
    pub created_at: Time,
    pub first_login_at: Option<Time>,
    pub last_login_at: Option<Time>,
    pub show_getting_started: bool,
    /// Always null.
    pub password_hash: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateUser {
    pub username: New<Username>,
    pub password: Credential,
    /// `default` or `sys_admin`.
    pub role: Option<String>,
}

/// Exactly one field is required.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateUser {
    pub password: Option<Credential>,
    pub role: Option<String>,
    pub show_getting_started: Option<bool>,
}

string_enum! {
    Activation { Activate = "activate", Deactivate = "deactivate", }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ActivateUser {
    pub action: Activation,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UserGroup {
    pub name: GroupName,
    pub ldap_dn: Option<String>,
    /// The group of the OpenID Connect provider whose members join this group when they log in.
    pub oidc_group: Option<String>,
    pub role: String,
    pub tenants: CountOr<BTreeMap<String, String>>,
    pub users: CountOr<Vec<Username>>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreateUserGroup {
    pub group_name: New<GroupName>,
    pub role: Option<String>,
    pub ldap_group_dn: Option<String>,
    pub oidc_group: Option<String>,
}

/// At least one field is required.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UpdateUserGroup {
    pub role: Option<String>,
    /// An empty string removes the mapping.
    pub oidc_group: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GroupMembership {
    pub group_name: GroupName,
    pub username: Username,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Tenant {
    pub name: TenantName,
    pub groups: CountOr<BTreeMap<String, String>>,
    pub users: CountOr<BTreeMap<String, TenantRoles>>,
    pub user_roles: Option<RoleSources>,
    /// Always null, like the remaining fields, because tenants have no broker accounts.
    pub rabbitmq_vhost: Option<String>,
    pub rabbitmq_username: Option<String>,
    pub rabbitmq_password: Option<Credential>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateTenant {
    /// Must be empty.
    pub rabbitmq_password: Credential,
}

/// The role of either a user or a group in a tenant.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TenantMembership {
    pub tenant_name: TenantName,
    pub username: Option<Username>,
    pub group_name: Option<GroupName>,
    pub role: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    pub id: TokenId,
    pub username: Username,
    /// Complete only in the response that creates the token.
    pub value: String,
    /// The role that the token is limited to, or else its user's system role.
    pub role: String,
    /// The tenant that the token is limited to.
    pub tenant_name: Option<TenantName>,
    pub description: Option<String>,
    pub expiration_date: Option<Time>,
    pub last_used: Option<Time>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateToken {
    pub description: Option<String>,
    /// `YYYY-MM-DD HH:MM` in UTC, or a relative time such as `+10h`.
    pub expiration_date: Option<String>,
    /// Limits the token to this tenant.
    pub tenant_name: Option<TenantName>,
    /// Limits the token to this role in `tenant_name`. The default is the user's highest role there.
    pub role: Option<TenantRole>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Permission {
    pub role: String,
    pub permission: String,
}

/// The settings for LDAP logins. An empty string means unset.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Ldap {
    pub ldap_server: Option<String>,
    pub ldap_ca_cert: Option<String>,
    pub ldap_username: Option<String>,
    #[serde(skip_serializing)]
    pub ldap_password: Option<Credential>,
    pub ldap_domain: Option<String>,
    pub ldap_base_dn: Option<String>,
    pub ldap_dn_extra: Option<String>,
    pub ldap_group_dn: Option<String>,
    pub ldap_bind_format: Option<String>,
    pub ldap_user_filter: Option<String>,
    pub ldap_group_member_filter: Option<String>,
    pub ldap_attribute_uid: Option<String>,
    pub ldap_attribute_group_membership: Option<String>,
    pub ldap_is_active_directory: Option<bool>,
    #[schemars(range(min = 0))]
    pub ldap_nested_levels: Option<i32>,
    /// The hours after a user's last login at which their new tokens expire at the latest. The default is 168.
    #[schemars(range(min = 1))]
    pub ldap_token_hours: Option<i32>,
}

/// The link between an account and an LDAP entry.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LdapLink {
    pub username: Username,
    /// The permanent ID of the entry.
    pub subject: String,
}
