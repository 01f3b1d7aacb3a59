//! The statements of a manager's health probe. They use a connection of their own, so a busy pool does not delay them.

use conclave_runtime::Tasks;
use jiff::Timestamp;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, NoTls};
use uuid::Uuid;

use crate::identity::check_connection;
use crate::{Store, StoreError};

/// Commits, and advances the horizon of `health.trusted_now()`. After a jump of the clock, the horizon advances only by
/// the time between the probes. A jump that has lasted for eight hours is accepted.
const COMMIT_SQL: &str = "
    WITH reading AS (
        SELECT least(greatest(now() - probed_at, '0'), '4 seconds') AS elapsed,
            abs(extract(epoch FROM now() - horizon)) > 60 AND distrusted_for < '8 hours' AS is_distrusted
        FROM health.clock FOR UPDATE SKIP LOCKED),
    tracked AS (
        UPDATE health.clock SET probed_at = now(), latest = greatest(latest, now()),
            horizon = CASE WHEN is_distrusted THEN horizon + elapsed ELSE now() END,
            distrusted_for = CASE WHEN is_distrusted THEN distrusted_for + elapsed ELSE '0' END
        FROM reading)
    UPDATE health.probes SET commits = commits + 1
    WHERE slot = coalesce((SELECT slot FROM health.probes LIMIT 1 FOR UPDATE SKIP LOCKED), 1)";

/// Commits, and moves the heartbeat to the time `$2` unless that is null.
const HEARTBEAT_SQL: &str = "
    WITH beat AS (UPDATE health.heartbeat SET node = $1, at = $2 WHERE $2::timestamptz IS NOT NULL)
    UPDATE health.probes SET commits = commits + 1
    WHERE slot = coalesce((SELECT slot FROM health.probes LIMIT 1 FOR UPDATE SKIP LOCKED), 1)";

/// It reads no table, so it also works while a session has locked them all. A manager that waits for its turn to
/// migrate the schema is not blocked.
const FACTS_SQL: &str = "
    WITH blocked AS (
        SELECT pid FROM pg_stat_get_activity(NULL)
        WHERE wait_event_type = 'Lock' AND pg_get_userbyid(usesysid) = current_user
            AND state_change < now() - interval '5 seconds' AND query <> 'SELECT pg_advisory_lock($1)')
    SELECT (SELECT sum(pg_stat_get_db_numbackends(oid)) FROM pg_database)::int AS sessions,
        current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
            AS max_sessions,
        (SELECT count(*) FROM blocked)::int AS blocked_sessions,
        ARRAY(SELECT unnest(pg_blocking_pids(pid)) FROM blocked EXCEPT SELECT pid FROM blocked ORDER BY 1 LIMIT 10)
            AS blocking_pids";

const EXECUTIONS_SQL: &str = concat!(
    "
    SELECT id, status = 'pending' AS is_pending,
        coalesce((SELECT storage_id FROM events WHERE execution_id = e.id AND reported_timestamp <= now()
            ORDER BY reported_timestamp DESC, storage_id DESC LIMIT 1), 0) AS progress
    FROM executions e WHERE status NOT IN ",
    inactive!(),
    "
        AND NOT EXISTS (SELECT FROM recovery.held_executions WHERE execution_id = e.id)"
);

/// The state of the database server that affects the cluster's health.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerFacts {
    pub sessions: i32,
    pub max_sessions: i32,
    /// The number of the managers' statements that have waited for a lock for more than 5 s.
    pub blocked_sessions: i32,
    pub blocking_pids: Vec<i32>,
}

/// An execution that should be making progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveExecution {
    pub id: Uuid,
    /// Whether no manager has started it yet.
    pub is_pending: bool,
    /// A number that changes with each new event or log line.
    pub progress: i64,
}

/// The last commit of the node that measures availability.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    pub node: String,
    pub at: Timestamp,
}

/// A connection for probes. Its methods have no timeout, and fail if the connection is lost.
pub struct ProbeSession(Client);

impl Store {
    /// Opens a connection for probes.
    ///
    /// # Errors
    /// Fails if the database accepts no new connection.
    pub async fn probe_session(&self) -> Result<ProbeSession, StoreError> {
        let (client, connection) = self.config().connect(NoTls).await.map_err(StoreError::from_read)?;
        Tasks::new("store probe").spawn("connection", async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "the probe's connection was lost");
            }
        });
        // An abandoned statement must not keep waiting on the server.
        client
            .batch_execute("SET lock_timeout = '5s'")
            .await
            .map_err(StoreError::from_read)?;
        check_connection(self.guard.as_deref(), &client).await?;
        Ok(ProbeSession(client))
    }
}

impl ProbeSession {
    /// Makes one round trip to the server.
    pub async fn ping(&self) -> Result<(), StoreError> {
        self.0.batch_execute("").await.map_err(StoreError::from_read)
    }

    /// Makes one round trip with this many bytes in each direction.
    pub async fn echo(&self, bytes: usize) -> Result<(), StoreError> {
        let payload = vec![0_u8; bytes];
        let echoed = self.0.query_typed("SELECT $1", &[(&payload, Type::BYTEA)]).await;
        echoed.map(drop).map_err(StoreError::from_read)
    }

    /// Commits a change as durably as a user's change, without changing [`Store::revision`].
    pub async fn commit(&self) -> Result<(), StoreError> {
        self.0.batch_execute(COMMIT_SQL).await.map_err(StoreError::from_read)
    }

    /// Returns the stored heartbeat, unless there has never been one.
    pub async fn heartbeat(&self) -> Result<Option<Heartbeat>, StoreError> {
        let sql = "SELECT node, at FROM health.heartbeat WHERE at IS NOT NULL";
        let row = self.0.query_opt(sql, &[]).await.map_err(StoreError::from_read)?;
        Ok(row.map(|row| from_row! { row => Heartbeat, node, at }))
    }

    /// Commits like [`Self::commit`], and stores a heartbeat if `at` is set.
    pub async fn heartbeat_commit(&self, node: &str, at: Option<Timestamp>) -> Result<(), StoreError> {
        let committed = self
            .0
            .query_typed(HEARTBEAT_SQL, &[(&node, Type::TEXT), (&at, Type::TIMESTAMPTZ)])
            .await;
        committed.map(drop).map_err(StoreError::from_read)
    }

    pub async fn facts(&self) -> Result<ServerFacts, StoreError> {
        let row = self.0.query_one(FACTS_SQL, &[]).await.map_err(StoreError::from_read)?;
        Ok(from_row! { row => ServerFacts, sessions, max_sessions, blocked_sessions, blocking_pids })
    }

    /// Returns the time at which maintenance mode was requested, if it is on.
    pub async fn maintenance_since(&self) -> Result<Option<Timestamp>, StoreError> {
        let sql = "SELECT (SELECT requested_at FROM maintenance)";
        Ok(self.0.query_one(sql, &[]).await.map_err(StoreError::from_read)?.get(0))
    }

    pub async fn active_executions(&self) -> Result<Vec<ActiveExecution>, StoreError> {
        let rows = self.0.query(EXECUTIONS_SQL, &[]).await.map_err(StoreError::from_read)?;
        Ok(rows
            .iter()
            .map(|row| from_row! { row => ActiveExecution, id, is_pending, progress })
            .collect())
    }
}
