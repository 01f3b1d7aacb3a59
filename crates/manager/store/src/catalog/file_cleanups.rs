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
    /// Schedules a cleanup. Until `delay` has passed, it protects the files from other cleanups.
    pub async fn file_cleanup_create(
        &self,
        resource: ResourceWithFiles,
        delay: Duration,
    ) -> Result<FileCleanup, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let id = Uuid::new_v4();
        let sql = "INSERT INTO requests.file_cleanups VALUES ($1, $2, now() + make_interval(secs => $3))";
        client
            .write(sql, &[&id, &json!(resource), &delay.as_secs_f64()])
            .await?;
        Ok(FileCleanup { id, resource })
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

    /// Returns whether the files of a resource are needed.
    pub async fn file_usage(&self, resource: &ResourceWithFiles) -> Result<FileUsage, StoreError> {
        let rows = match resource {
            ResourceWithFiles::Blueprint { .. } => "blueprints WHERE tenant_name = r.tenant AND id = r.id",
            ResourceWithFiles::Deployment { .. } => "deployments WHERE tenant_name = r.tenant AND id = r.id",
            ResourceWithFiles::Plugin { .. } => "plugins WHERE id = r.id::uuid",
            ResourceWithFiles::Snapshot { .. } => "snapshots WHERE id = r.id",
            ResourceWithFiles::Tenant { .. } => "tenants WHERE name = r.id",
        };
        let sql = format!(
            "SELECT EXISTS (SELECT FROM {rows}) AS is_used, EXISTS (SELECT FROM restoration)
                OR EXISTS (SELECT FROM requests.file_cleanups WHERE resource = $1 AND due_at > now()) AS is_undecided
            FROM jsonb_to_record($1) AS r (tenant text, id text)"
        );
        let row = self.client().await?.read_one(&sql, &[&json!(resource)]).await?;
        Ok(if row.get("is_used") {
            FileUsage::Used
        } else if row.get("is_undecided") {
            FileUsage::Undecided
        } else {
            FileUsage::Unused
        })
    }

    /// Deletes a cleanup that is finished or no longer needed.
    pub async fn file_cleanup_delete(&self, id: Uuid) -> Result<(), StoreError> {
        let sql = "DELETE FROM requests.file_cleanups WHERE id = $1";
        self.writer(&Bookkeeping).await?.write(sql, &[&id]).await.map(drop)
    }
}
