//! Users.

pub(crate) mod access;
pub(crate) mod audit;
pub(crate) mod authority;
pub(crate) mod external_identities;
pub(crate) mod identity_providers;
pub(crate) mod ldap_accounts;
pub(crate) mod limited_accounts;
pub(crate) mod logins;
pub(crate) mod tenants;
pub(crate) mod tokens;
pub(crate) mod user_groups;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::connection::Transaction;
use crate::users::authority::Bookkeeping;
use crate::{AccountOwner, RequestPreconditions, Store, StoreError, WritableAccount, WritableCluster};
use conclave_model::{TenantName, TenantRole, Username};

/// The fields of a user that authentication needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRow {
    /// Row ID. The initial administrator has ID 0.
    pub id: i32,
    /// User name, with its original capitalization.
    pub username: Username,
    /// PHC string, or the name of the identity provider that verifies the password.
    pub password_hash: String,
    /// System roles, including those of the user's groups.
    pub roles: Vec<String>,
    /// Whether the user may log in.
    pub active: bool,
    /// Addresses with recent failed logins. Logins from them bypass the password cache, so that each attempt is
    /// verified and counted.
    pub failed_login_addresses: Vec<IpAddr>,
    /// Roles by tenant, including those of the user's groups.
    pub tenants: BTreeMap<TenantName, Vec<String>>,
    /// Permission overrides that administrators have set: whether a permission is granted, by permission name and then
    /// by role.
    pub permission_changes: serde_json::Value,
    /// The number of times that the user's sessions and tokens were revoked.
    pub revocations: i32,
    /// The owner, if this is a limited account. `roles` and `tenants` are then already limited.
    pub owner: Option<AccountOwner>,
}

/// Who verifies the identity of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccountSource {
    /// The manager, by a stored password.
    Local,
    Ldap,
    /// The OpenID Connect provider. No password works for such a user.
    Oidc,
}

impl AccountSource {
    /// Returns the name of the source. An external user has it in place of a password hash.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Ldap => "ldap",
            Self::Oidc => "oidc",
        }
    }
}

impl UserRow {
    pub fn source(&self) -> AccountSource {
        let mut external = [AccountSource::Ldap, AccountSource::Oidc].into_iter();
        let found = external.find(|source| self.password_hash == source.name());
        found.unwrap_or(AccountSource::Local)
    }
}

/// A change to a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UserChange {
    /// The password, as a PHC string. Changing it revokes the user's sessions and tokens.
    Password(String),
    /// Whether the console shows the getting-started guide to the user.
    GettingStarted(bool),
}

/// The columns for [`user_from_row`]. A limited account is read with the state and the roles of its owner.
pub(crate) const USER_COLUMNS: &str = "u.id, u.username, u.password_hash, u.revocations, u.limit_tenant, u.limit_role,
    (SELECT o.username FROM users o WHERE o.id = u.limit_owner_id) AS limit_owner,
    coalesce((SELECT o.active FROM users o WHERE o.id = u.limit_owner_id), u.active) AS active,
    coalesce((SELECT o.role FROM users o WHERE o.id = u.limit_owner_id), u.role)
        || ARRAY(SELECT g.role FROM user_group_members m JOIN user_groups g ON g.id = m.group_id
            WHERE m.user_id = coalesce(u.limit_owner_id, u.id)) AS roles,
    ARRAY(SELECT a.source FROM login_attempts a
        WHERE a.user_id = u.id AND a.forgotten_at > now()) AS failed_login_addresses,
    (SELECT coalesce(jsonb_object_agg(t.tenant_name, t.roles), '{}') FROM (
        SELECT r.tenant_name, jsonb_agg(DISTINCT r.role) AS roles FROM tenant_roles r
        WHERE r.user_id = coalesce(u.limit_owner_id, u.id)
        GROUP BY r.tenant_name) t) AS tenants,
    (SELECT coalesce(jsonb_object_agg(c.permission, c.roles), '{}') FROM (
        SELECT permission, jsonb_object_agg(role, is_held) AS roles FROM permission_changes GROUP BY permission) c)
            AS permission_changes";

pub(crate) fn user_from_row(row: &tokio_postgres::Row) -> UserRow {
    let tokio_postgres::types::Json(tenants) = row.get("tenants");
    let user = from_row! { row => UserRow,
        id, username, password_hash, roles, active, failed_login_addresses, permission_changes, revocations,
        tenants: tenants, owner: None
    };
    match row.get::<_, Option<Username>>("limit_owner") {
        Some(owner) => user.limited_to(
            owner,
            row.get("limit_tenant"),
            TenantRole::from_name(row.get("limit_role")),
        ),
        None => user,
    }
}

