//! The statements of a manager's health probe. They use a connection of their own, so a busy pool does not delay them.

use std::collections::HashMap;

use conclave_runtime::Tasks;
use futures::FutureExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};
use uuid::Uuid;

use crate::schema::identity::check_connection;
use crate::{Store, StoreError};

/// Commits, and advances the horizon of `health.trusted_now()`. After a jump of the clock, the horizon advances only by
/// the time between the probes. A jump that has lasted for eight hours is accepted. The statement also moves the
/// heartbeat to the time `$2`, unless that is null.
const COMMIT_SQL: &str = "
    WITH reading AS (
        SELECT least(greatest(now() - probed_at, '0'), '4 seconds') AS elapsed,
            abs(extract(epoch FROM now() - horizon)) > 60 AND distrusted_for < '8 hours' AS is_distrusted
        FROM health.clock FOR UPDATE SKIP LOCKED),
    tracked AS (
        UPDATE health.clock SET probed_at = now(), latest = greatest(latest, now()),
            horizon = CASE WHEN is_distrusted THEN horizon + elapsed ELSE now() END,
            distrusted_for = CASE WHEN is_distrusted THEN distrusted_for + elapsed ELSE '0' END
        FROM reading),
    beat AS (UPDATE health.heartbeat SET node = $1, at = $2 WHERE $2::timestamptz IS NOT NULL)
    UPDATE health.probes SET commits = commits + 1
    WHERE slot = coalesce((SELECT slot FROM health.probes LIMIT 1 FOR UPDATE SKIP LOCKED), 1)";

/// A commit becomes visible only after its acknowledgement, so a recent one proves that commits work.
const ECHO_SQL: &str = "
    SELECT abs(extract(epoch FROM now() - probed_at)) < 1.25 AND current_setting('transaction_read_only') = 'off',
        $1::bytea
    FROM health.clock";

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
pub struct ProbeSession {
    client: Client,
    statements: Mutex<HashMap<&'static str, Statement>>,
}

impl Store {
    /// Opens a connection for probes.
    ///
    /// # Errors
    /// Fails if the database accepts no new connection.
    pub async fn probe_session(&self) -> Result<ProbeSession, StoreError> {
        let (client, connection) = self.connector().connect().await?;
        Tasks::new("store probe").spawn("connection", async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "the probe's connection was lost");
            }
        });
        // An abandoned statement must not keep waiting on the server.
        client
            .batch_execute("SET lock_timeout = '5s'; SET plan_cache_mode = force_generic_plan")
            .await
            .map_err(StoreError::from_read)?;
        check_connection(self.guard.as_deref(), &client).await?;
        Ok(ProbeSession {
            client,
            statements: Mutex::default(),
        })
    }

    /// Like [`Self::probe_session`], but lets the requests that have waited for a new primary go first.
    pub async fn probe_session_after_requests(&self) -> Result<ProbeSession, StoreError> {
        self.connect_after_requests(|| self.probe_session().boxed()).await
    }

    /// Makes one round trip on a pooled connection, without a statement.
    pub async fn ping(&self) -> Result<(), StoreError> {
        let client = self.pooled_client().await?;
        client.check_connection().await.map_err(StoreError::from_read)
    }
}

impl ProbeSession {
    /// Runs a statement that is prepared once for each connection.
    async fn query(&self, sql: &'static str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, StoreError> {
        let cached = self.statements.lock().get(sql).cloned();
        let statement = match cached {
            Some(statement) => statement,
            None => self.client.prepare(sql).await.map_err(StoreError::from_read)?,
        };
        self.statements.lock().insert(sql, statement.clone());
        self.client
            .query(&statement, parameters)
            .await
            .map_err(StoreError::from_read)
    }

    /// Makes one round trip to the server, without a statement.
    pub async fn ping(&self) -> Result<(), StoreError> {
        self.client.check_connection().await.map_err(StoreError::from_read)
    }

    /// Returns whether a probe of any node has just committed. The round trip has `bytes` bytes in each direction.
    pub async fn sees_recent_commit(&self, bytes: usize) -> Result<bool, StoreError> {
        let payload = vec![0_u8; bytes];
        let rows = self.query(ECHO_SQL, &[&payload]).await?;
        Ok(rows.iter().any(|row| row.get::<_, Option<bool>>(0) == Some(true)))
    }

    /// Commits a change as durably as a user's change, without changing [`Store::revision`].
    pub async fn commit(&self) -> Result<(), StoreError> {
        self.heartbeat_commit("", None).await
    }

    /// Returns the stored heartbeat, unless there has never been one. If the previous primary committed something
    /// else before its next heartbeat was due, the result has the time of that commit.
    pub async fn heartbeat(&self) -> Result<Option<Heartbeat>, StoreError> {
        let sql = "SELECT node, CASE WHEN replayed BETWEEN at AND at + '1.25 seconds' THEN replayed ELSE at END AS at
            FROM health.heartbeat, pg_last_xact_replay_timestamp() replayed WHERE at IS NOT NULL";
        let row = self.client.query_opt(sql, &[]).await.map_err(StoreError::from_read)?;
        Ok(row.map(|row| from_row! { row => Heartbeat, node, at }))
    }

    /// Commits like [`Self::commit`], and stores a heartbeat if `at` is set.
    pub async fn heartbeat_commit(&self, node: &str, at: Option<Timestamp>) -> Result<(), StoreError> {
        self.query(COMMIT_SQL, &[&node, &at]).await.map(drop)
    }

    pub async fn facts(&self) -> Result<ServerFacts, StoreError> {
        let row = self.query(FACTS_SQL, &[]).await?.pop();
        let row = row.ok_or_else(|| StoreError::Internal("the server did not report its state".into()))?;
        Ok(from_row! { row => ServerFacts, sessions, max_sessions, blocked_sessions, blocking_pids })
    }

    /// Returns the time at which maintenance mode was requested, if it is on.
    pub async fn maintenance_since(&self) -> Result<Option<Timestamp>, StoreError> {
        let rows = self.query("SELECT requested_at FROM maintenance", &[]).await?;
        Ok(rows.first().and_then(|row| row.get(0)))
    }

    pub async fn active_executions(&self) -> Result<Vec<ActiveExecution>, StoreError> {
        let rows = self
            .client
            .query(EXECUTIONS_SQL, &[])
            .await
            .map_err(StoreError::from_read)?;
        Ok(rows
            .iter()
            .map(|row| from_row! { row => ActiveExecution, id, is_pending, progress })
            .collect())
    }
}
