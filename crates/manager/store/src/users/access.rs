//! Access control for resources that belong to tenants. Every query on such resources gets its SQL condition from this
//! module.
//!
//! A user with a role in a tenant can see the tenant's resources. A `private` resource is visible only to its owner and
//! to the tenant's managers. A `global` resource is visible to all users. A resource can only be changed from its own
//! tenant, and only by users who can see it. The parts of a deployment, such as its nodes and executions, are visible
//! to users who can see the deployment, except that other tenants never see its execution history.

use conclave_model::{DeploymentId, TenantName, Username, VisibilityLevel};
use serde::de::DeserializeOwned;

use crate::connection::Transaction;
use crate::list::{ListQuery, conditions};
use crate::schema::views::view_with_fields;
use crate::{JsonText, ObjectId, WritableResource};
use crate::{Resource, Store, StoreError, TenantUser};

/// The visibility of a resource, ordered from narrowest to widest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Visibility(VisibilityLevel);

impl Default for Visibility {
    fn default() -> Self {
        Self::TENANT
    }
}

impl Visibility {
    /// Visible to the owner and to the tenant's managers.
    pub const PRIVATE: Self = Self(VisibilityLevel::Private);
    /// Visible to all users of the tenant.
    pub const TENANT: Self = Self(VisibilityLevel::Tenant);

    /// Returns the visibility for all tenants. Creating global resources needs a permission, so only `Principal`, which
    /// checks it, may call this function. `clippy.toml` enforces that.
    #[must_use]
    pub const fn global() -> Self {
        Self(VisibilityLevel::Global)
    }

    /// Returns whether the resource is visible to all tenants.
    #[must_use]
    pub fn is_global(self) -> bool {
        self.0 == VisibilityLevel::Global
    }

    /// Returns the name that the API uses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self.0 {
            VisibilityLevel::Private => "private",
            VisibilityLevel::Tenant => "tenant",
            VisibilityLevel::Global => "global",
        }
    }

    pub fn level(self) -> VisibilityLevel {
        self.0
    }

    pub(crate) fn from_stored(text: &str) -> Self {
        match text {
            "tenant" => Self(VisibilityLevel::Tenant),
            "global" => Self(VisibilityLevel::Global),
            _ => Self(VisibilityLevel::Private),
        }
    }
}

