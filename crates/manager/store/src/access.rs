//! Who sees what belongs to tenants, and who changes it: every query about such things takes its condition from here.
//!
//! Whoever has a role in a tenant sees what is in it. What is `private` is seen by its owner and by those who manage the tenant alone, what is
//! `global` by everybody. A thing is changed from within its own tenant only, by those who see it. What belongs to a deployment, such as its
//! nodes and executions, is seen by those who see the deployment; what was done with it is not for other tenants.

use serde_json::Value;

use crate::connection::Transaction;
use crate::list::{ListQuery, conditions};
use crate::{Reader, Resource, Store, StoreError};

/// How widely something is seen; from narrow to wide.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Visibility(Width);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Width {
    Private,
    #[default]
    Tenant,
    Global,
}

impl Visibility {
    /// By its owner, and by those who manage the tenant.
    pub const PRIVATE: Self = Self(Width::Private);
    /// By all of the tenant.
    pub const TENANT: Self = Self(Width::Tenant);

    /// By all tenants. Few may make such things: a `Principal` asks that and alone calls this, which `clippy.toml` sees to.
    #[must_use]
    pub const fn global() -> Self {
        Self(Width::Global)
    }

    /// Whether all tenants see it.
    #[must_use]
    pub fn is_global(self) -> bool {
        self.0 == Width::Global
    }

    /// As the API names it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self.0 {
            Width::Private => "private",
            Width::Tenant => "tenant",
            Width::Global => "global",
        }
    }

    pub(crate) fn stored(text: &str) -> Self {
        match text {
            "tenant" => Self(Width::Tenant),
            "global" => Self(Width::Global),
            _ => Self(Width::Private),
        }
    }
}

impl std::fmt::Display for Visibility {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Whose objects somebody looks at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TenantScope {
    /// Everybody's. For who manages all tenants, and for what belongs to none.
    All,
    /// What this user sees from these tenants.
    Seen {
        /// By name.
        tenants: Vec<String>,
        /// By name.
        user: String,
    },
}

impl From<&Reader> for TenantScope {
    fn from(reader: &Reader) -> Self {
        Self::Seen {
            tenants: vec![reader.tenant.clone()],
            user: reader.user.clone(),
        }
    }
}

/// Whose visibility decides about the objects of a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    /// Nobody's: they belong to no tenant.
    None,
    /// Their own.
    Own,
    /// That of the deployment which this column names.
    Deployment(&'static str),
    /// That of the blueprint which this column names.
    Blueprint(&'static str),
    /// That of what the execution was about which this column names. Other tenants never see them.
    Execution(&'static str),
}

impl Guard {
    /// The condition that somebody sees a row of a view. `tenants` and `user` are the SQL of what the name of a tenant of his equals, and of his name.
    pub(crate) fn condition(self, view: &str, tenants: &str, user: &str) -> String {
        let within = format!("{view}.tenant_name = {tenants}");
        let unless_hidden = |table: &str, column: &str| {
            format!(
                "({view}.visibility = 'global' OR {within})
                AND ({view}.tenant_name, coalesce({view}.{column}, '')) NOT IN (SELECT h.tenant_name, h.id FROM {} h)",
                hidden(table, user)
            )
        };
        match self {
            Self::None => "true".to_owned(),
            Self::Own => seen(view, &format!("{view}.created_by"), tenants, user),
            Self::Deployment(column) => unless_hidden("deployments", column),
            Self::Blueprint(column) => unless_hidden("blueprints", column),
            Self::Execution(column) => format!(
                "{within} AND {view}.{column}_uuid NOT IN (
                    SELECT x.id FROM {} h JOIN executions x ON x.deployment_row_id = h.row_id
                    UNION ALL SELECT x.id FROM {} h JOIN executions x
                        ON x.deployment_row_id IS NULL AND x.tenant_name = h.tenant_name AND x.blueprint_id = h.id)",
                hidden("deployments", user),
                hidden("blueprints", user)
            ),
        }
    }
}

/// The condition that somebody sees a row. `owner` is the SQL of its owner's name; see [`Guard::condition`] for the others.
fn seen(row: &str, owner: &str, tenants: &str, user: &str) -> String {
    format!(
        "({row}.visibility = 'global' OR {row}.tenant_name = {tenants} AND ({row}.visibility <> 'private' OR {owner} = {user}
            OR {row}.tenant_name = ANY{}))",
        managed(user)
    )
}

