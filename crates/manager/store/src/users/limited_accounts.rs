//! The accounts as which limited tokens act (docs/security/permissions.md#limited-tokens).
//!
//! Executions, schedules, policies and webhooks keep the row of their creator and use its current rights. Because a
//! limited token has its own row, all of them obey its limit without storing it.

use std::collections::BTreeMap;

use conclave_model::{TenantName, TenantRole, TokenId, Username};

use crate::connection::Transaction;
use crate::{StoreError, UserRow};

/// The one tenant of a limited token, and its highest role there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenLimit {
    pub tenant: TenantName,
    pub role: TenantRole,
}

/// The user to whom a limited account belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountOwner {
    pub username: Username,
    /// The only tenant in which the account can have a role.
    pub tenant: TenantName,
    /// The owner's system roles, and the owner's roles in `tenant`.
    pub roles: Vec<String>,
}

impl UserRow {
    /// Returns the user's highest role in a tenant. A system administrator manages every tenant.
    pub fn highest_role(&self, tenant: &TenantName) -> Option<TenantRole> {
        if self.roles.iter().any(|role| role == "sys_admin") {
            return Some(TenantRole::Manager);
        }
        let names = self.tenants.get(tenant)?;
        names.iter().filter_map(|name| TenantRole::from_name(name)).max()
    }

    /// Reduces the roles of `owner`, which this row has been read with, to the lower of the limit and the owner's role.
    pub(crate) fn limited_to(mut self, owner: Username, tenant: TenantName, limit: Option<TenantRole>) -> Self {
        let role = self.highest_role(&tenant).min(limit);
        let mut owner_roles = self.roles;
        owner_roles.extend(self.tenants.remove(&tenant).unwrap_or_default());
        Self {
            roles: vec!["default".to_owned()],
            tenants: BTreeMap::from_iter(role.map(|role| (tenant.clone(), vec![role.to_string()]))),
            owner: Some(AccountOwner {
                username: owner,
                tenant,
                roles: owner_roles,
            }),
            ..self
        }
    }
}

/// Returns the row ID of the account that all tokens of `owner` with this limit share. The caller must have locked the
/// owner's row.
pub(crate) async fn find_or_create(
    transaction: &Transaction<'_>,
    owner: i32,
    limit: &TokenLimit,
    token: &TokenId,
) -> Result<i32, StoreError> {
    let role = limit.role.as_str();
    let find = "SELECT id FROM users WHERE limit_owner_id = $1 AND limit_tenant = $2 AND limit_role = $3";
    if let Some(row) = transaction.read_opt(find, &[&owner, &limit.tenant, &role]).await? {
        return Ok(row.get("id"));
    }
    // Basic authentication cannot carry a name with a colon. The names of tenants can differ only in case, but those of
    // users cannot, so a name that is taken gets the token's ID as a suffix.
    let create = "INSERT INTO users (username, password_hash, active, limit_owner_id, limit_tenant, limit_role)
        SELECT CASE WHEN EXISTS (SELECT FROM users WHERE lower(username) = lower(n.name))
                THEN n.name || ':' || $4::text ELSE n.name END,
            '', false, o.id, $2::text, $3::text
        FROM users o, concat_ws(':', o.username, $2::text, $3::text) n (name) WHERE o.id = $1
        RETURNING id";
    let row = transaction
        .write_one(create, &[&owner, &limit.tenant, &role, token])
        .await?;
    Ok(row.get("id"))
}