impl std::fmt::Display for Visibility {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The set of objects that a query may return.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TenantScope {
    /// Objects of all tenants. Used for users who manage all tenants, and for objects that belong to no tenant.
    All,
    /// Objects that this user can see from these tenants.
    VisibleTo {
        /// Tenant names.
        tenants: Vec<TenantName>,
        /// User name.
        user: Username,
    },
}

impl From<&TenantUser> for TenantScope {
    fn from(reader: &TenantUser) -> Self {
        Self::VisibleTo {
            tenants: vec![reader.tenant.clone()],
            user: reader.user.clone(),
        }
    }
}

/// The object whose visibility determines which users can see the rows of a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VisibilitySource {
    /// No check, because the rows belong to no tenant.
    None,
    /// The row itself.
    Itself,
    /// The deployment that this column refers to.
    Deployment(&'static str),
    /// The blueprint that this column refers to.
    Blueprint(&'static str),
    /// The deployment or blueprint of the execution that this column refers to. Other tenants never see these rows.
    Execution(&'static str),
}

impl VisibilitySource {
    /// Returns the SQL condition under which a user can see a row of `view`. The row's tenant name is compared with
    /// `tenants_sql`, and `user_sql` is the expression for the user name.
    pub(crate) fn condition(self, view: &str, tenants_sql: &str, user_sql: &str) -> String {
        let in_tenant = format!("{view}.tenant_name = {tenants_sql}");
        let unless_hidden = |table: &str, column: &str| {
            format!(
                "({view}.visibility = 'global' OR {in_tenant})
                AND ({view}.tenant_name, coalesce({view}.{column}, '')) NOT IN (SELECT h.tenant_name, h.id FROM {} h)",
                hidden_rows_sql(table, user_sql)
            )
        };
        match self {
            Self::None => "true".to_owned(),
            Self::Itself => visible_condition(view, &format!("{view}.created_by"), tenants_sql, user_sql),
            Self::Deployment(column) => unless_hidden("deployments", column),
            Self::Blueprint(column) => unless_hidden("blueprints", column),
            Self::Execution(column) => format!(
                "{in_tenant} AND {view}.{column}_uuid NOT IN (
                    SELECT x.id FROM {} h JOIN executions x ON x.deployment_row_id = h.row_id
                    UNION ALL SELECT x.id FROM {} h JOIN executions x
                        ON x.deployment_row_id IS NULL AND x.tenant_name = h.tenant_name AND x.blueprint_id = h.id)",
                hidden_rows_sql("deployments", user_sql),
                hidden_rows_sql("blueprints", user_sql)
            ),
        }
    }
}

/// Returns the SQL condition under which a user can see a row. `owner_sql` is the expression for the owner's name. See
/// [`VisibilitySource::condition`] for the other parameters.
fn visible_condition(row: &str, owner_sql: &str, tenants_sql: &str, user_sql: &str) -> String {
    format!(
        "({row}.visibility = 'global' OR {row}.tenant_name = {tenants_sql}
            AND ({row}.visibility <> 'private' OR {owner_sql} = {user_sql} OR {row}.tenant_name = ANY{}))",
        managed_tenants_sql(user_sql)
    )
}

/// Returns the SQL condition under which a user in a single tenant can see a table row.
pub(crate) fn row_visible_condition(row: &str, tenant_sql: &str, user_sql: &str) -> String {
    let owner = format!("(SELECT o.username FROM users o WHERE o.id = {row}.created_by)");
    visible_condition(row, &owner, &format!("{tenant_sql}::text"), user_sql)
}

/// Returns SQL for the ID of a row, or for a placeholder if the user cannot see the row. Errors name objects this way.
pub(crate) fn id_if_visible(row: &str, tenant_sql: &str, user_sql: &str) -> String {
    let is_visible = row_visible_condition(row, tenant_sql, user_sql);
    format!("CASE WHEN {is_visible} THEN {row}.id WHEN {row}.id IS NOT NULL THEN '(hidden)' END")
}

/// Returns SQL for the array of tenants whose private resources the user can see. PostgreSQL evaluates it on first use.
fn managed_tenants_sql(user_sql: &str) -> String {
    format!("((SELECT tenants_managed_by({user_sql}))::text[])")
}

/// Returns SQL for the rows of a table that the user cannot see, even as a member of their tenant.
pub(crate) fn hidden_rows_sql(table: &str, user_sql: &str) -> String {
    format!(
        "(SELECT t.row_id, t.tenant_name, t.id FROM {table} t JOIN users o ON o.id = t.created_by
            WHERE t.visibility = 'private' AND o.username <> {user_sql} AND t.tenant_name <> ALL{})",
        managed_tenants_sql(user_sql)
    )
}

impl Store {
    /// Returns the complete object with this ID. An object of one of the scope's tenants takes precedence over a global
    /// object with the same ID.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the object does not exist or is not visible.
    pub async fn resource_get<T: DeserializeOwned>(
        &self,
        resource: Resource,
        scope: &TenantScope,
        id: &str,
    ) -> Result<T, StoreError> {
        crate::connection::decode(&self.find_visible_row(resource, scope, id, "object").await?)
    }

    /// Like [`Self::resource_get`], but the database builds only `fields` if they are set. The object may have others.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the object does not exist or is not visible.
    pub async fn resource_get_fields(
        &self,
        resource: Resource,
        scope: &TenantScope,
        id: &str,
        fields: Option<&[String]>,
    ) -> Result<JsonText, StoreError> {
        let projected = fields.and_then(|fields| view_with_fields(resource.view(), fields));
        let source = projected.as_deref().unwrap_or(resource.view());
        let row = self.find_visible_row_in(source, resource, scope, id, "object").await?;
        Ok(row.get(0))
    }

    pub(crate) async fn find_visible_row(
        &self,
        resource: Resource,
        scope: &TenantScope,
        id: &str,
        column: &str,
    ) -> Result<tokio_postgres::Row, StoreError> {
        self.find_visible_row_in(resource.view(), resource, scope, id, column)
            .await
    }