impl Store {
    /// Returns the user or limited account with this name, ignoring case.
    pub async fn user_find(&self, username: &Username) -> Result<Option<UserRow>, StoreError> {
        let client = self.client().await?;
        let sql = format!("SELECT {USER_COLUMNS} FROM users u WHERE lower(u.username) = lower($1)");
        let row = client.read_opt(&sql, &[&username]).await?;
        Ok(row.as_ref().map(user_from_row))
    }

    /// Like [`Self::user_find`], and also returns the preconditions for a request in `tenant`.
    pub async fn user_find_for_request(
        &self,
        username: &Username,
        tenant: Option<&TenantName>,
    ) -> Result<Option<(UserRow, RequestPreconditions)>, StoreError> {
        let preconditions = RequestPreconditions::columns("$2::text");
        let sql = format!("SELECT {USER_COLUMNS}, {preconditions} FROM users u WHERE lower(u.username) = lower($1)");
        let row = self.client().await?.read_opt(&sql, &[&username, &tenant]).await?;
        Ok(row.map(|row| (user_from_row(&row), RequestPreconditions::from_row(&row))))
    }

    /// Creates the initial administrator, user 0, unless it exists.
    pub async fn admin_bootstrap(&self, password_hash: &str) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let sql = "WITH created AS (
                INSERT INTO users (id, username, password_hash, role) VALUES (0, 'admin', $1, 'sys_admin')
                ON CONFLICT DO NOTHING RETURNING id)
            INSERT INTO tenant_users (tenant_name, user_id, role) SELECT 'default_tenant', id, 'user' FROM created";
        client.write(sql, &[&password_hash]).await?;
        Ok(())
    }

    /// Returns the users who have a role in a tenant, directly or through a group, and the tenant's limited accounts
    /// that have a valid token.
    pub async fn tenant_users(&self, tenant: &TenantName) -> Result<Vec<UserRow>, StoreError> {
        let sql = format!(
            "SELECT {USER_COLUMNS} FROM users u WHERE u.id IN (
                SELECT user_id FROM tenant_roles WHERE tenant_name = $1
                UNION ALL SELECT l.id FROM users l JOIN tokens t ON t.limited_account_id = l.id
                    WHERE l.limit_tenant = $1 AND (t.expires_at IS NULL OR t.expires_at >= now()))"
        );
        let rows = self.client().await?.read(&sql, &[&tenant]).await?;
        Ok(rows.iter().map(user_from_row).collect())
    }

    /// Creates a user.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the name is taken.
    pub async fn user_create(
        &self,
        cluster: &WritableCluster,
        username: &Username,
        password_hash: &str,
        role: &str,
    ) -> Result<(), StoreError> {
        let client = self.writer(cluster).await?;
        let sql = "INSERT INTO users (username, password_hash, role) VALUES ($1, $2, $3)";
        client.write(sql, &[&username, &password_hash, &role]).await?;
        Ok(())
    }

    /// Returns the row ID of a user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the user does not exist.
    pub async fn user_id(&self, username: &Username) -> Result<i32, StoreError> {
        let sql = "SELECT id FROM users WHERE lower(username) = lower($1) AND limit_owner_id IS NULL";
        let row = self.client().await?.read_opt(sql, &[&username]).await?;
        Ok(row.ok_or_else(|| StoreError::not_found("User", username))?.get(0))
    }

    /// Updates a user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the user does not exist; [`StoreError::Forbidden`] if the caller's credential has
    /// been revoked meanwhile.
    pub async fn user_update(&self, account: &WritableAccount, change: &UserChange) -> Result<(), StoreError> {
        let id = account.user_id;
        let mut client = self.writer(account).await?;
        let transaction = client.transaction().await?;
        tokens::lock_account(&transaction, account).await?;
        match change {
            UserChange::Password(hash) => {
                // The account may have been linked to a provider since the caller has checked.
                let sql = "UPDATE users SET password_hash = $2 WHERE id = $1 AND password_hash <> 'oidc'";
                if transaction.write(sql, &[&id, hash]).await? == 0 {
                    return Err(StoreError::not_found("User", id));
                }
                tokens::revoke_all(&transaction, id).await?;
            }
            UserChange::GettingStarted(is_enabled) => {
                let sql = "UPDATE users SET show_getting_started = $2 WHERE id = $1";
                transaction.write(sql, &[&id, is_enabled]).await?;
            }
        }
        transaction.commit().await
    }

    /// Sets the system role of a user.
    pub async fn user_role_set(&self, cluster: &WritableCluster, id: i32, role: &str) -> Result<(), StoreError> {
        let client = self.writer(cluster).await?;
        match client
            .write("UPDATE users SET role = $2 WHERE id = $1", &[&id, &role])
            .await?
        {
            0 => Err(StoreError::not_found("User", id)),
            _ => Ok(()),
        }
    }

    /// Activates or deactivates a user. Returns whether the state changed.
    ///
    /// Both revoke the user's sessions and tokens, because the deactivation by an earlier release has kept them.
    pub async fn user_activate(&self, cluster: &WritableCluster, id: i32, active: bool) -> Result<bool, StoreError> {
        let mut client = self.writer(cluster).await?;
        let transaction = client.transaction().await?;
        // An administrator's decision replaces a suspension, which would end when the person returns to the directory.
        let sql = "WITH replaced AS (
                UPDATE external_identities SET is_suspended = false WHERE user_id = $1 AND is_suspended
                RETURNING user_id)
            UPDATE users SET active = $2 WHERE id = $1 AND (EXISTS (SELECT FROM replaced) OR active <> $2)";
        let is_changed = transaction.write(sql, &[&id, &active]).await? > 0;
        if is_changed {
            tokens::revoke_all(&transaction, id).await?;
        }
        transaction.commit().await?;
        Ok(is_changed)
    }

    /// Deletes a user who owns no resources and is not in any tenant or group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the user does not exist; [`StoreError::InUse`] with the reason why the user cannot
    /// be deleted.
    pub async fn user_delete(&self, cluster: &WritableCluster, id: i32) -> Result<(), StoreError> {
        let mut client = self.writer(cluster).await?;
        let transaction = client.transaction().await?;
        // The row lock prevents the user from being added to a tenant or group in the meantime.
        transaction
            .read("SELECT FROM users WHERE id = $1 FOR UPDATE", &[&id])
            .await?;
        let sql = "SELECT username,
                ARRAY(SELECT 'the tenant ' || t.tenant_name FROM tenant_users t WHERE t.user_id = u.id
                    UNION ALL SELECT 'the group ' || g.name
                        FROM user_group_members m JOIN user_groups g ON g.id = m.group_id
                        WHERE m.user_id = u.id)
            FROM users u WHERE id = $1";
        let row = transaction.read_opt(sql, &[&id]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("User", id))?;
        let username: String = row.get(0);
        let memberships: Vec<String> = row.get(1);
        if !memberships.is_empty() {
            return Err(StoreError::InUse(format!(
                "user `{username}` is still in {}: remove it from there first",
                memberships.join(", ")
            )));
        }
        let owned = owned_resources(&transaction, id).await?;
        if !owned.is_empty() {
            return Err(StoreError::InUse(format!(
                "user `{username}` owns resources ({}): delete them first, or deactivate the user",
                owned.join("; ")
            )));
        }
        transaction.write("DELETE FROM users WHERE id = $1", &[&id]).await?;
        transaction.commit().await
    }
}

