//! InfluxDB client that connects over the server's Unix socket. Each tenant has a database and an account that can read
//! only that database.

use std::collections::HashMap;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use conclave_net::ClusterKey;
use conclave_runtime::Live;
use conclave_store::StoreError;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use tokio::sync::{Mutex, watch};

use crate::MetricsOptions;
use crate::server::ServerState;

pub(crate) const SOCKET: &str = "socket";
const ADMIN_USER: &str = "conclave";
/// Timeout for one request. It is longer than InfluxDB's query timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
const _: () = assert!(REQUEST_TIMEOUT.as_secs() > crate::server::QUERY_TIMEOUT_SECONDS);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// An error from storing or querying metrics.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// InfluxDB is not running or does not respond.
    #[error("InfluxDB on this node: {0}; the other nodes have the same metrics")]
    Unavailable(String),
    /// InfluxDB rejected the request.
    #[error("InfluxDB rejected the request: {0}")]
    Rejected(String),
    /// InfluxDB stored only some points of a write.
    #[error("InfluxDB dropped {dropped} points: {reason}")]
    PartialWrite { dropped: u64, reason: String },
    /// The disk is nearly full, and the remaining space is reserved for other data.
    #[error(
        "metrics are being dropped because the disk has less than {} MiB free: free some space or inodes, or \
         lower retention.metrics_days",
        crate::writer::MIN_FREE_BYTES >> 20
    )]
    DiskFull,
    /// The query reaches the row limit, so InfluxDB would return a truncated result.
    #[error(
        "the query reads {} samples or more: choose fewer series or a shorter time range, or use $__rate_interval \
         as its window",
        crate::server::MAX_ROWS
    )]
    TooManyRows,
    /// InfluxDB's response cannot be parsed as rows.
    #[error("failed to parse InfluxDB's response: {0}")]
    InvalidResponse(#[from] serde_json::Error),
    /// The task that parses the response failed.
    #[error(transparent)]
    Failed(#[from] conclave_runtime::TaskFailed),
    /// The manager's database returned an error.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The format of the response to a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseFormat {
    Json,
    Csv,
}

impl ResponseFormat {
    /// Returns the media type by which InfluxDB selects this format.
    #[must_use]
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Csv => "text/csv",
        }
    }
}

pub(crate) struct Influx {
    pub(crate) state: watch::Sender<ServerState>,
    dir: PathBuf,
    key: ClusterKey,
    retention_days: Live<Option<u16>>,
    /// The databases that have been set up since InfluxDB started, with their retention periods.
    prepared: Mutex<HashMap<String, u16>>,
}

impl Influx {
    pub(crate) fn new(options: &MetricsOptions) -> Self {
        let dir = options.dir.clone();
        let key = options.identity.cluster_key.clone();
        Self {
            state: watch::Sender::default(),
            dir,
            key,
            retention_days: options.retention_days.clone(),
            prepared: Mutex::default(),
        }
    }

    fn password(&self, user: &str) -> String {
        self.key.derive(&format!("influxdb/password/{user}"))
    }

