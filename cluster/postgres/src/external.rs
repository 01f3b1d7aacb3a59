//! Support for an externally managed PostgreSQL, such as a managed service, Citus or an existing Patroni cluster.
//!
//! This module does not start, promote or configure a server. The proxy forwards connections to it, over TLS if a CA is
//! configured, and a watcher task reports its status.

use std::path::PathBuf;
use std::time::Duration;

use conclave_net::{ExternalConnector, NetError, NodeIdentity};
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Retry, Shutdown, Tasks};
use conclave_status::details::{ExternalPostgres, ExternalRole};
use conclave_types::Credential;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_postgres::{Client, NoTls};

use crate::DatabaseError;
use crate::network::{
    Acceptor, Clients, SHUTTING_DOWN_MESSAGE, forward_client, reject_client, send_termination_error,
    start_without_channel_binding,
};

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new client waits for an unresponsive database, which may be failing over.
const SERVER_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The oldest PostgreSQL version that the manager's schema supports.
const MIN_VERSION: i32 = 140_000;
/// The length-prefixed `SSLRequest` message of the PostgreSQL protocol, followed by the response byte that accepts it.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const SSL_ACCEPTED: u8 = b'S';

/// Address and credentials of the external database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalOptions {
    /// Host name or IP address.
    pub host: String,
    pub port: u16,
    /// The manager's role, which owns the database.
    pub user: String,
    pub password: Credential,
    pub database: String,
    /// PEM file with the CA certificates that verify the server's certificate. Without it, TLS is disabled.
    pub ca_file: Option<PathBuf>,
}

/// Handle to the monitored external database. Cheap to clone.
#[derive(Clone)]
pub struct ExternalDatabase {
    status: watch::Receiver<ExternalPostgres>,
    clients: Clients,
}

impl ExternalDatabase {
    /// Starts the proxy and the watcher.
    ///
    /// # Errors
    /// Fails if the CA file cannot be read or the proxy's address cannot be determined.
    pub fn start(
        options: ExternalOptions,
        identity: &NodeIdentity,
        proxy: TcpListener,
        tasks: &Tasks,
    ) -> Result<Self, DatabaseError> {
        let mut acceptor = Acceptor::new(identity, [options.user.clone()])?;
        acceptor.offer_local_tls = options.ca_file.is_none();
        let tls = match &options.ca_file {
            Some(file) => Some(ExternalConnector::trusting_file(file)?),
            None => None,
        };
        let connector = ServerConnector {
            host: options.host.clone(),
            port: options.port,
            tls,
        };
        let (status, status_receiver) = watch::channel(ExternalPostgres {
            role: ExternalRole::External,
            address: conclave_net::host_port(&options.host, options.port),
            tls: connector.tls.is_some(),
            version: None,
            writable: false,
            latency_ms: None,
            cause: Some("it has not been checked yet".into()),
        });
        let address = proxy
            .local_addr()
            .map_err(DatabaseError::file("listen on", "the proxy's address"))?;
        let clients = Clients::new();
        let accepting = accept((acceptor, connector), proxy, clients.clone(), tasks.clone());
        tasks.spawn_event_loop("external database proxy", accepting);
        let watcher = Watcher {
            options,
            proxy: address,
            status,
            client: None,
        };
        let job = Job::new(crate::PROBE_TASK)
            .every(HEALTH_CHECK_INTERVAL)
            .max_age(crate::MAX_TASK_AGE)
            .quiet();
        tasks.spawn_job(job, watcher);
        Ok(Self {
            status: status_receiver,
            clients,
        })
    }

    /// Stops accepting clients on this node and waits for open transactions to finish.
    pub async fn drain(&self) {
        self.clients.drain(crate::DRAIN_TIMEOUT).await;
    }

    /// Returns the result of the latest health check.
    pub fn status(&self) -> ExternalPostgres {
        self.status.borrow().clone()
    }
}

