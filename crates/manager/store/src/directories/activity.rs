//! Counts the changes of directories, which decide how often a job may read all of them.

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// Counters that only a restore of the database lowers.
#[derive(Debug, Clone, Copy, Default)]
pub struct DirectoryCounters {
    /// The epoch of the garbage collection, which lasts for an hour.
    pub epoch: i64,
    /// Increases with each new version and each deleted deployment.
    pub changes: i64,
}

/// The result of [`Store::directory_activity`].
#[derive(Debug, Clone, Copy, Default)]
pub struct DirectoryActivity {
    /// PostgreSQL's estimate of the number of deployments.
    pub deployments: i64,
    pub current: DirectoryCounters,
    pub at_last_collection: DirectoryCounters,
}

impl Store {
    /// Returns the counters, without reading any directory.
    pub async fn directory_activity(&self) -> Result<DirectoryActivity, StoreError> {
        let sql = "SELECT s.epoch, v.last_value + d.last_value AS changes,
                c.epoch AS collected_epoch, c.changes AS collected_changes,
                (SELECT greatest(reltuples, 0)::bigint FROM pg_class WHERE oid = 'directories.heads'::regclass)
                    AS deployments
            FROM directories.state s, directories.last_collection c,
                directories.versions_version_seq v, directories.deletions_number_seq d";
        let row = self.client().await?.read_one(sql, &[]).await?;
        Ok(DirectoryActivity {
            deployments: row.get("deployments"),
            current: from_row! { row => DirectoryCounters, epoch, changes },
            at_last_collection: DirectoryCounters {
                epoch: row.get("collected_epoch"),
                changes: row.get("collected_changes"),
            },
        })
    }

    /// Records a complete garbage collection, with the counters from its start.
    pub async fn collection_finish(&self, counters: DirectoryCounters) -> Result<(), StoreError> {
        let sql = "UPDATE directories.last_collection SET epoch = $1, changes = $2";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&counters.epoch, &counters.changes]).await.map(drop)
    }
}
