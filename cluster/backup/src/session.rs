//! The archive's sessions with this node's PostgreSQL.

use std::time::Duration;

use conclave_cluster_state::backup::RecoveryPoint;
use conclave_cluster_state::database::Lsn;
use conclave_postgres::{LocalServer, SegmentSize};
use conclave_runtime::Tasks;
use jiff::Timestamp;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::BackupError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn parse_lsn(text: &str) -> Result<Lsn, BackupError> {
    text.parse()
        .map_err(|error: conclave_cluster_state::database::MalformedLsn| BackupError::Other(error.to_string()))
}

pub(crate) async fn connect(server: &LocalServer) -> Result<Client, BackupError> {
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(&server.socket_dir)
        .port(server.port)
        .user(conclave_postgres::SUPERUSER)
        .password(server.password.expose())
        .dbname("postgres")
        .application_name("conclave archiver")
        .options("-c statement_timeout=0")
        .connect_timeout(CONNECT_TIMEOUT);
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, config.connect(NoTls));
    let (client, connection) = connecting
        .await
        .map_err(|_| BackupError::Timeout("connecting to the server"))?
        .map_err(BackupError::query("connect"))?;
    Tasks::new("WAL archiver").spawn("archiver session", async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "the archiver's session has ended");
        }
    });
    Ok(client)
}

/// Awaits a query with a timeout. `action` describes it in the error.
pub(crate) async fn query<T>(
    action: &'static str,
    response: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, BackupError> {
    let result = tokio::time::timeout(QUERY_TIMEOUT, response).await;
    let result = result.map_err(|_| BackupError::Timeout(action))?;
    result.map_err(BackupError::query(action))
}

pub(crate) async fn system_id_and_timeline(database: &Client) -> Result<(String, u32), BackupError> {
    let sql =
        "SELECT system_identifier::text, ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int
        FROM pg_control_system()";
    let row = query("inspect the WAL", database.query_typed_one(sql, &[])).await?;
    Ok((row.get(0), row.get::<_, i32>(1).unsigned_abs()))
}

pub(crate) async fn flush_position(database: &Client) -> Result<Lsn, BackupError> {
    let reading = database.query_typed_one("SELECT pg_current_wal_flush_lsn()::text", &[]);
    parse_lsn(query("read the current WAL position", reading).await?.get(0))
}

pub(crate) async fn segment_size(database: &Client) -> Result<SegmentSize, BackupError> {
    let sql = "SELECT bytes_per_wal_segment::bigint FROM pg_control_init()";
    let row = query("read the WAL segment size", database.query_typed_one(sql, &[])).await?;
    SegmentSize::try_from(row.get::<_, i64>(0).unsigned_abs()).map_err(BackupError::other)
}

/// Returns the end of the WAL, and a recent time after which a health probe has usually committed.
pub(crate) async fn current_point(database: &Client) -> Result<RecoveryPoint, BackupError> {
    let sql = "SELECT floor(extract(epoch FROM clock_timestamp()) - 1.2)::bigint, pg_current_wal_insert_lsn()::text";
    let row = query("read the current WAL position", database.query_typed_one(sql, &[])).await?;
    Ok(RecoveryPoint {
        time: Timestamp::from_second(row.get(0)).map_err(BackupError::other)?,
        lsn: parse_lsn(row.get(1))?,
    })
}

/// Commits an empty transaction. Returns a time before the commit and a position after it. A restore can reach that
/// time once the WAL is archived up to that position, because PostgreSQL stops at the first later commit.
pub(crate) async fn commit_marker(database: &Client) -> Result<RecoveryPoint, BackupError> {
    // PostgreSQL does not flush the commit of a transaction that wrote nothing, so the flush position may precede it.
    let sql = "BEGIN; SET LOCAL synchronous_commit = local;
        SELECT ceil(extract(epoch FROM clock_timestamp()))::bigint - 1, txid_current();
        COMMIT; SELECT pg_current_wal_insert_lsn()";
    let messages = query("mark the WAL", database.simple_query(sql)).await?;
    let mut values = messages.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    let second = values.next().unwrap_or_default().parse().map_err(BackupError::other)?;
    Ok(RecoveryPoint {
        time: Timestamp::from_second(second).map_err(BackupError::other)?,
        lsn: parse_lsn(values.next().unwrap_or_default())?,
    })
}
