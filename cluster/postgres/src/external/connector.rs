//! Connects to the external server, for the proxy, the watcher and the commands that run without a manager.
//!
//! Each connection resolves the host and reads the password and CA files again. All queries use the simple protocol,
//! which also works behind a pooler in transaction mode.

use std::path::PathBuf;
use std::time::Duration;

use conclave_net::{ExternalConnector, NetError, check_insecure_host};
use conclave_runtime::{FailureTimeout, Tasks};
use conclave_types::Credential;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage, SimpleQueryRow};

/// The timeout for opening a connection, for a login and for a query.
const STEP_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);
/// The length-prefixed `SSLRequest` message of the PostgreSQL protocol, followed by the response byte that accepts it.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const SSL_ACCEPTED: u8 = b'S';
const WRITABLE_SQL: &str = "SELECT NOT pg_is_in_recovery() AND current_setting('transaction_read_only') = 'off'";
const FACTS_SQL: &str = "SELECT current_setting('server_version') AS version,
    current_setting('server_version_num')::int >= 140000 AS is_supported,
    current_setting('server_encoding') AS encoding,
    extract(epoch FROM pg_postmaster_start_time()) AS started_at,
    has_database_privilege(current_database(), 'CREATE') AS may_create,
    EXISTS (SELECT FROM pg_class WHERE relname = 'node_instances') AS has_tables";

/// Address and credentials of the external database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalOptions {
    /// Host name or IP address.
    pub host: String,
    pub port: u16,
    /// The manager's role, which owns the database.
    pub user: String,
    pub password_file: PathBuf,
    pub database: String,
    /// PEM file with the CA certificates that verify the server's certificate, instead of the system's CAs.
    pub ca_file: Option<PathBuf>,
    /// The name that the server's certificate must have, if that is not `host`.
    pub certificate_name: Option<String>,
}

/// The reason why the external database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ExternalError {
    #[error("failed to connect to {address}: {error}")]
    Io { address: String, error: std::io::Error },
    #[error("the server does not support TLS, but external_database.ca_file is set")]
    NoTls,
    #[error(
        "the server does not support TLS, so the password was not sent. Enable TLS on the server, or add {host} to the \
         setting insecure_hosts"
    )]
    TlsRequired { host: String },
    #[error(
        "failed to verify the server with the system's CAs, so the password was not sent: {error}. Set \
         external_database.ca_file to the server's CA, or add {host} to the setting insecure_hosts"
    )]
    Unverified { host: String, error: NetError },
    #[error("external_database.ca_file: {0}")]
    CaFile(NetError),
    #[error("the TLS handshake failed: {0}")]
    Handshake(NetError),
    #[error("external_database.password_file: failed to read {path}: {error}")]
    PasswordFile { path: PathBuf, error: std::io::Error },
    #[error("the server is not responding: timed out {0}")]
    Timeout(&'static str),
    #[error("{0}")]
    Query(String),
    #[error("the server does not accept writes: the address points to a standby, or the database is read-only")]
    ReadOnly,
    #[error("{0}")]
    Unsupported(String),
}

impl From<tokio_postgres::Error> for ExternalError {
    fn from(error: tokio_postgres::Error) -> Self {
        if let Some(response) = error.as_db_error() {
            return Self::Query(response.message().to_owned());
        }
        match std::error::Error::source(&error) {
            Some(cause) => Self::Query(format!("{error}: {cause}")),
            None => Self::Query(error.to_string()),
        }
    }
}

impl ExternalError {
    /// Returns whether the password was withheld because the server has no TLS that the system's CAs verify.
    pub fn is_insecure(&self) -> bool {
        matches!(self, Self::TlsRequired { .. } | Self::Unverified { .. })
    }

    /// Returns whether the server may be restarting or failing over.
    pub(super) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::Timeout(_))
    }
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A session with a server that has passed all checks.
pub struct ExternalSession {
    pub client: Client,
    /// The connection closes when this value is dropped, even if a query hangs.
    pub guard: oneshot::Sender<()>,
    pub version: String,
    /// A problem that an earlier release has accepted, and that therefore does not stop its cluster.
    pub warning: Option<String>,
    /// The start time of the server, which distinguishes it from other servers.
    pub(super) server_id: String,
}

async fn with_timeout<T>(action: &'static str, step: impl Future<Output = T>) -> Result<T, ExternalError> {
    let result = tokio::time::timeout(STEP_TIMEOUT.get(), step).await;
    result.map_err(|_| ExternalError::Timeout(action))
}

async fn query_row(client: &Client, sql: &str) -> Result<SimpleQueryRow, ExternalError> {
    for message in with_timeout("running a query", client.simple_query(sql)).await?? {
        if let SimpleQueryMessage::Row(row) = message {
            return Ok(row);
        }
    }
    Err(ExternalError::Query("the server returned no row".into()))
}

/// Checks that a session can write, and returns the latency of the check.
pub(super) async fn check_writable(client: &Client) -> Result<Duration, ExternalError> {
    let started = Instant::now();
    match query_row(client, WRITABLE_SQL).await?.get(0) {
        Some("t") => Ok(started.elapsed()),
        _ => Err(ExternalError::ReadOnly),
    }
}