/// Opens connections to the external server.
#[derive(Clone)]
struct ServerConnector {
    host: String,
    port: u16,
    tls: Option<ExternalConnector>,
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The reason why the external database could not be reached.
#[derive(Debug, thiserror::Error)]
enum ExternalError {
    #[error("{address}: {source}")]
    Io { address: String, source: std::io::Error },
    #[error("{0} does not support TLS, but a CA is configured")]
    NoTls(String),
    #[error(transparent)]
    Tls(#[from] NetError),
    #[error("{0} is not responding")]
    Timeout(String),
    #[error("{}", error_message(.0))]
    Query(#[from] tokio_postgres::Error),
}

impl ServerConnector {
    async fn connect(&self) -> Result<Box<dyn Stream>, ExternalError> {
        let address = || format!("{}:{}", self.host, self.port);
        let connecting = async {
            let failed = |source| ExternalError::Io {
                address: address(),
                source,
            };
            let mut stream = TcpStream::connect((self.host.as_str(), self.port))
                .await
                .map_err(failed)?;
            conclave_net::configure_dialed(&stream).map_err(failed)?;
            let Some(tls) = &self.tls else {
                return Ok(Box::new(stream) as Box<dyn Stream>);
            };
            stream.write_all(&SSL_REQUEST).await.map_err(failed)?;
            if stream.read_u8().await.map_err(failed)? != SSL_ACCEPTED {
                return Err(ExternalError::NoTls(address()));
            }
            let stream = tls.wrap(&self.host, stream).await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or_else(|_| Err(ExternalError::Timeout(address())))
    }
}

async fn accept(
    (acceptor, connector): (Acceptor, ServerConnector),
    listener: TcpListener,
    clients: Clients,
    tasks: Tasks,
) {
    let shutdown = tasks.shutdown();
    let mut listener = conclave_net::Acceptor::new("database proxy", listener);
    while let Some((client, _)) = shutdown.run_until(listener.next_connection()).await {
        let acceptor = acceptor.clone();
        let connector = connector.clone();
        let clients = clients.clone();
        let shutdown = shutdown.clone();
        tasks.spawn("external database connection", async move {
            // A client that disconnects is not an error.
            let _left = shutdown
                .run_until(proxy_connection((&acceptor, &connector), client, &clients, &shutdown))
                .await;
        });
    }
}

async fn proxy_connection(
    (acceptor, connector): (&Acceptor, &ServerConnector),
    client: TcpStream,
    clients: &Clients,
    shutdown: &Shutdown,
) {
    let Some(mut client) = acceptor.accept(client).await else {
        return;
    };
    let _entered = clients.register();
    if clients.is_stopping() {
        return reject_client(&mut client, SHUTTING_DOWN_MESSAGE).await;
    }
    let retry = Retry::with_backoff(RETRY_INTERVAL, RETRY_INTERVAL).give_up_after(SERVER_WAIT_TIMEOUT);
    let mut server = match retry.run(|| connector.connect(), |_| !clients.is_stopping()).await {
        Ok(server) => server,
        Err(_) if clients.is_stopping() => return reject_client(&mut client, SHUTTING_DOWN_MESSAGE).await,
        Err(reason) => return reject_client(&mut client, &reason.to_string()).await,
    };
    let never = std::future::pending();
    let startup = tokio::time::timeout(
        SERVER_WAIT_TIMEOUT,
        start_without_channel_binding(&mut client, &mut server),
    )
    .await;
    let protocol = match startup {
        Ok(Ok(protocol)) => protocol,
        // One side has disconnected, as the server does after a cancel request. Returning closes the other side too.
        Ok(Err(_)) => return,
        Err(_) => {
            return reject_client(&mut client, "the database did not respond to the startup message").await;
        }
    };
    let protocol = (&mut client, protocol);
    let termination = forward_client(protocol, &mut server, clients, None, never, shutdown).await;
    drop(server);
    if let Some(reason) = termination {
        send_termination_error(&mut client, reason).await;
    }
}

struct Watcher {
    options: ExternalOptions,
    /// The proxy's address. Health checks take the same route as all other clients.
    proxy: std::net::SocketAddr,
    status: watch::Sender<ExternalPostgres>,
    client: Option<Client>,
}

impl Work for Watcher {
    async fn round(&mut self) -> RoundResult {
        let checked = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, self.check_health()).await;
        let result = checked.unwrap_or_else(|_| Err(ExternalError::Timeout("it".into())));
        let (version, number, writable, latency) = result.inspect_err(|error| self.report_error(error))?;
        let cause = if !writable {
            Some("it does not accept writes: the address points to a standby, or the database is read-only".into())
        } else if number < MIN_VERSION {
            Some(format!(
                "version {version} is not supported; PostgreSQL 14 or newer is required"
            ))
        } else {
            None
        };
        self.status.send_modify(|status| {
            status.cause = cause;
            status.version = Some(version);
            status.writable = writable;
            status.latency_ms = Some(latency.as_secs_f64() * 1000.0);
        });
        Ok(Round::Done)
    }
}

impl Watcher {
    fn report_error(&mut self, error: &ExternalError) {
        self.client = None;
        self.status.send_modify(|status| {
            status.cause = Some(error.to_string());
            status.writable = false;
            status.latency_ms = None;
        });
    }

    async fn check_health(&mut self) -> Result<(String, i32, bool, Duration), ExternalError> {
        let client = match self.client.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => self.connect().await?,
        };
        let client = self.client.insert(client);
        let sql = "SELECT current_setting('server_version'), current_setting('server_version_num')::int,
            NOT pg_is_in_recovery() AND current_setting('transaction_read_only') = 'off'";
        let started = Instant::now();
        let row = client.query_one(sql, &[]).await?;
        Ok((row.get(0), row.get(1), row.get(2), started.elapsed()))
    }

    async fn connect(&self) -> Result<Client, ExternalError> {
        let mut config = tokio_postgres::Config::new();
        config
            .host(self.proxy.ip().to_string())
            .port(self.proxy.port())
            .user(&self.options.user)
            .password(self.options.password.expose())
            .dbname(&self.options.database)
            .application_name("conclave watcher");
        let (client, connection) = config.connect(NoTls).await?;
        Tasks::new("external database").spawn("watcher session", async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "the watcher's session has ended");
            }
        });
        Ok(client)
    }
}

fn error_message(error: &tokio_postgres::Error) -> String {
    error
        .as_db_error()
        .map_or_else(|| error.to_string(), |db| db.message().to_owned())
}