    async fn post(
        &self,
        path: &str,
        user: &str,
        body: Bytes,
        format: ResponseFormat,
    ) -> Result<(u16, String), MetricsError> {
        let exchange = async {
            // A socket path is limited to about 100 bytes, so this connects through the directory's file descriptor.
            let dir = std::fs::File::open(&self.dir)?;
            let stream = tokio::net::UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd())).await?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
            let content_type = if path.starts_with("/write") {
                "text/plain"
            } else {
                "application/x-www-form-urlencoded"
            };
            let request = http::Request::post(format!("{path}&u={user}&p={}", self.password(user)));
            let request = request
                .header("host", "influxdb")
                .header("content-type", content_type)
                .header("accept", format.media_type())
                .body(Full::new(body))?;
            let send = async move {
                let (head, body) = sender.send_request(request).await?.into_parts();
                let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
                Ok::<_, Box<dyn std::error::Error + Send + Sync>>((
                    head.status.as_u16(),
                    String::from_utf8_lossy(&body).into_owned(),
                ))
            };
            tokio::join!(send, connection).0
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        response.map_err(|error| MetricsError::Unavailable(error.to_string()))
    }

    async fn execute_as_admin(&self, statements: &str) -> Result<(), MetricsError> {
        match self
            .post(
                "/query?",
                ADMIN_USER,
                form_encode([("q", statements)]),
                ResponseFormat::Json,
            )
            .await?
        {
            (200, response) if has_succeeded(&response) => Ok(()),
            (_, response) => Err(MetricsError::Rejected(response.trim().to_owned())),
        }
    }

    /// Returns the JSON response to a query, with times in milliseconds.
    pub(crate) async fn query_as_admin(&self, database: &str, query: &str) -> Result<String, MetricsError> {
        let form = form_encode([("db", database), ("epoch", "ms"), ("q", query)]);
        let (_, response) = self.post("/query?", ADMIN_USER, form, ResponseFormat::Json).await?;
        Ok(response)
    }

    /// Initializes a server that has just started by creating the admin user.
    pub(crate) async fn initialize(&self) -> Result<(), MetricsError> {
        self.prepared.lock().await.clear();
        self.execute_as_admin(&format!(
            "CREATE USER {ADMIN_USER} WITH PASSWORD '{}' WITH ALL PRIVILEGES",
            self.password(ADMIN_USER)
        ))
        .await
    }

    /// Returns whether InfluxDB sends any response to a request.
    pub(crate) async fn is_responding(&self) -> bool {
        self.post(
            "/query?",
            ADMIN_USER,
            form_encode([("q", "SHOW USERS")]),
            ResponseFormat::Json,
        )
        .await
        .is_ok()
    }

    /// Returns the name of a tenant's database and account, which is the same on every node. The name cannot be
    /// guessed, so a query cannot refer to another tenant's database.
    pub(crate) fn database_name(&self, tenant_key: &str) -> String {
        format!("t{:.32}", self.key.derive(&format!("influxdb/database/{tenant_key}")))
    }

    /// Prepares a tenant's database, and returns its name.
    pub(crate) async fn ensure_database(&self, tenant_key: &str) -> Result<String, MetricsError> {
        let name = self.database_name(tenant_key);
        self.prepare_database(&name).await?;
        Ok(name)
    }

    pub(crate) async fn has_outdated_retention(&self) -> bool {
        let retention_days = self.retention_days.get().unwrap_or(0);
        self.prepared.lock().await.values().any(|days| *days != retention_days)
    }

    /// Creates a database and its account if necessary, and applies the configured retention.
    pub(crate) async fn prepare_database(&self, name: &str) -> Result<(), MetricsError> {
        let state = self.state.borrow().clone();
        if state != ServerState::Running {
            return Err(MetricsError::Unavailable(state.to_string()));
        }
        let mut prepared = self.prepared.lock().await;
        let retention_days = self.retention_days.get().unwrap_or(0);
        if prepared.get(name) != Some(&retention_days) {
            let password = self.password(name);
            self.execute_as_admin(&format!(
                "CREATE DATABASE {name}; \
                 ALTER RETENTION POLICY autogen ON {name} DURATION {retention_days}d SHARD DURATION 1d;
                CREATE USER {name} WITH PASSWORD '{password}'; GRANT READ ON {name} TO {name}"
            ))
            .await?;
            prepared.insert(name.to_owned(), retention_days);
        }
        Ok(())
    }

    /// Writes points in line protocol, with timestamps in milliseconds.
    pub(crate) async fn write(&self, tenant_key: &str, lines: Bytes) -> Result<(), MetricsError> {
        self.write_to_database(&self.database_name(tenant_key), lines).await
    }

    pub(crate) async fn write_to_database(&self, database: &str, lines: Bytes) -> Result<(), MetricsError> {
        self.prepare_database(database).await?;
        match self
            .post(
                &format!("/write?precision=ms&db={database}"),
                ADMIN_USER,
                lines,
                ResponseFormat::Json,
            )
            .await?
        {
            (204, _) => Ok(()),
            (_, response) => Err(write_error(&response)),
        }
    }

    /// Runs a query against a tenant's database. The `db` parameter is the caller's alias for the database, and is used
    /// in both the query and the response.
    pub(crate) async fn query(
        &self,
        tenant_key: &str,
        parameters: &[(String, String)],
        format: ResponseFormat,
    ) -> Result<(u16, String), MetricsError> {
        let database = self.ensure_database(tenant_key).await?;
        let alias = parameters
            .iter()
            .find(|(name, _)| name == "db")
            .map_or("cloudify", |(_, alias)| alias);
        let alias_pattern = regex::Regex::new(&format!(
            r#"\b(?<on>(?i:on)\s+)(?:"{0}"|{0}\b)|\b(?<from>(?i:from)\s+)(?:"{0}"|{0})(?<policy>\.(?:"[^"]*"|\w*)\.)"#,
            regex::escape(alias)
        ));
        let alias_pattern = alias_pattern.map_err(|error| MetricsError::Rejected(error.to_string()))?;
        let forwarded = parameters.iter().filter(|(name, _)| name != "db");
        let body = form_encode(forwarded.map(|(name, value)| {
            (
                name,
                alias_pattern.replace_all(value, format!("${{on}}${{from}}{database}${{policy}}")),
            )
        }));
        let (status, response) = self
            .post(&format!("/query?db={database}"), &database, body, format)
            .await?;
        Ok((status, replace_database(&response, &database, alias)?))
    }
}

