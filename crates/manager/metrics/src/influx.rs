//! Speaks to InfluxDB, over its Unix socket. Each tenant has a database there, and an account that reads it alone.

use std::collections::HashSet;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use conclave_net::ClusterKey;
use conclave_store::StoreError;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use tokio::sync::{Mutex, watch};

use crate::MetricsOptions;
use crate::server::State;

pub(crate) const SOCKET: &str = "socket";
const ADMINISTRATOR: &str = "conclave";
/// Longer than a query may take.
const TIMEOUT: Duration = Duration::from_secs(40);
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Why metrics are not stored or shown.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// It does not run, or does not answer.
    #[error("InfluxDB on this node: {0}; the other nodes have the same metrics")]
    Unavailable(String),
    /// It does not do that.
    #[error("InfluxDB refuses: {0}")]
    Refused(String),
    /// What is left of it is for others.
    #[error(
        "metrics are being dropped because the disk has less than {} MiB free: free some space, or lower \
         retention.metrics_days",
        crate::writer::FREE_BYTES_MIN >> 20
    )]
    DiskFull,
    /// It would answer with a part only.
    #[error(
        "the query reads {} samples or more: choose fewer series or a shorter time range, or use $__rate_interval \
         as its window",
        crate::server::ROWS_MAX
    )]
    TooManyRows,
    /// It answers with something else than rows.
    #[error("InfluxDB's answer: {0}")]
    Unreadable(#[from] serde_json::Error),
    /// Reading its answer has failed.
    #[error(transparent)]
    Failed(#[from] conclave_runtime::TaskFailed),
    /// The record.
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(crate) struct Influx {
    pub(crate) state: watch::Sender<State>,
    folder: PathBuf,
    key: ClusterKey,
    days: u16,
    /// Databases that are as they should be.
    prepared: Mutex<HashSet<String>>,
}

impl Influx {
    pub(crate) fn new(options: &MetricsOptions) -> Self {
        let (folder, key) = (options.folder.clone(), options.identity.cluster_key.clone());
        Self {
            state: watch::Sender::default(),
            folder,
            key,
            days: options.days,
            prepared: Mutex::default(),
        }
    }

    fn password(&self, user: &str) -> String {
        self.key.derive(&format!("influxdb/password/{user}"))
    }

    async fn post(&self, path: &str, user: &str, body: Bytes) -> Result<(u16, String), MetricsError> {
        let exchange = async {
            // The path of a socket may have a hundred bytes only.
            let folder = std::fs::File::open(&self.folder)?;
            let stream =
                tokio::net::UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd())).await?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
            let kind = if path.starts_with("/write") {
                "text/plain"
            } else {
                "application/x-www-form-urlencoded"
            };
            let request = http::Request::post(format!("{path}&u={user}&p={}", self.password(user)));
            let request = request
                .header("host", "influxdb")
                .header("content-type", kind)
                .body(Full::new(body))?;
            let asking = async move {
                let (head, body) = sender.send_request(request).await?.into_parts();
                let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await?.to_bytes();
                Ok::<_, Box<dyn std::error::Error + Send + Sync>>((
                    head.status.as_u16(),
                    String::from_utf8_lossy(&body).into_owned(),
                ))
            };
            tokio::join!(asking, connection).0
        };
        let answer = tokio::time::timeout(TIMEOUT, exchange)
            .await
            .unwrap_or_else(|late| Err(late.into()));
        answer.map_err(|error| MetricsError::Unavailable(error.to_string()))
    }

    async fn administer(&self, statements: &str) -> Result<(), MetricsError> {
        match self.post("/query?", ADMINISTRATOR, form([("q", statements)])).await? {
            (200, answer) if !answer.contains("\"error\"") => Ok(()),
            (_, answer) => Err(MetricsError::Refused(answer.trim().to_owned())),
        }
    }

    /// Takes over a server that has just started.
    pub(crate) async fn begin(&self) -> Result<(), MetricsError> {
        self.prepared.lock().await.clear();
        self.administer(&format!(
            "CREATE USER {ADMINISTRATOR} WITH PASSWORD '{}' WITH ALL PRIVILEGES",
            self.password(ADMINISTRATOR)
        ))
        .await
    }

    /// Whether it answers anything at all.
    pub(crate) async fn answers(&self) -> bool {
        self.post("/query?", ADMINISTRATOR, form([("q", "SHOW USERS")]))
            .await
            .is_ok()
    }

    /// The database and the account of a tenant, made if need be and with the configured retention. Their name cannot be guessed, so that no query can ask for another's.
    pub(crate) async fn database(&self, mark: &str) -> Result<String, MetricsError> {
        let state = self.state.borrow().clone();
        if state != State::Running {
            return Err(MetricsError::Unavailable(state.to_string()));
        }
        let name = format!("t{:.32}", self.key.derive(&format!("influxdb/database/{mark}")));
        let mut prepared = self.prepared.lock().await;
        if !prepared.contains(&name) {
            let (days, password) = (self.days, self.password(&name));
            self.administer(&format!(
                "CREATE DATABASE {name}; ALTER RETENTION POLICY autogen ON {name} DURATION {days}d SHARD DURATION 1d;
                CREATE USER {name} WITH PASSWORD '{password}'; GRANT READ ON {name} TO {name}"
            ))
            .await?;
            prepared.insert(name.clone());
        }
        Ok(name)
    }

    /// Stores lines whose times are milliseconds.
    pub(crate) async fn write(&self, mark: &str, lines: Bytes) -> Result<(), MetricsError> {
        match self
            .post(
                &format!("/write?precision=ms&db={}", self.database(mark).await?),
                ADMINISTRATOR,
                lines,
            )
            .await?
        {
            (204, _) => Ok(()),
            (_, answer) => Err(MetricsError::Refused(answer.chars().take(300).collect())),
        }
    }

    /// The parameter `db` is what the caller calls the database, in the query and in the answer.
    pub(crate) async fn query(
        &self,
        mark: &str,
        parameters: &[(String, String)],
    ) -> Result<(u16, String), MetricsError> {
        let database = self.database(mark).await?;
        let alias = parameters
            .iter()
            .find(|(name, _)| name == "db")
            .map_or("cloudify", |(_, alias)| alias);
        let named = regex::Regex::new(&format!(r#"\b(?i:on)\s+("{0}"|{0}\b)"#, regex::escape(alias)));
        let named = named.map_err(|error| MetricsError::Refused(error.to_string()))?;
        let given = parameters.iter().filter(|(name, _)| name != "db");
        let body = form(given.map(|(name, value)| (name, named.replace_all(value, format!("ON {database}")))));
        let (status, answer) = self.post(&format!("/query?db={database}"), &database, body).await?;
        Ok((status, answer.replace(&database, alias)))
    }
}

fn form(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Bytes {
    let encoded =
        |text: &str| percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string();
    pairs
        .into_iter()
        .map(|(name, value)| format!("{}={}&", encoded(name.as_ref()), encoded(value.as_ref())))
        .collect::<String>()
        .into()
}