/// The same for a row of a table, by somebody who is in one tenant.
pub(crate) fn seen_row(row: &str, tenant: &str, user: &str) -> String {
    let owner = format!("(SELECT o.username FROM users o WHERE o.id = {row}.created_by)");
    seen(row, &owner, &format!("{tenant}::text"), user)
}

/// The tenants whose private things somebody sees, as an array that is made when it is first needed.
fn managed(user: &str) -> String {
    format!("((SELECT tenants_managed_by({user}))::text[])")
}

/// The rows of a table that somebody does not see, although he may be in their tenant.
fn hidden(table: &str, user: &str) -> String {
    format!(
        "(SELECT t.row_id, t.tenant_name, t.id FROM {table} t JOIN users o ON o.id = t.created_by
            WHERE t.visibility = 'private' AND o.username <> {user} AND t.tenant_name <> ALL{})",
        managed(user)
    )
}

/// An object that somebody may change: it belongs to the tenant that he works in, and he sees it. [`Store::own`] alone makes them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Own {
    resource: Resource,
    tenant: String,
    id: String,
}

impl Own {
    /// Its tenant.
    #[must_use]
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// What names it in its tenant.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    pub(crate) fn resource(&self) -> Resource {
        self.resource
    }

    pub(crate) fn unknown(&self) -> StoreError {
        StoreError::unknown(self.resource.name(), &self.id)
    }
}

impl Store {
    /// The object of this id, whole. One of the scope's tenants comes before a global one of the same id.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], also for what is not seen.
    pub async fn one(&self, resource: Resource, scope: &TenantScope, id: &str) -> Result<Value, StoreError> {
        let found = self.find(resource, scope, id, "object").await?;
        Ok(found.get(0))
    }

    /// An object that the reader is about to change, or to have changed.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], also for what he does not see; [`StoreError::Illegal`] for a global one of another tenant.
    pub async fn own(&self, reader: &Reader, resource: Resource, id: &str) -> Result<Own, StoreError> {
        let found = self.find(resource, &reader.into(), id, "tenant_name").await?;
        let tenant: String = found.get(0);
        if tenant != reader.tenant {
            let name = resource.name();
            return Err(StoreError::Illegal(format!(
                "Can't change the global `{name}` with ID `{id}` from another tenant than its own, `{tenant}`"
            )));
        }
        Ok(Own {
            resource,
            tenant,
            id: id.to_owned(),
        })
    }

    async fn find(
        &self,
        resource: Resource,
        scope: &TenantScope,
        id: &str,
        column: &str,
    ) -> Result<tokio_postgres::Row, StoreError> {
        let query = ListQuery::all(scope.clone()).with(resource.key(), id);
        let conditions = conditions(resource, &query)?;
        let sql = format!(
            "SELECT {column} FROM {}{}{} LIMIT 1",
            resource.view(),
            conditions.text(),
            conditions.nearest()
        );
        let client = self.client().await?;
        let row = client.query_opt(&sql, &conditions.parameters()).await;
        row.map_err(StoreError::reading)?
            .ok_or_else(|| StoreError::unknown(resource.name(), id))
    }

    /// Which things of a tenant the reader sees, by id; of all there are, or of the one that is named.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn sights(
        &self,
        resource: Resource,
        scope: &TenantScope,
        tenant: Option<&str>,
        id: Option<&str>,
    ) -> Result<std::collections::HashMap<String, bool>, StoreError> {
        let condition = match scope {
            TenantScope::All => "$3::text[] IS NULL AND $4::text IS NULL".to_owned(),
            TenantScope::Seen { .. } => resource.guard().condition(resource.view(), "ANY($3)", "$4"),
        };
        let (tenants, user) = match scope {
            TenantScope::All => (None, None),
            TenantScope::Seen { tenants, user } => (Some(tenants), Some(user)),
        };
        let sql = format!(
            "SELECT {key}, {condition} FROM {} WHERE ($1::text IS NULL OR tenant_name = $1) AND ($2::text IS NULL OR {key} = $2)",
            resource.view(),
            key = resource.key()
        );
        let client = self.client().await?;
        let rows = client.query(&sql, &[&tenant, &id, &tenants, &user]).await;
        Ok(rows
            .map_err(StoreError::reading)?
            .iter()
            .map(|row| (row.get(0), row.get(1)))
            .collect())
    }

    /// Makes an object seen more widely. Whoever has seen it goes on seeing it.
    ///
    /// # Errors
    /// [`StoreError::Illegal`] when it would be seen less widely, or a deployment more widely than its blueprint or its site; [`StoreError::Conflict`] when
    /// it is to be global and another tenant has one of the same id.
    pub async fn visibility_set(&self, own: &Own, to: Visibility) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        widen(&transaction, own, to).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}

