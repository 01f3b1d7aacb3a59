//! User groups.

use crate::{Store, StoreError, WritableCluster};
use conclave_model::{GroupName, Username};

impl Store {
    /// Creates a group.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the name or the LDAP group is taken, in any case of its letters.
    pub async fn user_group_create(
        &self,
        cluster: &WritableCluster,
        name: &GroupName,
        role: &str,
        ldap_dn: Option<&str>,
    ) -> Result<(), StoreError> {
        let client = self.writer(cluster).await?;
        let sql = "SELECT name FROM user_groups WHERE lower(name) = lower($1) OR lower(ldap_dn) = lower($2) LIMIT 1";
        if let Some(row) = client.read_opt(sql, &[&name, &ldap_dn]).await? {
            let existing: &str = row.get("name");
            return Err(StoreError::Conflict(format!(
                "a group with this name or LDAP group already exists: `{existing}`"
            )));
        }
        let sql = "INSERT INTO user_groups (name, role, ldap_dn) VALUES ($1, $2, $3)";
        client.write(sql, &[&name, &role, &ldap_dn]).await.map(drop)
    }

    /// Returns a group's name as it is stored.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist.
    pub async fn user_group_name(&self, name: &GroupName) -> Result<GroupName, StoreError> {
        Ok(self.user_group_row(name).await?.get("name"))
    }

    /// Changes the system role of a group, and therefore of its members.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist.
    pub async fn user_group_update(
        &self,
        cluster: &WritableCluster,
        name: &GroupName,
        role: &str,
    ) -> Result<(), StoreError> {
        let sql = "UPDATE user_groups SET role = $2 WHERE name = $1";
        let updated = self.writer(cluster).await?.write(sql, &[&name, &role]).await?;
        match updated {
            0 => Err(StoreError::not_found("Group", name)),
            _ => Ok(()),
        }
    }

    /// Maps a group to a group of the OpenID Connect provider, or to none. If that changes the mapping, the provider's
    /// users leave the group until they log in again.
    pub async fn user_group_map(
        &self,
        cluster: &WritableCluster,
        name: &GroupName,
        oidc_group: Option<&str>,
    ) -> Result<(), StoreError> {
        let sql = "WITH changed AS (
                UPDATE user_groups SET oidc_group = $2 WHERE name = $1 AND oidc_group IS DISTINCT FROM $2 RETURNING id)
            DELETE FROM user_group_members m USING changed g, external_identities i
            WHERE m.group_id = g.id AND m.user_id = i.user_id AND i.issuer <> 'ldap'";
        self.writer(cluster)
            .await?
            .write(sql, &[&name, &oidc_group])
            .await
            .map(drop)
    }

    /// Deletes a group that has no members and is not in any tenant.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist; [`StoreError::InUse`] if it has members or is in a tenant.
    pub async fn user_group_delete(&self, cluster: &WritableCluster, name: &GroupName) -> Result<(), StoreError> {
        let in_use = || StoreError::InUse(format!("group `{name}` has users or is in tenants: remove them first"));
        let client = self.writer(cluster).await?;
        let has_members = "SELECT FROM user_groups g WHERE name = $1
            AND (EXISTS (SELECT FROM user_group_members WHERE group_id = g.id)
                OR EXISTS (SELECT FROM tenant_groups WHERE group_id = g.id))";
        if client.read_opt(has_members, &[&name]).await?.is_some() {
            return Err(in_use());
        }
        match client.write("DELETE FROM user_groups WHERE name = $1", &[&name]).await {
            Ok(0) => Err(StoreError::not_found("Group", name)),
            Ok(_) => Ok(()),
            Err(StoreError::Conflict(_)) => Err(in_use()),
            Err(other) => Err(other),
        }
    }

    /// Adds a user to a group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the user or group does not exist; [`StoreError::Conflict`] if the user is already a
    /// member.
    pub async fn user_group_add(
        &self,
        cluster: &WritableCluster,
        group: &GroupName,
        username: &Username,
    ) -> Result<(), StoreError> {
        let group_id = self.user_group_id(group).await?;
        let user_id = self.user_id(username).await?;
        let sql = "INSERT INTO user_group_members (group_id, user_id) VALUES ($1, $2) ON CONFLICT DO NOTHING";
        let added = self.writer(cluster).await?.write(sql, &[&group_id, &user_id]).await?;
        match added {
            0 => Err(StoreError::Conflict(format!(
                "user `{username}` is already associated with group `{group}`"
            ))),
            _ => Ok(()),
        }
    }

    /// Removes a user from a group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the user or group does not exist, or if the user is not a member.
    pub async fn user_group_remove(
        &self,
        cluster: &WritableCluster,
        group: &GroupName,
        username: &Username,
    ) -> Result<(), StoreError> {
        let group_id = self.user_group_id(group).await?;
        let user_id = self.user_id(username).await?;
        let sql = "DELETE FROM user_group_members WHERE group_id = $1 AND user_id = $2";
        let removed = self.writer(cluster).await?.write(sql, &[&group_id, &user_id]).await?;
        match removed {
            0 => Err(StoreError::NotFound(format!("user `{username}` in group `{group}`"))),
            _ => Ok(()),
        }
    }

    pub(crate) async fn user_group_id(&self, name: &GroupName) -> Result<i32, StoreError> {
        Ok(self.user_group_row(name).await?.get("id"))
    }

    /// Finds a group regardless of case. An exact match comes first, because earlier releases allowed names that
    /// differ only in case.
    async fn user_group_row(&self, name: &GroupName) -> Result<tokio_postgres::Row, StoreError> {
        let sql = "SELECT id, name FROM user_groups WHERE lower(name) = lower($1) ORDER BY name <> $1, id LIMIT 1";
        let row = self.client().await?.read_opt(sql, &[&name]).await?;
        row.ok_or_else(|| StoreError::not_found("Group", name))
    }
}
