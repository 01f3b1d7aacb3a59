//! Determines whether a request has committed, after its connection was lost during the commit.
//!
//! The transaction inserts a marker with a unique ID. To resolve its outcome, another connection inserts the same ID.
//! That insert waits for the transaction if it is still running, and prevents its commit if that is still in transit.
//! It is a replicated write itself, so no failover can change the result afterwards.

use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, retry_on_unavailable};

/// Minimum lifetime of a marker. It is measured with a monotonic clock, because a wall clock can jump.
const RETENTION: Duration = Duration::from_secs(600);

/// The marker of one commit.
pub(crate) struct CommitMarker {
    id: Uuid,
    created_at: Instant,
}

impl CommitMarker {
    pub(crate) fn new() -> Self {
        Self {
            id: Uuid::now_v7(),
            created_at: Instant::now(),
        }
    }

    /// Returns the statements that commit with this marker. Unlike `COMMIT` alone, they fail in an aborted transaction.
    pub(crate) fn commit_sql(&self) -> String {
        let id = self.id;
        format!("INSERT INTO requests.commit_markers (id, is_committed) VALUES ('{id}', true); COMMIT")
    }

    /// Returns the result of the interrupted commit. It stays unknown if the database does not respond in time.
    pub(crate) async fn resolve(&self, store: &Store) -> Result<(), StoreError> {
        let resolving = retry_on_unavailable(|| store.commit_marker_claim(self.id));
        match tokio::time::timeout(store.timeout(), resolving).await {
            Ok(Ok(true)) => Ok(()),
            // After a longer pause of this manager, the marker may be missing because it has expired.
            Ok(Ok(false)) if self.created_at.elapsed() < RETENTION / 2 => Err(StoreError::Unavailable(
                "the connection was lost before the commit".into(),
            )),
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to find out whether a request has committed");
                Err(StoreError::UnknownOutcome)
            }
            Ok(Ok(false)) | Err(_) => Err(StoreError::UnknownOutcome),
        }
    }
}

/// The state of [`Store::commit_markers_expire`]: the newest marker's ID, and the time at which it was read. Its number
/// would not do, because a restored database uses the same numbers again.
#[derive(Debug, Default)]
pub struct MarkerExpiry(Option<(Option<Uuid>, Instant)>);

impl Store {
    async fn commit_marker_claim(&self, id: Uuid) -> Result<bool, StoreError> {
        let sql = "INSERT INTO requests.commit_markers AS m (id, is_committed) VALUES ($1, false)
            ON CONFLICT (id) DO UPDATE SET is_committed = m.is_committed RETURNING is_committed";
        let client = self.writer(&Bookkeeping).await?;
        Ok(client.write_one(sql, &[&id]).await?.get(0))
    }

    /// Deletes the markers that an earlier call has seen at least ten minutes ago.
    pub async fn commit_markers_expire(&self, expiry: &mut MarkerExpiry) -> Result<(), StoreError> {
        let last_expired = match expiry.0 {
            Some((_, read_at)) if read_at.elapsed() < RETENTION => return Ok(()),
            Some((id, _)) => id,
            None => None,
        };
        let sql = "WITH expired AS (DELETE FROM requests.commit_markers WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM requests.commit_markers
                WHERE number <= (SELECT number FROM requests.commit_markers WHERE id = $1) FOR UPDATE SKIP LOCKED)))
            SELECT (SELECT id FROM requests.commit_markers ORDER BY number DESC LIMIT 1)";
        let client = self.writer(&Bookkeeping).await?;
        let newest = client.write_one(sql, &[&last_expired]).await?.get(0);
        expiry.0 = Some((newest, Instant::now()));
        Ok(())
    }
}