/// Fails if two clients share a server process, or if a client moves to another one.
async fn check_separate_sessions(first: &Client, second: &Client) -> Result<(), ExternalError> {
    let mut processes = Vec::new();
    for client in [first, second, second, first] {
        let row = query_row(client, "SELECT pg_backend_pid()").await?;
        processes.push(row.get(0).map(str::to_owned));
    }
    let is_stable = processes[0] == processes[3] && processes[1] == processes[2];
    if is_stable && processes[0] != processes[1] {
        return Ok(());
    }
    Err(ExternalError::Unsupported(
        "transaction pooling is not supported, and neither is statement pooling: connect directly, or use session \
         pooling (`pool_mode = session` in PgBouncer)"
            .into(),
    ))
}

impl ExternalOptions {
    /// Returns the server's address as `host:port`.
    pub fn address(&self) -> String {
        conclave_net::host_port(&self.host, self.port)
    }

    /// Logs in, and checks that a manager can use the server.
    ///
    /// # Errors
    /// Fails if the server is unreachable, rejects the login, is read-only or is not supported.
    pub async fn connect(&self) -> Result<ExternalSession, ExternalError> {
        let (client, guard) = self.log_in().await?;
        check_writable(&client).await?;
        let facts = query_row(&client, FACTS_SQL).await?;
        let fact = |name: &str| facts.get(name).unwrap_or_default().to_owned();
        let version = fact("version");
        if fact("is_supported") != "t" {
            return Err(ExternalError::Unsupported(format!(
                "version {version} is not supported; PostgreSQL 14 or newer is required"
            )));
        }
        let is_new = fact("has_tables") != "t";
        if is_new && fact("may_create") != "t" {
            return Err(ExternalError::Unsupported(format!(
                "the role {} lacks the CREATE privilege on the database: make it the owner",
                self.user
            )));
        }
        let encoding = fact("encoding");
        let mut warning = None;
        if encoding != "UTF8" {
            let problem = format!("the database has the encoding {encoding}, but UTF8 is required");
            if is_new {
                return Err(ExternalError::Unsupported(problem));
            }
            warning = Some(format!("{problem}: move its data to a new database"));
        }
        let server_id = fact("started_at");
        let (second_client, _second_guard) = self.log_in().await?;
        check_separate_sessions(&client, &second_client).await?;
        Ok(ExternalSession {
            client,
            guard,
            version,
            warning,
            server_id,
        })
    }

    async fn password(&self) -> Result<Credential, ExternalError> {
        match tokio::fs::read_to_string(&self.password_file).await {
            Ok(text) => Ok(text.trim().into()),
            Err(error) => Err(ExternalError::PasswordFile {
                path: self.password_file.clone(),
                error,
            }),
        }
    }

    async fn log_in(&self) -> Result<(Client, oneshot::Sender<()>), ExternalError> {
        let password = self.password().await?;
        let mut config = tokio_postgres::Config::new();
        config
            .user(&self.user)
            .password(password.expose())
            .dbname(&self.database)
            .application_name("conclave watcher");
        let stream = self.open_stream().await?;
        let (client, connection) = with_timeout("logging in", config.connect_raw(stream, NoTls)).await??;
        let (guard, dropped) = oneshot::channel::<()>();
        let abandoned = async {
            let _closed = dropped.await;
            // A responsive connection ends in order meanwhile, so that the server logs no error.
            tokio::time::sleep(STEP_TIMEOUT.get()).await;
        };
        Tasks::new("external database").spawn("watcher session", async move {
            tokio::select! {
                result = connection => tracing::debug!(?result, "a session with the external database has ended"),
                () = abandoned => {}
            }
        });
        Ok((client, guard))
    }

    /// Checks the server's TLS without logging in.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or if the password could not be sent to it safely.
    pub async fn check_tls(&self) -> Result<(), ExternalError> {
        self.open_stream().await.map(drop)
    }

    /// Opens a connection with keepalives. It has verified TLS, unless the host is exempt and no CA is configured.
    pub(super) async fn open_stream(&self) -> Result<Box<dyn Stream>, ExternalError> {
        let tls = self.tls().await.map_err(ExternalError::CaFile)?;
        with_timeout("connecting", self.dial(tls)).await?
    }

    async fn tls(&self) -> Result<Option<ExternalConnector>, NetError> {
        let Some(file) = &self.ca_file else {
            if check_insecure_host(&self.host).is_ok() {
                return Ok(None);
            }
            return ExternalConnector::trusting_system().await.map(Some);
        };
        let name = self.certificate_name.as_ref().unwrap_or(&self.host);
        ExternalConnector::trusting_file(file, name).await.map(Some)
    }

    #[expect(clippy::disallowed_methods, reason = "the server is outside the cluster")]
    async fn dial(&self, tls: Option<ExternalConnector>) -> Result<Box<dyn Stream>, ExternalError> {
        let failed = |error| ExternalError::Io {
            address: self.address(),
            error,
        };
        // The name cache of `conclave_net::dial` would delay a failover by DNS.
        let mut stream = TcpStream::connect((self.host.as_str(), self.port))
            .await
            .map_err(failed)?;
        conclave_net::configure_dialed(&stream).map_err(failed)?;
        let Some(tls) = tls else {
            return Ok(Box::new(stream));
        };
        stream.write_all(&SSL_REQUEST).await.map_err(failed)?;
        let host = self.host.clone();
        if stream.read_u8().await.map_err(failed)? != SSL_ACCEPTED {
            return Err(match self.ca_file {
                Some(_) => ExternalError::NoTls,
                None => ExternalError::TlsRequired { host },
            });
        }
        match tls.wrap(&self.host, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) if self.ca_file.is_some() => Err(ExternalError::Handshake(error)),
            Err(error) => Err(ExternalError::Unverified { host, error }),
        }
    }
}