/// Describes the rows that keep a user or its limited accounts from being deleted: for each table, the first few names.
async fn owned_resources(transaction: &Transaction<'_>, user: i32) -> Result<Vec<String>, StoreError> {
    let references = "SELECT c.conrelid::regclass::text AS table_name, quote_ident(a.attname) AS column_name,
            (SELECT quote_ident(min(n.attname)) FROM pg_attribute n
                WHERE n.attrelid = c.conrelid AND n.attname IN ('id', 'key', 'name')) AS label
        FROM pg_constraint c JOIN pg_attribute a ON a.attrelid = c.conrelid AND a.attnum = c.conkey[1]
        WHERE c.confrelid = 'users'::regclass AND c.confdeltype IN ('a', 'r') ORDER BY 1";
    let mut owned = Vec::new();
    for reference in transaction.read(references, &[]).await? {
        let table: String = reference.get("table_name");
        let column: String = reference.get("column_name");
        let label = reference
            .get::<_, Option<String>>("label")
            .unwrap_or_else(|| "'unnamed'".into());
        let sql = format!(
            "SELECT {label}::text AS name FROM {table}
            WHERE {column} = ANY(ARRAY(SELECT id FROM users WHERE id = $1 OR limit_owner_id = $1)) LIMIT 4"
        );
        let rows = transaction.read(&sql, &[&user]).await?;
        let mut names: Vec<String> = rows.iter().map(|row| row.get("name")).collect();
        names.iter_mut().skip(3).for_each(|name| *name = "and more".into());
        owned.extend((!names.is_empty()).then(|| format!("{}: {}", table.replace('_', " "), names.join(", "))));
    }
    Ok(owned)
}
