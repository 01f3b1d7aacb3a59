//! The statements with which the space budget measures and releases the previous versions of directories.

use serde_json::Value;

use super::objects::read_batch;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// A version of a deployment's directories that a later one has replaced.
#[derive(Debug, Clone)]
pub struct ReplacedVersion {
    /// The deployment's row ID.
    pub deployment: i64,
    pub version: i64,
    pub tree: Value,
}

/// The facts that decide whether history may expire now.
#[derive(Debug, Clone, Copy)]
pub struct HistoryConditions {
    /// The Unix time, if the database's clock is trusted.
    pub now: Option<i64>,
    /// A snapshot reads the versions that were current at its start.
    pub is_creating_snapshot: bool,
}

impl Store {
    /// Returns the previous versions of all deployments, newest first.
    pub async fn directory_history(&self) -> Result<Vec<ReplacedVersion>, StoreError> {
        let sql = "SELECT deployment, v.version, v.tree
            FROM directories.versions v JOIN directories.heads h USING (deployment)
            WHERE v.version < h.version ORDER BY v.version DESC";
        let rows = self.client().await?.read(sql, &[]).await?;
        let replaced = |row: &tokio_postgres::Row| from_row! { row => ReplacedVersion, deployment, version, tree };
        Ok(rows.iter().map(replaced).collect())
    }

    /// Deletes a deployment's previous versions up to and including `newest`.
    pub async fn directory_history_delete(&self, deployment: i64, newest: i64) -> Result<u64, StoreError> {
        let sql = "DELETE FROM directories.versions v USING directories.heads h
            WHERE h.deployment = $1 AND v.deployment = $1 AND v.version <= $2 AND v.version < h.version";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&deployment, &newest]).await
    }

    pub async fn history_conditions(&self) -> Result<HistoryConditions, StoreError> {
        let sql = "SELECT CASE WHEN health.trusted_now() = now() THEN extract(epoch FROM now())::bigint END AS now,
            EXISTS (SELECT FROM snapshots WHERE status = 'creating') AS is_creating_snapshot";
        let row = self.client().await?.read_one(sql, &[]).await?;
        Ok(from_row! { row => HistoryConditions, now, is_creating_snapshot })
    }

    /// Returns the total size of these objects in each pack, and under `None` the size of those in the database.
    pub async fn objects_sizes(&self, hashes: &[&[u8]]) -> Result<Vec<(Option<String>, i64)>, StoreError> {
        let sql = "SELECT pack, sum(length) FROM directories.objects WHERE hash = ANY($1) GROUP BY pack";
        let rows = read_batch(&self.client().await?, sql, &[&hashes], hashes.len()).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Ends an epoch of the garbage collection before its hour, unless it has already ended.
    pub async fn collection_end_epoch(&self, epoch: i64) -> Result<(), StoreError> {
        let sql = "UPDATE directories.state SET epoch = epoch + 1, collected_at = now() WHERE epoch = $1";
        self.writer(&Bookkeeping).await?.write(sql, &[&epoch]).await.map(drop)
    }
}
