//! The index of the objects that directories consist of, and the statements of their garbage collection.

use std::collections::HashMap;

use conclave_attempts::oldest_valid_epoch;
use serde_json::Value;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use crate::connection::Connection;
use crate::users::authority::Bookkeeping;
use crate::{RecoveredStore, Store, StoreError};

/// An object with either its content or its place in a pack.
#[derive(Debug, Clone)]
pub struct StoredObject {
    pub hash: Vec<u8>,
    pub content: Option<Vec<u8>>,
    pub pack: Option<String>,
    pub start: i32,
    pub length: i32,
}

/// An object without its content.
#[derive(Debug, Clone)]
pub struct ObjectLocation {
    pub hash: Vec<u8>,
    pub pack: Option<String>,
    pub start: i32,
    pub length: i32,
    /// Changes with every write to the object's row.
    pub row_version: i64,
}

const SELECT_OBJECTS: &str = "SELECT * FROM directories.objects WHERE hash = ANY($1)";
const SELECT_LOCATIONS: &str = "SELECT hash, pack, start, length, xmin::text::bigint AS row_version
    FROM directories.objects WHERE hash = ANY($1)";

/// Runs a query for a number of hashes. A large batch gets its own plan, because a cached plan from the time when the
/// table was small compares every row with every hash.
pub(super) async fn read_batch<Access>(
    client: &Connection<Access>,
    sql: &str,
    parameters: &[&(dyn ToSql + Sync)],
    hash_count: usize,
) -> Result<Vec<Row>, StoreError> {
    const MAX_HASHES_FOR_CACHED_PLAN: usize = 100;
    if hash_count <= MAX_HASHES_FOR_CACHED_PLAN {
        return client.read(sql, parameters).await;
    }
    client.read_uncached(sql, parameters).await
}

fn location(row: &Row) -> ObjectLocation {
    from_row! { row => ObjectLocation, hash, pack, start, length, row_version }
}

fn sorted_objects(rows: &[Row]) -> Vec<StoredObject> {
    let object = |row: &Row| from_row! { row => StoredObject, hash, content, pack, start, length };
    let mut objects: Vec<StoredObject> = rows.iter().map(object).collect();
    objects.sort_by(|left, right| (&left.pack, left.start).cmp(&(&right.pack, right.start)));
    objects
}

impl RecoveredStore {
    /// Works like [`Store::objects_get`].
    pub async fn objects_get(&self, hashes: &[&[u8]]) -> Result<Vec<StoredObject>, StoreError> {
        let rows = self.0.query(SELECT_OBJECTS, &[&hashes]).await;
        Ok(sorted_objects(&rows.map_err(StoreError::from_read)?))
    }

    /// Works like [`Store::objects_locate`].
    pub async fn objects_locate(&self, hashes: &[&[u8]]) -> Result<Vec<ObjectLocation>, StoreError> {
        let rows = self.0.query(SELECT_LOCATIONS, &[&hashes]).await;
        Ok(rows.map_err(StoreError::from_read)?.iter().map(location).collect())
    }
}

impl Store {
    /// Returns the number of the last garbage collection.
    pub async fn objects_epoch(&self) -> Result<i64, StoreError> {
        Ok(self
            .client()
            .await?
            .read_one("SELECT epoch FROM directories.state", &[])
            .await?
            .get(0))
    }

    /// Returns those of the objects that exist, ordered by their place.
    pub async fn objects_get(&self, hashes: &[&[u8]]) -> Result<Vec<StoredObject>, StoreError> {
        let rows = read_batch(&self.client().await?, SELECT_OBJECTS, &[&hashes], hashes.len()).await?;
        Ok(sorted_objects(&rows))
    }

    /// Returns the locations of those of the objects that exist.
    pub async fn objects_locate(&self, hashes: &[&[u8]]) -> Result<Vec<ObjectLocation>, StoreError> {
        let rows = read_batch(&self.client().await?, SELECT_LOCATIONS, &[&hashes], hashes.len()).await?;
        Ok(rows.iter().map(location).collect())
    }

