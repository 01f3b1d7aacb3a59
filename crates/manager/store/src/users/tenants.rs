//! Tenants, and the roles of users and groups in them.

use crate::catalog::file_cleanups::{ResourceWithFiles, reject_pending_cleanup};
use crate::executions::execution_states::ENDED;
use crate::{Store, StoreError, WritableCluster, WritableTenant};
use conclave_model::{GroupName, TenantName, Username};

/// A user or group that has a role in a tenant, identified by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Member<'a> {
    /// A user. The name is case-insensitive.
    User(&'a Username),
    /// All members of a group.
    Group(&'a GroupName),
}

impl Member<'_> {
    /// Returns the membership table and its member column.
    fn table_and_column(self) -> (&'static str, &'static str) {
        match self {
            Self::User(_) => ("tenant_users", "user_id"),
            Self::Group(_) => ("tenant_groups", "group_id"),
        }
    }
}

impl std::fmt::Display for Member<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::User(name) => write!(f, "user `{name}`"),
            Self::Group(name) => write!(f, "group `{name}`"),
        }
    }
}

/// The tables of the resources that users create. Foreign keys protect the rest, but only when the deletion is tried.
const RESOURCE_TABLES: [&str; 10] = [
    "blueprints",
    "blueprints_filters",
    "deployment_groups",
    "deployments",
    "deployments_filters",
    "plugins",
    "secrets",
    "secrets_providers",
    "sites",
    "webhooks",
];

impl Store {
    /// Returns whether a tenant exists.
    pub async fn tenant_exists(&self, name: &TenantName) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT EXISTS (SELECT FROM tenants WHERE name = $1)";
        let found = client.read_one(sql, &[&name]).await?;
        Ok(found.get(0))
    }

    /// Creates a tenant.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the name is taken.
    pub async fn tenant_create(&self, cluster: &WritableCluster, name: &TenantName) -> Result<(), StoreError> {
        let mut client = self.writer(cluster).await?;
        let transaction = client.transaction().await?;
        transaction
            .write("INSERT INTO tenants (name) VALUES ($1)", &[&name])
            .await?;
        reject_pending_cleanup(&transaction, &ResourceWithFiles::Tenant { id: name.to_string() }).await?;
        transaction.commit().await
    }

    /// Deletes an empty tenant.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the tenant does not exist; [`StoreError::Conflict`] if it has members or resources.
    pub async fn tenant_delete(&self, cluster: &WritableCluster, name: &TenantName) -> Result<(), StoreError> {
        let mut client = self.writer(cluster).await?;
        let transaction = client.transaction().await?;
        // A member that is added after the check would be deleted with the tenant.
        transaction
            .read("SELECT FROM tenants WHERE name = $1 FOR UPDATE", &[&name])
            .await?;
        let members = "SELECT EXISTS (SELECT FROM tenant_users WHERE tenant_name = $1)
            OR EXISTS (SELECT FROM tenant_groups WHERE tenant_name = $1)";
        let row = transaction.read_one(members, &[&name]).await?;
        if row.get(0) {
            return Err(StoreError::Conflict(format!(
                "tenant `{name}` has users or groups: remove them first"
            )));
        }
        let not_empty = || {
            StoreError::Conflict(format!(
                "tenant `{name}` is not empty: delete its deployments, blueprints, webhooks and other resources first"
            ))
        };
        let is_used = RESOURCE_TABLES.map(|table| format!("EXISTS (SELECT FROM {table} WHERE tenant_name = $1)"));
        let has_resources = format!("SELECT {}", is_used.join(" OR "));
        if transaction.read_one(&has_resources, &[&name]).await?.get(0) {
            return Err(not_empty());
        }
        // Finished executions without a deployment, such as the upload of a deleted blueprint, are deleted with the
        // tenant.
        let ended = format!(
            "DELETE FROM executions WHERE tenant_name = $1 AND deployment_row_id IS NULL
                AND status IN {ENDED}"
        );
        transaction.write(&ended, &[&name]).await?;
        let deleted = transaction
            .execute("DELETE FROM tenants WHERE name = $1", &[&name])
            .await
            .map_err(|error| match StoreError::from_write(error) {
                StoreError::Conflict(_) => not_empty(),
                other => other,
            })?;
        if deleted == 0 {
            return Err(StoreError::not_found("Tenant", name));
        }
        transaction.commit().await
    }

    /// Waits until no other request uploads to the tenant. The lock lasts until the request's transaction ends.
    ///
    /// # Errors
    /// Fails if the database is unavailable, or if the wait times out.
    pub async fn tenant_storage_lock(&self, tenant: &WritableTenant) -> Result<(), StoreError> {
        let mut client = self.writer(tenant).await?;
        let transaction = client.transaction().await?;
        crate::users::access::lock_id(&transaction, "storage", tenant.name()).await?;
        transaction.commit().await
    }

    /// Assigns a role in a tenant to a user or group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the tenant, user or group does not exist; [`StoreError::Conflict`] if the member
    /// already has a role there.
    pub async fn member_add(&self, by: &WritableTenant, member: Member<'_>, role: &str) -> Result<(), StoreError> {
        let tenant = by.name();
        let id = self.member_id(tenant, member).await?;
        let (table, column) = member.table_and_column();
        let sql =
            format!("INSERT INTO {table} (tenant_name, {column}, role) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING");
        let added = self.writer(by).await?.write(&sql, &[&tenant, &id, &role]).await?;
        match added {
            0 => Err(StoreError::Conflict(format!(
                "{member} is already associated with tenant `{tenant}`"
            ))),
            _ => Ok(()),
        }
    }

    /// Changes the role of a tenant member.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the tenant, user or group does not exist, or if the user or group is not a member.
    pub async fn member_update(&self, by: &WritableTenant, member: Member<'_>, role: &str) -> Result<(), StoreError> {
        let tenant = by.name();
        let id = self.member_id(tenant, member).await?;
        let (table, column) = member.table_and_column();
        let sql = format!("UPDATE {table} SET role = $3 WHERE tenant_name = $1 AND {column} = $2");
        let updated = self.writer(by).await?.execute(&sql, &[&tenant, &id, &role]).await;
        found(updated, tenant, member)
    }

    /// Removes a member from a tenant.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the tenant, user or group does not exist, or if the user or group is not a member.
    pub async fn member_remove(&self, by: &WritableTenant, member: Member<'_>) -> Result<(), StoreError> {
        let tenant = by.name();
        let id = self.member_id(tenant, member).await?;
        let (table, column) = member.table_and_column();
        let sql = format!("DELETE FROM {table} WHERE tenant_name = $1 AND {column} = $2");
        let removed = self.writer(by).await?.execute(&sql, &[&tenant, &id]).await;
        found(removed, tenant, member)
    }

    async fn member_id(&self, tenant: &TenantName, member: Member<'_>) -> Result<i32, StoreError> {
        if !self.tenant_exists(tenant).await? {
            return Err(StoreError::not_found("Tenant", tenant));
        }
        match member {
            Member::User(name) => self.user_id(name).await,
            Member::Group(name) => self.user_group_id(name).await,
        }
    }
}

fn found(
    changed: Result<u64, tokio_postgres::Error>,
    tenant: &TenantName,
    member: Member<'_>,
) -> Result<(), StoreError> {
    match changed.map_err(StoreError::from_write)? {
        0 => Err(StoreError::NotFound(format!("{member} in tenant `{tenant}`"))),
        _ => Ok(()),
    }
}