    /// `source` is the resource's view, or a `FROM` item that replaces it.
    async fn find_visible_row_in(
        &self,
        source: &str,
        resource: Resource,
        scope: &TenantScope,
        id: &str,
        column: &str,
    ) -> Result<tokio_postgres::Row, StoreError> {
        let query = ListQuery::all(scope.clone()).with(resource.key(), id);
        let conditions = conditions(resource, &query)?;
        let sql = format!(
            "SELECT {column} FROM {source}{}{} LIMIT 1",
            conditions.where_clause(),
            conditions.order_own_tenants_first()
        );
        let client = self.client().await?;
        let row = client.read_opt(&sql, &conditions.parameters()).await?;
        row.ok_or_else(|| StoreError::not_found(resource.name(), id))
    }

    /// Returns, for each object ID, whether the object is visible in `scope`. If `tenant` or `id` is set, only matching
    /// objects are included.
    pub async fn visibility_by_id(
        &self,
        resource: Resource,
        scope: &TenantScope,
        tenant: Option<&TenantName>,
        id: Option<&str>,
    ) -> Result<std::collections::HashMap<String, bool>, StoreError> {
        let condition = match scope {
            TenantScope::All => "$3::text[] IS NULL AND $4::text IS NULL".to_owned(),
            TenantScope::VisibleTo { .. } => resource.guard().condition(resource.view(), "ANY($3)", "$4"),
        };
        let (tenants, user) = match scope {
            TenantScope::All => (None, None),
            TenantScope::VisibleTo { tenants, user } => (Some(tenants), Some(user)),
        };
        let key = resource.key();
        // Each combination of filters has its own statement, so that its generic plan can use an index.
        let by_tenant = tenant.map_or("$1::text IS NULL", |_| "tenant_name = $1");
        let by_id = match id {
            Some(_) => format!("{key} = $2"),
            None => "$2::text IS NULL".to_owned(),
        };
        let view = resource.view();
        let sql = format!("SELECT {key}, {condition} FROM {view} WHERE {by_tenant} AND {by_id}");
        let client = self.client().await?;
        let rows = client.read(&sql, &[&tenant, &id, &tenants, &user]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Widens the visibility of an object. Users who can already see the object never lose access.
    ///
    /// # Errors
    /// [`StoreError::Illegal`] if the visibility would become narrower, or if a deployment would be more visible than
    /// its blueprint or site; [`StoreError::Conflict`] if the object would become global and another tenant has one
    /// with the same ID.
    pub async fn visibility_set(
        &self,
        target: &WritableResource<impl ObjectId>,
        to: Visibility,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let was_private = "SELECT FROM deployments WHERE tenant_name = $1 AND id = $2 AND visibility = 'private'";
        let was_private = transaction
            .read_opt(was_private, &[&target.tenant(), &target.key()])
            .await?
            .is_some();
        widen_visibility(&transaction, target, to).await?;
        if was_private && target.resource() == Resource::DEPLOYMENTS {
            crate::deployments::children::align_private_components(&transaction, target).await?;
        }
        transaction.commit().await
    }
}

/// Implements [`Store::visibility_set`] within a transaction.
pub(crate) async fn widen_visibility(
    transaction: &Transaction<'_>,
    target: &WritableResource<impl ObjectId>,
    to: Visibility,
) -> Result<(), StoreError> {
    let resource = target.resource();
    let table = target.resource().table();
    let row_condition = format!("tenant_name = $1 AND {}::text = $2", resource.key());
    let find = format!("SELECT visibility FROM {table} WHERE {row_condition} FOR UPDATE");
    let row = transaction.read_opt(&find, &[&target.tenant(), &target.key()]).await?;
    let row = row.ok_or_else(|| target.not_found())?;
    let from = Visibility::from_stored(row.get(0));
    if to < from {
        return Err(StoreError::Illegal(format!(
            "Can't set the visibility of `{}` to {to} because it already has wider visibility: {from}",
            target.id()
        )));
    }
    if resource == Resource::DEPLOYMENTS {
        let needed = "SELECT 'blueprint', b.id, b.visibility
            FROM deployments d JOIN blueprints b ON b.row_id = d.blueprint_row_id
                WHERE d.tenant_name = $1 AND d.id = $2
            UNION ALL SELECT 'site', s.name, s.visibility FROM deployments d
                JOIN sites s ON s.tenant_name = d.site_tenant AND s.name = d.site_name
                WHERE d.tenant_name = $1 AND d.id = $2";
        let rows = transaction.read(needed, &[&target.tenant(), &target.key()]).await?;
        let deployment = DeploymentId::from(target.key());
        for row in rows {
            check_visibility_not_wider(
                &deployment,
                to,
                (row.get(0), row.get(1)),
                Visibility::from_stored(row.get(2)),
            )?;
        }
    }
    reserve_id(transaction, resource, target.tenant(), target.key(), to).await?;
    let change = format!("UPDATE {table} SET visibility = $3 WHERE {row_condition}");
    transaction
        .write(&change, &[&target.tenant(), &target.key(), &to.as_str()])
        .await
        .map(drop)
}

/// Checks that a deployment is not more visible than its blueprint or site. `kind` and `name` identify the blueprint or
/// site, and `other` is its visibility.
pub(crate) fn check_visibility_not_wider(
    deployment: &DeploymentId,
    visibility: Visibility,
    (kind, name): (&str, &str),
    other: Visibility,
) -> Result<(), StoreError> {
    if visibility > other {
        return Err(StoreError::Illegal(format!(
            "The visibility of deployment `{deployment}`, {visibility}, can't be wider than that of its \
             {kind} `{name}`, {other}"
        )));
    }
    Ok(())
}

/// Checks that an ID does not clash with another tenant's, which would make one object shadow the other. The ID must
/// not belong to a global object of another tenant, and a global object's ID must not be used by any other tenant.
/// Holds a lock on the ID until the transaction ends.
pub(crate) async fn reserve_id(
    transaction: &Transaction<'_>,
    resource: Resource,
    tenant: &TenantName,
    id: &str,
    visibility: Visibility,
) -> Result<(), StoreError> {
    lock_id(transaction, resource.table(), id).await?;
    let sql = format!("SELECT {}", id_conflict_sql(resource));
    let row = transaction
        .read_one(&sql, &[&tenant, &id, &visibility.is_global()])
        .await?;
    if row.get(0) {
        return Err(id_conflict(resource, id, visibility));
    }
    Ok(())
}

/// Returns the SQL condition that another tenant than `$1` prevents the use of the ID `$2`. `$3` is whether the new
/// object is global. An earlier statement must have locked the ID.
pub(crate) fn id_conflict_sql(resource: Resource) -> String {
    let table = resource.table();
    let key = resource.key();
    // The query joins through the small `tenants` table, because IDs are indexed per tenant.
    format!(
        "EXISTS (SELECT FROM tenants t JOIN {table} x ON x.tenant_name = t.name
            WHERE t.name <> $1 AND x.{key}::text = $2 AND ($3 OR x.visibility = 'global'))"
    )
}

pub(crate) fn id_conflict(resource: Resource, id: &str, visibility: Visibility) -> StoreError {
    let reason = if visibility.is_global() {
        "cannot be global: another tenant has one with that ID"
    } else {
        "already exists as a global resource of another tenant"
    };
    StoreError::Conflict(format!("`{}` with ID `{id}` {reason}", resource.name()))
}

/// Locks an ID of this kind until the transaction ends.
pub(crate) async fn lock_id(transaction: &Transaction<'_>, kind: &str, id: &str) -> Result<(), StoreError> {
    transaction
        .read_one("SELECT requests.lock_id($1, $2)", &[&kind, &id])
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "the test does not expose any resource")]
    fn visibility_is_ordered_from_narrow_to_wide() {
        let all = [Visibility::PRIVATE, Visibility::TENANT, Visibility::global()];
        assert!(all.is_sorted());
        assert!(all.iter().all(|one| Visibility::from_stored(one.as_str()) == *one));
        assert_eq!(Visibility::from_stored("?"), Visibility::PRIVATE);
    }
}