/// Replaces the database's name in a response. The caller chooses both the alias and how often the name occurs.
fn replace_database(response: &str, database: &str, alias: &str) -> Result<String, MetricsError> {
    let added_bytes = response.matches(database).count().saturating_mul(alias.len());
    if added_bytes > MAX_RESPONSE_BYTES {
        let limit = MAX_RESPONSE_BYTES >> 20;
        let message = format!("the response would exceed the memory limit of {limit} MiB; use a shorter name in `db`");
        return Err(MetricsError::Rejected(message));
    }
    Ok(response.replace(database, alias))
}

/// InfluxDB's response to a query, or its result for one statement.
#[derive(serde::Deserialize)]
struct QueryOutcome {
    error: Option<String>,
    #[serde(default)]
    results: Vec<QueryOutcome>,
}

/// Returns whether all statements of a query have succeeded.
fn has_succeeded(response: &str) -> bool {
    let Ok(outcome) = serde_json::from_str::<QueryOutcome>(response) else {
        return false;
    };
    outcome.error.is_none() && outcome.results.iter().all(|result| result.error.is_none())
}

/// Parses InfluxDB's response to a write that it did not store completely.
fn write_error(response: &str) -> MetricsError {
    let partial = response
        .split_once("partial write: ")
        .and_then(|(_, rest)| rest.rsplit_once(" dropped="))
        .and_then(|(reason, count)| Some((reason, count.trim_end_matches(['"', '}', '\n']).parse().ok()?)));
    let shorten = |text: &str| text.chars().take(300).collect();
    match partial {
        Some((reason, dropped)) => MetricsError::PartialWrite {
            dropped,
            reason: shorten(reason),
        },
        // InfluxDB stops waiting for a slow disk after 10 seconds. It has no objection to the points.
        None if response.trim() == r#"{"error":"timeout"}"# => MetricsError::Unavailable("a write timed out".into()),
        None => MetricsError::Rejected(shorten(response)),
    }
}

fn form_encode(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Bytes {
    let encoded =
        |text: &str| percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string();
    pairs
        .into_iter()
        .map(|(name, value)| format!("{}={}&", encoded(name.as_ref()), encoded(value.as_ref())))
        .collect::<String>()
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_alias_cannot_multiply_the_size_of_a_response() {
        assert_eq!(replace_database("t1,t1", "t1", "shop").unwrap(), "shop,shop");
        let error = replace_database(&"t1,".repeat(10_000), "t1", &"a".repeat(10_000)).unwrap_err();
        assert!(error.to_string().contains("limit of 64 MiB"), "{error}");
    }

    #[test]
    fn a_partial_write_reports_how_many_points_were_dropped() {
        let response = "{\"error\":\"partial write: max-series-per-database limit exceeded: (2) dropped=3\"}\n";
        assert_eq!(
            write_error(response).to_string(),
            "InfluxDB dropped 3 points: max-series-per-database limit exceeded: (2)"
        );
    }

    #[test]
    fn a_write_that_timed_out_can_be_retried_and_an_invalid_one_cannot() {
        let timeout = write_error("{\"error\":\"timeout\"}\n");
        assert!(matches!(timeout, MetricsError::Unavailable(_)));
        let invalid = write_error(r#"{"error":"unable to parse 'timeout': missing fields"}"#);
        assert!(matches!(invalid, MetricsError::Rejected(_)));
    }
}
