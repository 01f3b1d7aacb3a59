//! The row that ties the database to its cluster, and the check that every connection of a manager must pass.

use std::time::Instant;

use futures::future::BoxFuture;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use uuid::Uuid;

use crate::cluster::hold::HELD_EXECUTIONS;
use crate::schema::recovered::HOLD_EXECUTIONS_SQL;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

const SCHEMA_SQL: &str = include_str!("../../migrations/V64__database_identity.sql");
/// The advisory lock that serializes claims, because `IF NOT EXISTS` fails under concurrency.
const CLAIM_LOCK: i64 = 0x434f_4e43_4c41_494d;
/// The columns of an [`IdentityRow`].
const COLUMNS: &str = "cluster_id, lineage, counter, is_outdated,
    concat(extract(epoch FROM pg_postmaster_start_time()), '/', current_database()) AS server";
/// SQL condition: no node has found that the database went back in time.
pub(crate) const NOT_OUTDATED: &str = "NOT EXISTS (SELECT FROM recovery.identity WHERE is_outdated)";

/// The row that a cluster keeps in its database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityRow {
    pub cluster_id: String,
    pub lineage: Uuid,
    pub counter: i64,
    pub is_outdated: bool,
    /// The server process and the database in it that the row was read from. No copy has the same value.
    pub server: String,
}

/// The evidence that a database has of its owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DatabaseIdentity {
    /// No cluster has used the database.
    Empty,
    /// Only version 0.4 or an earlier one has used the database.
    Unmarked,
    Marked(IdentityRow),
}

impl DatabaseIdentity {
    /// Returns a text that distinguishes this database from other clusters' databases and from its own later states.
    pub fn fingerprint(&self) -> String {
        match self {
            Self::Empty => "empty".to_owned(),
            Self::Unmarked => "unmarked".to_owned(),
            Self::Marked(row) => format!("{}/{}/{}", row.cluster_id, row.lineage, row.counter),
        }
    }
}

/// Judges the identity that one connection has read. The error is the reason for refusing the connection.
pub type IdentityCheck = Box<dyn FnOnce(&DatabaseIdentity) -> Result<(), String> + Send>;

/// The cluster's knowledge of its database. A store without a guard trusts any database.
pub trait IdentityGuard: Send + Sync {
    /// Captures the cluster's token. This precedes the read from the database, or a renewal could overtake that read.
    ///
    /// # Errors
    /// Returns the reason if this node currently refuses all connections.
    fn begin_check(&self) -> Result<IdentityCheck, String>;

    /// Returns the time at which the verdict last changed. Earlier checks are void.
    fn changed_at(&self) -> Instant;

    /// Returns whether the last verdict was that the database is this cluster's, and current.
    fn is_current(&self) -> bool;

    fn lineage(&self) -> Uuid;

    /// Records a token that the database has committed in the cluster state.
    fn publish(&self, row: IdentityRow) -> BoxFuture<'_, Result<(), String>>;
}

/// The numbers that show whether a request or a workflow has changed the database. Unlike [`Store::revision`], they
/// ignore heartbeats and the other databases of a shared server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseActivity {
    pub last_audit_entry: Option<i64>,
    pub last_event: Option<i64>,
    /// The newest version of any deployment's directories.
    pub directory_version: Option<i64>,
}

fn identity_row(row: &tokio_postgres::Row) -> IdentityRow {
    from_row! { row => IdentityRow, cluster_id, lineage, counter, is_outdated, server }
}

async fn read_row(client: &Client) -> Result<Option<IdentityRow>, tokio_postgres::Error> {
    let sql = format!("SELECT {COLUMNS} FROM recovery.identity");
    match client.query_typed(&sql, &[]).await {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(None),
        rows => Ok(rows?.first().map(identity_row)),
    }
}

/// Reads the identity of a database with any schema. A marked database needs one round trip.
pub(crate) async fn read_identity(client: &Client) -> Result<DatabaseIdentity, tokio_postgres::Error> {
    if let Some(row) = read_row(client).await? {
        return Ok(DatabaseIdentity::Marked(row));
    }
    let has_users = match client.query_typed("SELECT FROM users, tenants LIMIT 1", &[]).await {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => false,
        rows => !rows?.is_empty(),
    };
    if !has_users {
        return Ok(DatabaseIdentity::Empty);
    }
    // Another node may have claimed and initialized the database since the first query.
    let row = read_row(client).await?;
    Ok(row.map_or(DatabaseIdentity::Unmarked, DatabaseIdentity::Marked))
}

/// Fails with [`StoreError::Unavailable`] if the guard refuses the database behind a connection.
pub(crate) async fn check_connection(guard: Option<&dyn IdentityGuard>, client: &Client) -> Result<(), StoreError> {
    let Some(guard) = guard else {
        return Ok(());
    };
    let check = guard.begin_check().map_err(StoreError::Unavailable)?;
    let identity = read_identity(client).await.map_err(StoreError::from_read)?;
    check(&identity).map_err(StoreError::Unavailable)
}