    /// Protects objects from garbage collection. Returns the locations of those that exist.
    pub async fn objects_reserve(&self, hashes: &[&[u8]]) -> Result<Vec<ObjectLocation>, StoreError> {
        let epoch = self.objects_epoch().await?;
        let client = self.writer(&Bookkeeping).await?;
        let touch = "UPDATE directories.objects SET epoch = $2 WHERE hash IN (
            SELECT hash FROM directories.objects WHERE hash = ANY($1) AND epoch < $2 ORDER BY hash FOR UPDATE)";
        client.write(touch, &[&hashes, &epoch]).await?;
        let select = format!("{SELECT_LOCATIONS} AND epoch >= $2");
        let rows = read_batch(&client, &select, &[&hashes, &epoch], hashes.len()).await?;
        Ok(rows.iter().map(location).collect())
    }

    /// Stores distinct objects, or moves them. `pack_epoch` is the epoch in which their pack was begun, if they have
    /// one.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if garbage collection may have deleted the pack meanwhile.
    pub async fn objects_put(&self, objects: &[StoredObject], pack_epoch: Option<i64>) -> Result<(), StoreError> {
        let hashes = Vec::from_iter(objects.iter().map(|object| &object.hash));
        let contents = Vec::from_iter(objects.iter().map(|object| &object.content));
        let packs = Vec::from_iter(objects.iter().map(|object| &object.pack));
        let starts = Vec::from_iter(objects.iter().map(|object| object.start));
        let lengths = Vec::from_iter(objects.iter().map(|object| object.length));
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let epoch: i64 = transaction
            .read_one("SELECT epoch FROM directories.state FOR SHARE", &[])
            .await?
            .get(0);
        if pack_epoch.is_some_and(|begun| begun < oldest_valid_epoch(epoch)) {
            return Err(StoreError::Unavailable(
                "an upload outlasted two garbage collections".into(),
            ));
        }
        let sql = "INSERT INTO directories.objects (hash, content, pack, start, length, epoch)
            SELECT *, $6::bigint FROM unnest($1::bytea[], $2::bytea[], $3::text[], $4::int[], $5::int[]) ORDER BY 1
            ON CONFLICT (hash) DO UPDATE
            SET content = excluded.content, pack = excluded.pack, start = excluded.start, epoch = excluded.epoch";
        transaction
            .write(sql, &[&hashes, &contents, &packs, &starts, &lengths, &epoch])
            .await?;
        transaction.commit().await
    }

    /// Starts a garbage collection and returns its epoch, unless one has started within the last hour. The clock only
    /// sets the pace.
    pub async fn collection_start(&self) -> Result<Option<i64>, StoreError> {
        let sql = "UPDATE directories.state SET epoch = epoch + 1, collected_at = now()
            WHERE collected_at NOT BETWEEN now() - interval '1 hour' AND now() + interval '1 hour' RETURNING epoch";
        Ok(self
            .writer(&Bookkeeping)
            .await?
            .write_opt(sql, &[])
            .await?
            .map(|row| row.get(0)))
    }

    /// Restarts the hour until the next garbage collection, and keeps the epoch.
    pub async fn collection_postpone(&self) -> Result<(), StoreError> {
        let sql = "UPDATE directories.state SET collected_at = now()";
        self.writer(&Bookkeeping).await?.write(sql, &[]).await.map(drop)
    }

    /// Deletes expired versions, and returns the trees that must stay. A version stays for an hour after it was
    /// replaced, for its readers. The last 50 that are not checkpoints stay for 30 days.
    pub async fn collection_roots(&self) -> Result<Vec<Value>, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let expire = "DELETE FROM directories.versions v USING (
                SELECT version, lag(created_at) OVER newest_first AS replaced_at,
                    count(*) FILTER (WHERE NOT is_checkpoint) OVER newest_first AS place
                FROM directories.versions WINDOW newest_first AS (PARTITION BY deployment ORDER BY version DESC)) x
            WHERE x.version = v.version AND x.replaced_at < (SELECT health.trusted_now()) - interval '1 hour'
                AND (v.is_checkpoint OR x.place > 50
                    OR x.replaced_at < (SELECT health.trusted_now()) - interval '30 days')";
        client.write(expire, &[]).await?;
        // Recorded deletions last for about 90 days. A node that was down for longer quarantines its copies.
        let expire = "DELETE FROM directories.deletions WHERE epoch < (SELECT epoch FROM directories.state) - 90 * 24";
        client.write(expire, &[]).await?;
        let roots = "SELECT tree FROM directories.versions
            UNION SELECT tree FROM directories.heads UNION SELECT mirrored FROM directories.heads";
        Ok(client.read(roots, &[]).await?.iter().map(|row| row.get(0)).collect())
    }

    /// Returns the next page of the objects that no writer has used since `epoch` began.
    pub async fn objects_unused(&self, epoch: i64, after: &[u8]) -> Result<Vec<Vec<u8>>, StoreError> {
        let sql = "SELECT hash FROM directories.objects WHERE epoch < $1 AND hash > $2 ORDER BY hash LIMIT 5000";
        let rows = self.client().await?.read(sql, &[&epoch, &after]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Deletes those of the objects that no writer has used since `epoch` began.
    pub async fn objects_delete(&self, epoch: i64, hashes: &[Vec<u8>]) -> Result<u64, StoreError> {
        let sql = "DELETE FROM directories.objects WHERE hash IN (
            SELECT hash FROM directories.objects WHERE epoch < $1 AND hash = ANY($2) FOR UPDATE SKIP LOCKED)";
        self.writer(&Bookkeeping).await?.write(sql, &[&epoch, &hashes]).await
    }

    /// Returns the number of bytes that objects use in each pack.
    pub async fn packs_usage(&self) -> Result<HashMap<String, i64>, StoreError> {
        let sql = "SELECT pack, sum(length) FROM directories.objects WHERE pack IS NOT NULL GROUP BY pack";
        let rows = self.client().await?.read(sql, &[]).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Returns the objects of a pack, in order.
    pub async fn pack_objects(&self, pack: &str) -> Result<Vec<Vec<u8>>, StoreError> {
        let sql = "SELECT hash FROM directories.objects WHERE pack = $1 ORDER BY start";
        let rows = self.client().await?.read(sql, &[&pack]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}
