//! The database's knowledge of files: the paths that its rows refer to, and the deletions that it has recorded.

use std::collections::BTreeMap;

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, WritableTenant};

/// The paths of the file store that belong to a row. A blueprint's paths have the digest of its archive, if known.
pub type FileReferences = BTreeMap<String, Option<String>>;

/// A snapshot that is still being created has no archive yet, and would overwrite a finished one.
pub(crate) const REFERENCES_SQL: &str = "
    SELECT concat_ws('/', area, tenant_name, id), archive_digest
        FROM blueprints, unnest(ARRAY['blueprints', 'uploaded-blueprints']) area WHERE state <> 'invalid'
    UNION ALL SELECT concat_ws('/', area, tenant_name, id), NULL
        FROM deployments, unnest(ARRAY['deployments', 'workdirs']) area
    UNION ALL SELECT 'plugins/' || id, NULL FROM plugins
    UNION ALL SELECT 'snapshots/' || id, NULL FROM snapshots WHERE status IN ('created', 'uploaded')
    UNION ALL SELECT 'tenant-resources/' || name, NULL FROM tenants
    UNION ALL SELECT 'directory-packs/' || pack, NULL FROM directories.objects WHERE pack IS NOT NULL GROUP BY pack";

impl Store {
    /// Returns every path of the file store that belongs to a row.
    pub async fn file_references(&self) -> Result<FileReferences, StoreError> {
        let rows = self.client().await?.read(REFERENCES_SQL, &[]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Stores the digest of a new blueprint's archive.
    pub async fn blueprint_digest_set(
        &self,
        tenant: &WritableTenant,
        id: &str,
        digest: &str,
    ) -> Result<(), StoreError> {
        let sql = "UPDATE blueprints SET archive_digest = $3 WHERE tenant_name = $1 AND id = $2";
        let client = self.writer(tenant).await?;
        client.write(sql, &[tenant.name(), &id, &digest]).await.map(drop)
    }

    /// Returns the row ID and `TENANT/ID` of each blueprint that has no digest, unless its files may still change.
    pub async fn blueprints_without_digest(&self) -> Result<Vec<(i64, String)>, StoreError> {
        let sql = "SELECT row_id, tenant_name || '/' || b.id FROM blueprints b
            WHERE archive_digest IS NULL AND state = 'uploaded' AND NOT EXISTS (SELECT FROM restoration)
                AND NOT EXISTS (SELECT FROM requests.file_cleanups WHERE resource ->> 'id' = b.id)";
        let rows = self.client().await?.read(sql, &[]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Stores the digest of a blueprint that [`Self::blueprints_without_digest`] has returned.
    pub async fn blueprint_digest_backfill(&self, row_id: i64, digest: &str) -> Result<(), StoreError> {
        let sql = "UPDATE blueprints SET archive_digest = $2
            WHERE row_id = $1 AND archive_digest IS NULL AND NOT EXISTS (SELECT FROM restoration)";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&row_id, &digest]).await.map(drop)
    }

    /// Returns whether the deletion of a deployment is recorded. Without a number, any deployment of that ID counts.
    pub async fn directory_is_deleted(&self, tenant: &str, id: &str, number: Option<i64>) -> Result<bool, StoreError> {
        let sql = "SELECT EXISTS (SELECT FROM directories.deletions
            WHERE tenant = $1 AND id = $2 AND deployment = coalesce($3, deployment))";
        let client = self.client().await?;
        Ok(client.read_one(sql, &[&tenant, &id, &number]).await?.get(0))
    }
}
