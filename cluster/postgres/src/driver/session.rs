//! The driver's queries to the local server and its upstream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_runtime::FailureTimeout;
use conclave_status::details::{Lag, WalPosition};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, NoTls, Row, Statement};

use super::layout::{COPY_PORT, LOCAL_PORT, Layout};
use crate::preload::Libraries;
use crate::{DatabaseError, RESERVED_USERS, SUPERUSER, SegmentSize};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the driver's status query, after which the driver tries a new connection.
const OBSERVE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// Timeout for the queries that only read the server's memory.
const QUERY_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(5);
/// The sessions that are kept free for superusers, the driver and backups.
const SPARE_SESSIONS: usize = 10;
/// The sessions that logins may have together, however many the managers need.
const MIN_LOGIN_SHARE: usize = 10;
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(30);
const PROMOTE_POLL_INTERVAL: Duration = Duration::from_millis(4);

/// The state that the server reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServerState {
    pub(crate) in_recovery: bool,
    pub(crate) lsn: Lsn,
    pub(crate) timeline: u32,
    /// On a standby, the end of the last complete WAL record that it has replayed.
    pub(crate) replayed: Lsn,
    /// Whether the standby is streaming WAL.
    pub(crate) receiving: bool,
    /// Whether a WAL receiver process exists, even if it is not streaming.
    pub(crate) has_receiver: bool,
    /// Whether the standby has received WAL since it started. Until then, the end of its WAL is only known once all of
    /// it has been replayed.
    pub(crate) has_received: bool,
    pub(crate) system_id: String,
    /// Names of the standbys that stream from this server.
    pub(crate) standbys: BTreeSet<String>,
    /// The position that each connected standby has replayed, by name.
    pub(crate) replayed_by: BTreeMap<String, Lsn>,
}

impl ServerState {
    /// Returns the end of a standby's replayed WAL. A partially received record will be overwritten and does not count.
    pub(crate) fn replayed_position(&self) -> WalPosition {
        WalPosition {
            timeline: self.timeline,
            lsn: self.replayed,
        }
    }
}

/// A sample of the server's work. Two consecutive samples show whether it makes progress.
#[derive(Debug, Clone, Default)]
pub(crate) struct Activity {
    pub(crate) flushed: Lsn,
    pub(crate) replayed: Lsn,
    /// Whether a process is writing or syncing WAL, or waiting for one that does.
    pub(crate) is_writing_wal: bool,
    /// On a standby that streams, the time of the primary's last message. Only its changes matter.
    pub(crate) last_message: Option<String>,
    pub(crate) checksum_failures: i64,
    pub(crate) login_sessions: usize,
    pub(crate) max_sessions: usize,
}

impl Activity {
    /// Returns the number of sessions that the managers leave to the logins, if the logins have more.
    pub(crate) fn exceeded_login_share(&self, reserved: usize) -> Option<usize> {
        let share = self
            .max_sessions
            .saturating_sub(SPARE_SESSIONS + reserved)
            .max(MIN_LOGIN_SHARE);
        (self.login_sessions > share).then_some(share)
    }
}

/// A primary that can be the source of a clone or rewind.
#[derive(Debug, Clone)]
pub(crate) struct CopySource {
    pub(crate) timeline: u32,
    /// The primary's major version.
    pub(crate) version: u32,
    /// Names of the standbys that stream from the primary.
    pub(crate) standbys: BTreeSet<String>,
    /// The timeline and the number of each of the primary's WAL segments.
    pub(super) segments: Vec<(u32, u64)>,
    pub(crate) segment_size: SegmentSize,
    /// The size of the primary's databases, or zero if it was not measured.
    pub(crate) table_bytes: u64,
}

impl CopySource {
    /// Returns whether the primary has later WAL, but no longer the segment that contains `lsn`.
    pub(crate) fn has_removed(&self, lsn: Lsn) -> bool {
        let needed = self.segment_size.number_at(lsn);
        let numbers = || self.segments.iter().map(|(_, number)| *number);
        numbers().all(|number| number != needed) && numbers().any(|number| number > needed)
    }

