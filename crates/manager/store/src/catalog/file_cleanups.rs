//! Pending removals of replicated files, which cannot be part of a database transaction.

use std::time::Duration;

use conclave_model::TenantName;
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use crate::connection::{Transaction, decode};
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// A resource that has replicated files. It is stored as JSON, so its names must not change.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ResourceWithFiles {
    Blueprint { tenant: TenantName, id: String },
    Deployment { tenant: TenantName, id: String },
    Plugin { id: Uuid },
    Snapshot { id: String },
    Tenant { id: String },
}

/// A task to remove the files of a resource unless the resource exists.
#[derive(Debug, Clone, Deserialize)]
pub struct FileCleanup {
    pub id: Uuid,
    pub resource: ResourceWithFiles,
}

/// Whether the files of a resource are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileUsage {
    /// The resource exists.
    Used,
    /// Another upload or a snapshot restore may be about to create the resource.
    Undecided,
    Unused,
}

/// Rejects a new resource that would inherit the files of a deleted one. The caller must have inserted its row, because
/// that waits for a concurrent deletion.
pub(crate) async fn reject_pending_cleanup(
    transaction: &Transaction<'_>,
    resource: &ResourceWithFiles,
) -> Result<(), StoreError> {
    let sql = format!("SELECT {}", pending_cleanup_sql("$1"));
    if transaction.read_one(&sql, &[&json!(resource)]).await?.get(0) {
        return Err(pending_cleanup_error());
    }
    Ok(())
}

/// Returns the SQL condition of [`reject_pending_cleanup`].
pub(crate) fn pending_cleanup_sql(resource_sql: &str) -> String {
    format!(
        "EXISTS (SELECT FROM requests.file_cleanups WHERE resource = {resource_sql})
            AND NOT EXISTS (SELECT FROM restoration)"
    )
}

pub(crate) fn pending_cleanup_error() -> StoreError {
    StoreError::Unavailable("the files of a deleted resource with this name are still being removed".into())
}

impl Store {
    /// Schedules a cleanup for each resource. Until `delay` has passed, it protects the files from other cleanups.
    pub async fn file_cleanups_create(
        &self,
        resources: Vec<ResourceWithFiles>,
        delay: Duration,
    ) -> Result<Vec<FileCleanup>, StoreError> {
        let with_id = |resource| FileCleanup {
            id: Uuid::new_v4(),
            resource,
        };
        let cleanups = Vec::from_iter(resources.into_iter().map(with_id));
        let sql = "INSERT INTO requests.file_cleanups SELECT id, resource, now() + make_interval(secs => $3)
            FROM unnest($1::uuid[], $2::jsonb[]) AS c (id, resource)";
        let client = self.writer(&Bookkeeping).await?;
        client
            .write(
                sql,
                &[&ids_of(&cleanups), &resources_of(&cleanups), &delay.as_secs_f64()],
            )
            .await?;
        Ok(cleanups)
    }

    /// Makes a cleanup due immediately.
    pub async fn file_cleanup_make_due(&self, id: Uuid) -> Result<(), StoreError> {
        let sql = "UPDATE requests.file_cleanups SET due_at = now() WHERE id = $1";
        self.writer(&Bookkeeping).await?.write(sql, &[&id]).await.map(drop)
    }

    /// Returns the cleanups that are due.
    pub async fn file_cleanups_due(&self) -> Result<Vec<FileCleanup>, StoreError> {
        let sql = "SELECT to_jsonb(c) FROM requests.file_cleanups c WHERE due_at <= now()";
        let rows = self.client().await?.read(sql, &[]).await?;
        rows.iter().map(decode).collect()
    }

    /// Returns for each cleanup whether the files of its resource are needed.
    pub async fn file_usages(&self, cleanups: &[FileCleanup]) -> Result<Vec<FileUsage>, StoreError> {
        // `OFFSET 0` makes each check an index lookup. PostgreSQL could otherwise hash a whole table for it.
        let sql = "SELECT CASE r.kind
                    WHEN 'blueprint' THEN
                        EXISTS (SELECT FROM blueprints WHERE tenant_name = r.tenant AND id = r.id OFFSET 0)
                    WHEN 'deployment' THEN
                        EXISTS (SELECT FROM deployments WHERE tenant_name = r.tenant AND id = r.id OFFSET 0)
                    WHEN 'plugin' THEN EXISTS (SELECT FROM plugins WHERE id = r.id::uuid OFFSET 0)
                    WHEN 'snapshot' THEN EXISTS (SELECT FROM snapshots WHERE id = r.id OFFSET 0)
                    WHEN 'tenant' THEN EXISTS (SELECT FROM tenants WHERE name = r.id OFFSET 0)
                END AS is_used,
                EXISTS (SELECT FROM restoration) OR EXISTS (
                    SELECT FROM requests.file_cleanups WHERE resource = c.resource AND due_at > now() OFFSET 0
                ) AS is_undecided
            FROM unnest($1::jsonb[]) WITH ORDINALITY AS c (resource, position),
                jsonb_to_record(c.resource) AS r (kind text, tenant text, id text)
            ORDER BY c.position";
        let rows = self.client().await?.read(sql, &[&resources_of(cleanups)]).await?;
        let usage = |row: &tokio_postgres::Row| match (row.get("is_used"), row.get("is_undecided")) {
            (true, _) => FileUsage::Used,
            (false, true) => FileUsage::Undecided,
            (false, false) => FileUsage::Unused,
        };
        Ok(rows.iter().map(usage).collect())
    }

    /// Deletes cleanups that are finished or no longer needed.
    pub async fn file_cleanups_delete(&self, ids: &[Uuid]) -> Result<(), StoreError> {
        let sql = "DELETE FROM requests.file_cleanups WHERE id = ANY($1)";
        self.writer(&Bookkeeping).await?.write(sql, &[&ids]).await.map(drop)
    }
}

fn ids_of(cleanups: &[FileCleanup]) -> Vec<Uuid> {
    cleanups.iter().map(|cleanup| cleanup.id).collect()
}

fn resources_of(cleanups: &[FileCleanup]) -> Vec<serde_json::Value> {
    cleanups.iter().map(|cleanup| json!(cleanup.resource)).collect()
}