/// See [`Store::visibility_set`].
pub(crate) async fn widen(transaction: &Transaction<'_>, own: &Own, to: Visibility) -> Result<(), StoreError> {
    let (resource, table) = (own.resource, own.resource.table());
    let place = format!("tenant_name = $1 AND {}::text = $2", resource.key());
    let find = format!("SELECT visibility FROM {table} WHERE {place} FOR UPDATE");
    let row = transaction.query_opt(&find, &[&own.tenant, &own.id]).await;
    let row = row.map_err(StoreError::reading)?.ok_or_else(|| own.unknown())?;
    let from = Visibility::stored(row.get(0));
    if to < from {
        return Err(StoreError::Illegal(format!(
            "Can't set the visibility of `{}` to {to} because it already has wider visibility: {from}",
            own.id
        )));
    }
    if resource == Resource::DEPLOYMENTS {
        let needed = "SELECT 'blueprint', b.id, b.visibility FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id
                WHERE d.tenant_name = $1 AND d.id = $2
            UNION ALL SELECT 'site', s.name, s.visibility FROM deployments d
                JOIN sites s ON s.tenant_name = d.site_tenant AND s.name = d.site_name WHERE d.tenant_name = $1 AND d.id = $2";
        let rows = transaction.query(needed, &[&own.tenant, &own.id]).await;
        for row in rows.map_err(StoreError::reading)? {
            fit(&own.id, to, (row.get(0), row.get(1)), Visibility::stored(row.get(2)))?;
        }
    }
    claim(transaction, resource, &own.tenant, &own.id, to).await?;
    let change = format!("UPDATE {table} SET visibility = $3 WHERE {place}");
    let changed = transaction
        .execute(&change, &[&own.tenant, &own.id, &to.as_str()])
        .await;
    changed.map(drop).map_err(StoreError::writing)
}

/// Whoever sees a deployment sees its blueprint and its site: `kind` and `name` tell which of them has the other visibility.
pub(crate) fn fit(
    deployment: &str,
    visibility: Visibility,
    (kind, name): (&str, &str),
    other: Visibility,
) -> Result<(), StoreError> {
    if visibility > other {
        return Err(StoreError::Illegal(format!(
            "The visibility of deployment `{deployment}`, {visibility}, can't be wider than that of its {kind} `{name}`, {other}"
        )));
    }
    Ok(())
}

/// Refuses an id that a global object of another tenant has, and to a global object one that any other tenant has: one would hide the other.
/// Holds others with the same id back until the transaction ends.
pub(crate) async fn claim(
    transaction: &Transaction<'_>,
    resource: Resource,
    tenant: &str,
    id: &str,
    visibility: Visibility,
) -> Result<(), StoreError> {
    let (table, key, is_global) = (resource.table(), resource.key(), visibility.is_global());
    let lock = "SELECT pg_advisory_xact_lock(hashtextextended($1 || '/' || $2, 0))";
    let locked = transaction.execute(lock, &[&table, &id]).await;
    locked.map_err(StoreError::reading)?;
    // Through the tenants, of which there are few: ids are indexed within them.
    let others = format!(
        "SELECT FROM tenants t JOIN {table} x ON x.tenant_name = t.name
        WHERE t.name <> $1 AND x.{key}::text = $2 AND ($3 OR x.visibility = 'global') LIMIT 1"
    );
    let taken = transaction.query_opt(&others, &[&tenant, &id, &is_global]).await;
    let name = resource.name();
    match taken.map_err(StoreError::reading)? {
        None => Ok(()),
        Some(_) if is_global => Err(StoreError::Conflict(format!(
            "`{name}` with ID `{id}` cannot be global: another tenant has one with that ID"
        ))),
        Some(_) => Err(StoreError::Conflict(format!(
            "`{name}` with ID `{id}` already exists as a global resource of another tenant"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "nobody is shown anything")]
    fn visibility_goes_from_narrow_to_wide() {
        let all = [Visibility::PRIVATE, Visibility::TENANT, Visibility::global()];
        assert!(all.is_sorted());
        assert!(all.iter().all(|one| Visibility::stored(one.as_str()) == *one));
        assert_eq!(Visibility::stored("?"), Visibility::PRIVATE);
    }
}