    /// Returns whether a copy of the databases is smaller than the WAL, all of which `pg_rewind` would transfer.
    pub(crate) fn is_smaller_than_wal(&self) -> bool {
        self.table_bytes < self.segments.len() as u64 * self.segment_size.bytes()
    }

    pub(crate) fn segment_names(&self) -> impl Iterator<Item = String> {
        let name = |(timeline, number): &(u32, u64)| self.segment_size.file_name(*timeline, *number);
        self.segments.iter().map(name)
    }
}

/// A connection to the local server.
pub(crate) struct Session {
    client: Client,
    /// The prepared status query. It runs several times per second, so it is parsed and planned only once per
    /// connection.
    observe: OnceCell<Statement>,
    activity: OnceCell<Statement>,
}

/// The status query. A standby's timeline is the highest one for which it has WAL, either in its current stream or in
/// `pg_wal`. The control file is not sufficient: it records a timeline only when pages are written, long after WAL on
/// that timeline was acknowledged. Timeline numbers are never reused, so a higher timeline is always a later one.
/// The directory has hundreds of files, so it is listed only while there is no stream, as in every election.
///
/// PostgreSQL shows a WAL receiver as streaming as soon as it connects, even if the primary then rejects its request
/// for WAL that has been removed. A receiver therefore only counts once it has received a message, or has waited for
/// one for a second. Until the first message, both message times are the time at which the receiver started. A receiver
/// that still waits for the response to a command does not count either.
const OBSERVE_SQL: &str = "
    SELECT pg_is_in_recovery(),
        CASE WHEN pg_is_in_recovery()
            THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
            ELSE pg_current_wal_flush_lsn() END::text,
        CASE WHEN pg_is_in_recovery()
            THEN greatest(
                (SELECT received_tli FROM pg_stat_wal_receiver),
                CASE WHEN NOT EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') THEN
                    (SELECT ('x' || left(max(name), 8))::bit(32)::int FROM pg_ls_dir('pg_wal') name
                        WHERE length(name) = 24 AND ltrim(name, '0123456789ABCDEF') = '') END,
                (SELECT min_recovery_end_timeline FROM pg_control_recovery()),
                (SELECT timeline_id FROM pg_control_checkpoint()))
            ELSE ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int END,
        EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'
            AND (last_msg_send_time <> last_msg_receipt_time OR last_msg_receipt_time < now() - interval '1 second')
            AND NOT EXISTS (SELECT FROM pg_stat_get_activity(pg_stat_wal_receiver.pid)
                WHERE wait_event ILIKE 'libpqwalreceiver%')),
        (SELECT system_identifier::text FROM pg_control_system()),
        ARRAY(SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'),
        pg_last_wal_receive_lsn() IS NOT NULL,
        EXISTS (SELECT FROM pg_stat_wal_receiver),
        pg_last_wal_replay_lsn()::text,
        ARRAY(SELECT replay_lsn::text || ' ' || application_name
            FROM pg_stat_replication WHERE replay_lsn IS NOT NULL)";

/// The query for [`Activity`]. The case of the wait events' names differs between PostgreSQL's versions.
///
/// A streaming WAL receiver exits when its primary is silent, so a long silence proves that the receiver hangs. The
/// commands before the stream have no timeout, and a wait for their responses proves nothing.
const ACTIVITY_SQL: &str = "
    SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn() ELSE pg_current_wal_flush_lsn() END::text,
        pg_last_wal_replay_lsn()::text,
        bool_or(lower(wait_event) IN
            ('walwrite', 'walsync', 'walinsert', 'walinitwrite', 'walinitsync', 'walbufmapping')) IS TRUE,
        (SELECT last_msg_receipt_time::text FROM pg_stat_get_wal_receiver() receiver WHERE status = 'streaming'
            AND NOT EXISTS (SELECT FROM pg_stat_get_activity(receiver.pid) WHERE wait_event ILIKE 'libpqwalreceiver%')),
        (SELECT coalesce(sum(pg_stat_get_db_checksum_failures(oid)), 0)::bigint
            FROM (SELECT oid FROM pg_database UNION ALL SELECT 0::oid) databases),
        count(*) FILTER (WHERE backend_type = 'client backend' AND pg_get_userbyid(usesysid) <> ALL($1))::int,
        current_setting('max_connections')::int
    FROM pg_stat_get_activity(NULL)";

/// Returns whether the server is still in recovery. A promotion soon after the end of the stream first sleeps for the
/// rest of `wal_retrieve_retry_interval`, and the reload signal ends that sleep.
const PROMOTION_POLL_SQL: &str = "
    SELECT pg_is_in_recovery(),
        (SELECT pg_reload_conf() FROM pg_stat_get_activity(NULL) WHERE wait_event = 'RecoveryRetrieveRetryInterval')";

/// Awaits a query that a working server answers at once.
async fn quickly<T>(
    what: &'static str,
    query: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, DatabaseError> {
    let result = tokio::time::timeout(QUERY_TIMEOUT.get(), query).await;
    result
        .map_err(|_| DatabaseError::Timeout("a query of the local server"))?
        .map_err(DatabaseError::query(what))
}

fn lsn_in(row: &Row, column: usize) -> Lsn {
    let text: Option<&str> = row.get(column);
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

impl Session {
    /// Connects to the local server. The returned future resolves when the connection is lost, which lets the driver
    /// notice a crash immediately.
    pub(crate) async fn connect(
        layout: &Layout,
        password: &str,
        database: &str,
    ) -> Result<(Self, impl Future<Output = ()> + Send + 'static), DatabaseError> {
        Self::connect_to(layout, LOCAL_PORT, password, database).await
    }

    /// Connects to this node's upstream server.
    pub(crate) async fn connect_upstream(
        layout: &Layout,
        password: &str,
        database: &str,
    ) -> Result<(Self, impl Future<Output = ()> + Send + 'static), DatabaseError> {
        Self::connect_to(layout, COPY_PORT, password, database).await
    }

    async fn connect_to(
        layout: &Layout,
        port: u16,
        password: &str,
        database: &str,
    ) -> Result<(Self, impl Future<Output = ()> + Send + 'static), DatabaseError> {
        let mut config = Config::new();
        config
            .host_path(&layout.socket_dir)
            .port(port)
            .user(SUPERUSER)
            .password(password)
            .dbname(database)
            .application_name("conclave driver")
            .options("-c statement_timeout=0");
        let connecting = config.connect(NoTls);
        let (client, connection) = tokio::time::timeout(CONNECT_TIMEOUT, connecting)
            .await
            .map_err(|_| DatabaseError::Timeout("connecting to the server"))?
            .map_err(DatabaseError::connect)?;
        let connection_closed = async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "the connection to the server was lost");
            }
        };
        let session = Self {
            client,
            observe: OnceCell::new(),
            activity: OnceCell::new(),
        };
        Ok((session, connection_closed))
    }

    /// Returns a primary's timeline and version, after making sure that its control file records that timeline. Returns
    /// `None` on a standby.
    pub(crate) async fn prepare_as_source(&self) -> Result<Option<CopySource>, DatabaseError> {
        let sql = "SELECT timeline, known, current_setting('server_version_num')::int / 10000,
                ARRAY(SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'),
                ARRAY(SELECT pg_ls_dir('pg_wal')), (SELECT bytes_per_wal_segment FROM pg_control_init()) FROM
            (SELECT CASE WHEN pg_is_in_recovery() THEN NULL ELSE
                ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int END AS timeline) here,
            (SELECT timeline_id AS known FROM pg_control_checkpoint()) file";
        let row = self
            .client
            .query_one(sql, &[])
            .await
            .map_err(DatabaseError::query("query the upstream server"))?;
        let timeline: Option<i32> = row.get(0);
        let control_timeline: i32 = row.get(1);
        if timeline.is_some_and(|timeline| control_timeline < timeline) {
            self.checkpoint().await?;
        }
        let segment_bytes = u64::from(row.get::<_, i32>(5).unsigned_abs());
        let segment_size =
            SegmentSize::try_from(segment_bytes).map_err(|error| DatabaseError::Unexpected(error.to_string()))?;
        let file_names: Vec<&str> = row.get(4);
        let segments = file_names.iter().filter_map(|name| segment_size.parse_file_name(name));
        Ok(timeline.map(|timeline| CopySource {
            timeline: timeline.unsigned_abs(),
            version: row.get::<_, i32>(2).unsigned_abs(),
            standbys: row.get::<_, Vec<String>>(3).into_iter().collect(),
            segments: segments.collect(),
            segment_size,
            table_bytes: 0,
        }))
    }

    pub(crate) async fn size_of_databases(&self) -> Result<u64, DatabaseError> {
        let sql = "SELECT sum(pg_database_size(oid))::bigint FROM pg_database";
        let row = self.client.query_one(sql, &[]).await;
        let row = row.map_err(DatabaseError::query("measure the databases"))?;
        Ok(row.get::<_, i64>(0).unsigned_abs())
    }

    async fn observe(&self) -> Result<Row, tokio_postgres::Error> {
        let statement = self
            .observe
            .get_or_try_init(|| self.client.prepare(OBSERVE_SQL))
            .await?;
        self.client.query_one(statement, &[]).await
    }

    pub(crate) async fn server_state(&self) -> Result<ServerState, DatabaseError> {
        let row = tokio::time::timeout(OBSERVE_TIMEOUT.get(), self.observe())
            .await
            .map_err(|_| DatabaseError::Timeout("observing the local server"))?
            .map_err(DatabaseError::query("observe"))?;
        let timeline: Option<i32> = row.get(2);
        let standbys: Vec<String> = row.get(5);
        let replayed_by = row.get::<_, Vec<&str>>(9).into_iter().filter_map(|entry| {
            let (lsn, name) = entry.split_once(' ')?;
            Some((name.to_owned(), lsn.parse::<Lsn>().ok()?))
        });
        Ok(ServerState {
            replayed_by: replayed_by.collect(),
            in_recovery: row.get(0),
            lsn: lsn_in(&row, 1),
            timeline: timeline.and_then(|timeline| u32::try_from(timeline).ok()).unwrap_or(0),
            replayed: lsn_in(&row, 8),
            receiving: row.get(3),
            has_received: row.get(6),
            has_receiver: row.get(7),
            system_id: row.get(4),
            standbys: standbys.into_iter().collect(),
        })
    }

    pub(crate) async fn activity(&self) -> Result<Activity, DatabaseError> {
        let query = async {
            let statement = self
                .activity
                .get_or_try_init(|| self.client.prepare(ACTIVITY_SQL))
                .await?;
            self.client.query_one(statement, &[&&RESERVED_USERS[..]]).await
        };
        let row = quickly("probe", query).await?;
        Ok(Activity {
            flushed: lsn_in(&row, 0),
            replayed: lsn_in(&row, 1),
            is_writing_wal: row.get(2),
            last_message: row.get(3),
            checksum_failures: row.get(4),
            login_sessions: row.get::<_, i32>(5).unsigned_abs() as usize,
            max_sessions: row.get::<_, i32>(6).unsigned_abs() as usize,
        })
    }

    /// Returns whether a standby that has no primary has replayed all of its WAL.
    pub(crate) async fn is_waiting_for_wal(&self) -> Result<bool, DatabaseError> {
        let sql = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryRetrieveRetryInterval')";
        let row = quickly("check WAL replay", self.client.query_one(sql, &[])).await?;
        Ok(row.get(0))
    }

    /// Terminates all but the `share` oldest sessions of logins.
    pub(crate) async fn close_login_sessions_beyond(&self, share: usize) -> Result<(), DatabaseError> {
        let sql = format!(
            "SELECT pg_terminate_backend(pid) FROM (SELECT pid FROM pg_stat_activity
                WHERE backend_type = 'client backend' AND usename <> ALL($1)
                ORDER BY backend_start OFFSET {share}) excess"
        );
        quickly(
            "close login sessions",
            self.client.execute(&sql, &[&&RESERVED_USERS[..]]),
        )
        .await
        .map(drop)
    }

    /// Creates the replication role and the database of a new cluster.
    pub(crate) async fn create_roles(&self, replication_password: &str) -> Result<(), DatabaseError> {
        let quoted = replication_password.replace('\'', "''");
        let role = format!("CREATE ROLE conclave_replication LOGIN REPLICATION PASSWORD '{quoted}'");
        self.execute_unless_exists("create the replication role", &role).await?;
        self.execute_unless_exists("create the database", "CREATE DATABASE conclave")
            .await
    }

    /// Executes the statements atomically.
    pub(crate) async fn execute(&self, what: &'static str, statements: &str) -> Result<(), DatabaseError> {
        let done = self.client.batch_execute(statements).await;
        done.map_err(DatabaseError::query(what))
    }

    async fn execute_unless_exists(&self, what: &'static str, statement: &str) -> Result<(), DatabaseError> {
        match self.client.batch_execute(statement).await {
            Ok(()) => Ok(()),
            Err(error)
                if error
                    .as_db_error()
                    .is_some_and(|db| matches!(db.code().code(), "42710" | "42P04")) =>
            {
                Ok(())
            }
            Err(error) => Err(DatabaseError::query(what)(error)),
        }
    }

    pub(crate) async fn reload(&self) -> Result<(), DatabaseError> {
        quickly("reload", self.client.batch_execute("SELECT pg_reload_conf()")).await
    }

    /// Returns the server's current `synchronous_standby_names`.
    pub(crate) async fn synchronous_standby_names(&self) -> Result<String, DatabaseError> {
        let row = quickly(
            "show the quorum",
            self.client.query_typed_one("SHOW synchronous_standby_names", &[]),
        )
        .await?;
        Ok(row.get(0))
    }

    /// Returns the number of connected clients and the number of them that are not idle. The driver's and archiver's
    /// sessions are excluded.
    pub(crate) async fn count_clients(&self) -> Result<(i64, i64), DatabaseError> {
        let sql = "SELECT count(*), count(*) FILTER (WHERE state IS DISTINCT FROM 'idle') FROM pg_stat_activity
            WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
                AND application_name NOT IN ('conclave driver', 'conclave archiver')";
        let row = quickly("count client sessions", self.client.query_one(sql, &[])).await?;
        Ok((row.get(0), row.get(1)))
    }

    /// Terminates all client sessions except this one.
    pub(crate) async fn terminate_clients(&self) -> Result<(), DatabaseError> {
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
        quickly("terminate client sessions", self.client.batch_execute(sql)).await
    }

    /// On a primary, returns the name and lag of each WAL receiver.
    pub(crate) async fn lags(&self) -> Result<Vec<(String, Lag)>, DatabaseError> {
        let sql = "SELECT application_name, pg_wal_lsn_diff(pg_current_wal_flush_lsn(), flush_lsn)::bigint,
                coalesce(extract(epoch FROM replay_lag), 0)::float8
            FROM pg_stat_replication WHERE flush_lsn IS NOT NULL ORDER BY 1";
        let rows = quickly("read the replication lag", self.client.query(sql, &[])).await?;
        Ok(rows
            .iter()
            .map(|row| {
                (
                    row.get(0),
                    Lag {
                        bytes: row.get(1),
                        seconds: row.get(2),
                    },
                )
            })
            .collect())
    }

    /// Returns the running values of the parameters in `names`, and the other parameters that are pending a restart.
    pub(crate) async fn parameters(
        &self,
        names: &[&str],
    ) -> Result<(BTreeMap<String, u64>, Vec<String>), DatabaseError> {
        let sql = "SELECT name, setting, pending_restart, name = ANY($1) FROM pg_settings
            WHERE name = ANY($1) OR pending_restart ORDER BY name";
        let rows = quickly("read the parameters", self.client.query(sql, &[&names])).await?;
        let mut running = BTreeMap::new();
        let mut pending = Vec::new();
        for row in rows {
            let name: String = row.get(0);
            let setting: &str = row.get(1);
            let pending_restart: bool = row.get(2);
            let requested: bool = row.get(3);
            match setting.parse() {
                Ok(number) if requested => {
                    running.insert(name, number);
                }
                _ if pending_restart => pending.push(name),
                _ => {}
            }
        }
        Ok((running, pending))
    }

    /// Returns the libraries that the server loaded when it started.
    pub(crate) async fn preloaded_libraries(&self) -> Result<Libraries, DatabaseError> {
        let query = self.client.query_typed_one("SHOW shared_preload_libraries", &[]);
        let row = quickly("list the preloaded libraries", query).await?;
        Ok(Libraries::parse(row.get(0)))
    }

    /// Returns whether a standby has paused WAL replay.
    pub(crate) async fn is_replay_paused(&self) -> Result<bool, DatabaseError> {
        let row = quickly(
            "check WAL replay",
            self.client
                .query_one("SELECT pg_get_wal_replay_pause_state() = 'paused'", &[]),
        )
        .await?;
        Ok(row.get(0))
    }

    /// Returns the end of the flushed WAL.
    pub(crate) async fn flush_lsn(&self) -> Result<Lsn, DatabaseError> {
        let row = quickly(
            "read the current WAL position",
            self.client.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]),
        )
        .await?;
        let text: String = row.get(0);
        text.parse()
            .map_err(|error: conclave_cluster_state::database::MalformedLsn| {
                DatabaseError::Unexpected(error.to_string())
            })
    }

    /// Promotes the server, and returns `false` on timeout. This polls for completion itself, because `pg_promote` only
    /// checks ten times per second and clients would notice the delay.
    pub(crate) async fn promote(&self) -> Result<bool, DatabaseError> {
        self.client
            .batch_execute("SELECT pg_promote(false)")
            .await
            .map_err(DatabaseError::query("promote"))?;
        let deadline = Instant::now() + PROMOTE_TIMEOUT;
        while Instant::now() < deadline {
            let row = self
                .client
                .query_typed_one(PROMOTION_POLL_SQL, &[])
                .await
                .map_err(DatabaseError::query("wait for the promotion"))?;
            if !row.get::<_, bool>(0) {
                return Ok(true);
            }
            tokio::time::sleep(PROMOTE_POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Vacuums and analyzes the tables above 1 MiB, as gently as autovacuum does.
    pub(crate) async fn vacuum_large_tables(&self) -> Result<(), DatabaseError> {
        let sql = "SELECT format('VACUUM (ANALYZE, SKIP_LOCKED, TRUNCATE false) %s', oid::regclass) FROM pg_class
            WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384 AND pg_total_relation_size(oid) > 1 << 20";
        let statements = self.client.query(sql, &[]).await;
        let statements = statements.map_err(DatabaseError::query("find the large tables"))?;
        let settings = "SET vacuum_cost_delay = 2; SET synchronous_commit = local";
        self.execute("throttle the vacuum", settings).await?;
        for statement in statements {
            self.execute("vacuum a table", statement.get(0)).await?;
        }
        Ok(())
    }

    pub(crate) async fn checkpoint(&self) -> Result<(), DatabaseError> {
        self.client
            .batch_execute("CHECKPOINT")
            .await
            .map_err(DatabaseError::query("checkpoint"))
    }

    /// Writes the quorum probe commit for `epoch` and returns once the quorum has flushed it. After an error or an
    /// interrupted wait the outcome is unknown, and the caller simply retries. The row only shows that a commit could
    /// be acknowledged in its epoch.
    pub(crate) async fn write_probe_commit(&self, epoch: u64) -> Result<(), DatabaseError> {
        let write = format!(
            "INSERT INTO conclave_ha.marker (epoch) VALUES ({epoch})
             ON CONFLICT (singleton) DO UPDATE SET epoch = excluded.epoch"
        );
        match self.client.batch_execute(&write).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {}
            result => return result.map_err(DatabaseError::query("write the quorum probe row")),
        }
        let create = "CREATE SCHEMA IF NOT EXISTS conclave_ha; CREATE TABLE IF NOT EXISTS conclave_ha.marker (
            singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton), epoch bigint NOT NULL)";
        self.execute("create the quorum probe table", create).await?;
        self.execute("write the quorum probe row", &write).await
    }
}
