//! Locks the targets of references that no foreign key protects (docs/development/references.md).
//!
//! The transaction that stores a reference locks the target's row. A deletion locks that row `FOR UPDATE`, and looks
//! for references in a later statement, because a statement that has waited for a lock still has its old snapshot.

use conclave_model::TenantName;
use serde_json::Value;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::deployments::ancestry::parent_labels;
use crate::executions::execution_states::ENDED;
use crate::users::access::id_if_visible;
use crate::{NewUpdate, Store, StoreError, TenantUser, WritableTenant};

/// What the lock on a referenced deployment excludes until the transaction ends.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Excluding {
    Deletion,
    /// The admission of an execution too. It takes the lock of [`crate::deployments::lock_deployment`].
    DeletionAndAdmission,
}

impl Store {
    /// Keeps plugins from being deleted until the request's transaction ends. A plan may also name plugins that were
    /// never uploaded, so only the caller that has parsed it knows which ones must exist.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if one of them has been deleted.
    pub async fn plugins_lock(&self, tenant: &WritableTenant, ids: &[Uuid]) -> Result<(), StoreError> {
        if ids.is_empty() {
            return Ok(());
        }
        let mut client = self.writer(tenant).await?;
        let transaction = client.transaction().await?;
        let sql = "SELECT id FROM plugins WHERE id = ANY($1) ORDER BY id FOR KEY SHARE";
        let rows = transaction.read(sql, &[&ids]).await?;
        let locked: Vec<Uuid> = rows.iter().map(|row| row.get("id")).collect();
        if let Some(missing) = ids.iter().find(|id| !locked.contains(id)) {
            return Err(StoreError::not_found("Plugin", missing));
        }
        transaction.commit().await
    }
}

/// Keeps blueprints from being deleted, and fails with [`StoreError::NotFound`] if one does not exist.
pub(crate) async fn lock_blueprints(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    ids: &[&str],
) -> Result<(), StoreError> {
    let locked = lock_rows(transaction, "blueprints", tenant, ids, "KEY SHARE").await?;
    require_all("Blueprint", ids, &locked)
}

/// Locks the deployments with these IDs, and returns the IDs of those that exist.
pub(crate) async fn lock_deployments(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    ids: &[&str],
    excluding: Excluding,
) -> Result<Vec<String>, StoreError> {
    let strength = match excluding {
        Excluding::Deletion => "KEY SHARE",
        // Two consumers that held `FOR SHARE` would deadlock when each of them adds its label to the row.
        Excluding::DeletionAndAdmission => "NO KEY UPDATE",
    };
    lock_rows(transaction, "deployments", tenant, ids, strength).await
}

/// Locks the parents that `labels` are about to give to `children`, and fails with [`StoreError::NotFound`] if one
/// does not exist. A parent that all of them already have may be missing, because it can be deleted by force.
pub(crate) async fn lock_new_parents(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    labels: &Value,
    children: &[String],
) -> Result<(), StoreError> {
    let named = Vec::from_iter(parent_labels(labels).filter_map(|label| label["value"].as_str()));
    if named.is_empty() {
        return Ok(());
    }
    // The check for cycles reports a deployment that names itself.
    let sql = "SELECT parent FROM unnest($2::text[]) parent WHERE parent <> ALL($3) AND EXISTS (
        SELECT FROM unnest($3::text[]) child WHERE NOT EXISTS (
            SELECT FROM deployment_parents d WHERE d.tenant_name = $1 AND d.id = child AND d.parents ? parent))";
    let rows = transaction.read(sql, &[&tenant, &named, &children]).await?;
    let new: Vec<&str> = rows.iter().map(|row| row.get("parent")).collect();
    let locked = lock_deployments(transaction, tenant, &new, Excluding::Deletion).await?;
    require_all("Deployment", &new, &locked)
}

/// Locks the new blueprint and the new parents of an update that is being requested.
pub(crate) async fn lock_update_references(transaction: &Transaction<'_>, new: &NewUpdate) -> Result<(), StoreError> {
    let tenant = new.deployment.tenant();
    if new.new_blueprint != new.old_blueprint {
        lock_blueprints(transaction, tenant, &[&new.new_blueprint]).await?;
    }
    let labels = serde_json::json!(new.side_effects.labels);
    lock_new_parents(transaction, tenant, &labels, &[new.deployment.id().to_string()]).await
}

async fn lock_rows(
    transaction: &Transaction<'_>,
    table: &str,
    tenant: &TenantName,
    ids: &[&str],
    strength: &str,
) -> Result<Vec<String>, StoreError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let sql = format!(
        "SELECT id FROM {table} WHERE id = ANY($2) AND (tenant_name = $1 OR visibility = 'global')
        ORDER BY row_id FOR {strength}"
    );
    let rows = transaction.read(&sql, &[&tenant, &ids]).await?;
    Ok(rows.iter().map(|row| row.get("id")).collect())
}

pub(crate) fn require_all(resource: &str, ids: &[&str], locked: &[String]) -> Result<(), StoreError> {
    match ids.iter().find(|id| !locked.iter().any(|found| found == *id)) {
        Some(missing) => Err(StoreError::not_found(resource, missing)),
        None => Ok(()),
    }
}

/// Returns SQL that joins each update `u` that is waiting or running to its execution `e`.
pub(crate) fn unfinished_updates_sql() -> String {
    format!(
        "executions e JOIN deployment_updates u
            ON u.deployment_row_id = e.deployment_row_id AND u.execution_id = e.id AND e.status NOT IN {ENDED}"
    )
}

/// Rejects the deletion of a deployment that an update is about to make a parent, or would make one again in a
/// rollback. Its row must be locked.
pub(crate) async fn reject_if_parent_in_update(
    transaction: &Transaction<'_>,
    reader: &TenantUser,
    parent: &str,
) -> Result<(), StoreError> {
    let sql = format!(
        "SELECT {} FROM {} JOIN deployments d ON d.row_id = u.deployment_row_id
        WHERE e.tenant_name = $1 AND u.labels_to_create || coalesce(u.plan -> 'labels_to_delete', '[]')
            @> jsonb_build_array(jsonb_build_object('key', 'csys-obj-parent', 'value', $3::text))
        LIMIT 1",
        id_if_visible("d", "$1", "$2"),
        unfinished_updates_sql()
    );
    let found = transaction
        .read_opt(&sql, &[&reader.tenant, &reader.user, &parent])
        .await?;
    let Some(row) = found else {
        return Ok(());
    };
    let child: &str = row.get(0);
    Err(StoreError::InUse(format!(
        "Can't delete deployment {parent} - an unfinished update of deployment {child} adds or removes it as a parent. \
         Wait for that update, or cancel it"
    )))
}
