//! Users.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::{Store, StoreError};

/// A user as authentication needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRow {
    /// Row id; 0 is the first administrator.
    pub id: i32,
    /// As it was created.
    pub username: String,
    /// PHC string, or the name of the identity provider that knows the password.
    pub password_hash: String,
    /// System roles: its own, and those of its groups.
    pub roles: Vec<String>,
    /// Whether it may log in.
    pub active: bool,
    /// Where wrong passwords came from lately: a password that was right a moment ago is looked at again there, and counted.
    pub doubted_from: Vec<IpAddr>,
    /// Roles by tenant, its own and those of its groups.
    pub tenants: BTreeMap<String, Vec<String>>,
    /// Whether a permission is held, by its name and then by role, where administrators have changed that.
    pub permission_changes: serde_json::Value,
}

/// What is changed of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UserChange {
    /// The password, as a PHC string.
    Password(String),
    /// Its system role.
    Role(String),
    /// Whether the console shows it the first steps.
    GettingStarted(bool),
}

pub(crate) const USER: &str = "u.id, u.username, u.password_hash,
    u.role || ARRAY(SELECT g.role FROM user_group_members m JOIN user_groups g ON g.id = m.group_id WHERE m.user_id = u.id),
    u.active, ARRAY(SELECT a.source FROM login_attempts a WHERE a.user_id = u.id AND a.forgotten_at > now()),
    (SELECT coalesce(jsonb_object_agg(t.tenant_name, t.roles), '{}') FROM (
        SELECT r.tenant_name, jsonb_agg(DISTINCT r.role) AS roles FROM tenant_roles r WHERE r.user_id = u.id GROUP BY r.tenant_name) t),
    (SELECT coalesce(jsonb_object_agg(c.permission, c.roles), '{}') FROM (
        SELECT permission, jsonb_object_agg(role, is_held) AS roles FROM permission_changes GROUP BY permission) c)";

pub(crate) fn user(row: &tokio_postgres::Row) -> UserRow {
    let tenants: serde_json::Value = row.get(6);
    UserRow {
        id: row.get(0),
        username: row.get(1),
        password_hash: row.get(2),
        roles: row.get(3),
        active: row.get(4),
        doubted_from: row.get(5),
        permission_changes: row.get(7),
        tenants: serde_json::from_value(tenants).unwrap_or_default(),
    }
}

impl Store {
    /// The user of this name, whatever its capitals.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn user_find(&self, username: &str) -> Result<Option<UserRow>, StoreError> {
        let client = self.client().await?;
        let sql = format!("SELECT {USER} FROM users u WHERE lower(u.username) = lower($1)");
        let row = client.query_opt(&sql, &[&username]).await;
        let row = row.map_err(StoreError::reading)?;
        Ok(row.as_ref().map(user))
    }

    /// Creates the first administrator, user 0, unless it is there.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn admin_bootstrap(&self, password_hash: &str) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "INSERT INTO users (id, username, password_hash, role) VALUES (0, 'admin', $1, 'sys_admin')
            ON CONFLICT DO NOTHING";
        client
            .execute(sql, &[&password_hash])
            .await
            .map_err(StoreError::writing)?;
        Ok(())
    }

    /// Creates a user.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the name is taken.
    pub async fn user_create(&self, username: &str, password_hash: &str, role: &str) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "INSERT INTO users (username, password_hash, role) VALUES ($1, $2, $3)";
        client
            .execute(sql, &[&username, &password_hash, &role])
            .await
            .map_err(StoreError::writing)?;
        Ok(())
    }

    /// The row id of a user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn user_id(&self, username: &str) -> Result<i32, StoreError> {
        let sql = "SELECT id FROM users WHERE lower(username) = lower($1)";
        let row = self.client().await?.query_opt(sql, &[&username]).await;
        let row = row.map_err(StoreError::reading)?;
        Ok(row.ok_or_else(|| StoreError::unknown("User", username))?.get(0))
    }

    /// Changes a user.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn user_update(&self, id: i32, change: &UserChange) -> Result<(), StoreError> {
        let client = self.client().await?;
        let set = |column| format!("UPDATE users SET {column} = $2 WHERE id = $1");
        let changed = match change {
            UserChange::Password(hash) => client.execute(&set("password_hash"), &[&id, hash]).await,
            UserChange::Role(role) => client.execute(&set("role"), &[&id, role]).await,
            UserChange::GettingStarted(shown) => client.execute(&set("show_getting_started"), &[&id, shown]).await,
        };
        match changed.map_err(StoreError::writing)? {
            0 => Err(StoreError::unknown("User", id)),
            _ => Ok(()),
        }
    }

    /// Lets a user log in, or no more. Whether that was not so already.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn user_activate(&self, id: i32, active: bool) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "UPDATE users SET active = $2 WHERE id = $1 AND active <> $2";
        let changed = client.execute(sql, &[&id, &active]).await;
        Ok(changed.map_err(StoreError::writing)? > 0)
    }

    /// Deletes a user that owns nothing and is in no tenant or group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], or [`StoreError::InUse`] with the reason.
    pub async fn user_delete(&self, id: i32) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        // Locked, so that nobody is made a member meanwhile.
        let sql = "SELECT username,
                ARRAY(SELECT 'the tenant ' || t.tenant_name FROM tenant_users t WHERE t.user_id = u.id
                    UNION ALL SELECT 'the group ' || g.name FROM user_group_members m JOIN user_groups g ON g.id = m.group_id
                        WHERE m.user_id = u.id)
            FROM users u WHERE id = $1 FOR UPDATE";
        let row = transaction.query_opt(sql, &[&id]).await.map_err(StoreError::reading)?;
        let row = row.ok_or_else(|| StoreError::unknown("User", id))?;
        let (username, memberships): (String, Vec<String>) = (row.get(0), row.get(1));
        if !memberships.is_empty() {
            return Err(StoreError::InUse(format!(
                "user `{username}` is still in {}: remove it from there first",
                memberships.join(", ")
            )));
        }
        let deleted = transaction.execute("DELETE FROM users WHERE id = $1", &[&id]).await;
        deleted.map_err(|error| match StoreError::writing(error) {
            StoreError::Conflict(_) => StoreError::InUse(format!(
                "user `{username}` owns resources: delete them first, or deactivate the user"
            )),
            other => other,
        })?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}