impl Store {
    /// Reads the database's identity, and writes nothing.
    pub async fn identity(&self) -> Result<DatabaseIdentity, StoreError> {
        let client = self.pooled_client().await?;
        read_identity(&client).await.map_err(StoreError::from_read)
    }

    /// Returns whether the node's last verdict forbids changes. It does not query the database.
    pub fn is_distrusted(&self) -> bool {
        self.guard.as_ref().is_some_and(|guard| !guard.is_current())
    }

    /// Returns an ID that changes whenever the cluster accepts a database that was not current.
    pub fn lineage(&self) -> Uuid {
        self.guard.as_ref().map_or(Uuid::nil(), |guard| guard.lineage())
    }

    /// Returns whether the database has the cluster's token, so that a missing row may justify a deletion. The caller
    /// must first have caught up with the cluster state.
    pub async fn proves_current(&self) -> Result<bool, StoreError> {
        if self.is_distrusted() {
            return Ok(false);
        }
        let client = self.pooled_client().await?;
        check_connection(self.guard.as_deref(), &client).await?;
        Ok(!self.is_distrusted())
    }

    /// Marks the database as this cluster's, unless its row has changed since the caller has read `seen`.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if another node or cluster came first.
    pub async fn identity_claim(
        &self,
        seen: &DatabaseIdentity,
        cluster_id: &str,
        lineage: Uuid,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        transaction
            .write("SELECT pg_advisory_xact_lock($1)", &[&CLAIM_LOCK])
            .await?;
        transaction
            .batch_execute(SCHEMA_SQL)
            .await
            .map_err(StoreError::from_read)?;
        let sql = "INSERT INTO recovery.identity AS stored (cluster_id, lineage) VALUES ($1, $2)
            ON CONFLICT (singleton) DO UPDATE SET cluster_id = $1, lineage = $2, is_outdated = false
            WHERE concat_ws('/', stored.cluster_id, stored.lineage, stored.counter) = $3";
        if transaction
            .write(sql, &[&cluster_id, &lineage, &seen.fingerprint()])
            .await?
            == 0
        {
            return Err(StoreError::Unavailable("the database was claimed concurrently".into()));
        }
        transaction.commit().await
    }

    /// Commits a new token, and records it in the cluster state. Every earlier copy of the database is then recognized
    /// as outdated. The commit does not change [`Store::revision`].
    pub async fn identity_renew(&self) -> Result<(), StoreError> {
        let Some(guard) = self.guard.as_deref() else {
            return Ok(());
        };
        let check = guard.begin_check().map_err(StoreError::Unavailable)?;
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let sql = format!("SELECT {COLUMNS} FROM recovery.identity WHERE NOT is_outdated FOR UPDATE");
        let Some(locked) = transaction.read_opt(&sql, &[]).await? else {
            return Err(StoreError::Unavailable("the database is not current".into()));
        };
        // Without this check, renewals would let an outdated database catch up with the cluster's counter.
        check(&DatabaseIdentity::Marked(identity_row(&locked))).map_err(StoreError::Unavailable)?;
        let sql = format!(
            "WITH uncounted AS (UPDATE health.probes SET commits = commits + 1
                WHERE slot = coalesce((SELECT slot FROM health.probes LIMIT 1 FOR UPDATE SKIP LOCKED), 1))
            UPDATE recovery.identity SET counter = counter + 1 RETURNING {COLUMNS}"
        );
        let renewed = identity_row(&transaction.write_one(&sql, &[]).await?);
        transaction.commit().await?;
        drop(client);
        guard.publish(renewed).await.map_err(StoreError::Unavailable)
    }

    /// Holds a database that went back in time, and takes its unfinished executions from their managers.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if the row is no longer `seen`.
    pub async fn identity_mark_outdated(&self, seen: &IdentityRow) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let sql = "UPDATE recovery.identity SET is_outdated = true
            WHERE cluster_id = $1 AND lineage = $2 AND counter = $3";
        if transaction
            .write(sql, &[&seen.cluster_id, &seen.lineage, &seen.counter])
            .await?
            == 0
        {
            return Err(StoreError::Unavailable("the database changed during its check".into()));
        }
        // A running manager may have an owner epoch that the database has lost, so the epochs skip ahead.
        let sql = format!(
            "INSERT INTO recovery.hold DEFAULT VALUES ON CONFLICT DO NOTHING; {HOLD_EXECUTIONS_SQL};
            UPDATE executions SET owner = NULL, owner_epoch = owner_epoch + 1000 WHERE id IN {HELD_EXECUTIONS}"
        );
        transaction.batch_execute(&sql).await.map_err(StoreError::from_read)?;
        transaction.commit().await
    }

    /// Returns the numbers by which the leader decides whether the token needs a renewal.
    pub async fn activity(&self) -> Result<DatabaseActivity, StoreError> {
        let sql = "SELECT (SELECT max(id) FROM audit_log) AS last_audit_entry,
            (SELECT max(storage_id) FROM events) AS last_event,
            (SELECT max(version) FROM directories.versions) AS directory_version";
        let row = self.client().await?.read_one(sql, &[]).await?;
        Ok(from_row! { row => DatabaseActivity, last_audit_entry, last_event, directory_version })
    }
}
