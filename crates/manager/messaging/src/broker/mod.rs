//! Supervises this node's `rabbitmq-server`.
//!
//! One task owns the server. It adopts a running server or starts a new one, waits until it responds, monitors it, and
//! restarts it when it exits. The server runs in its own session, so it survives when the manager is killed, and the
//! next manager adopts it. A normal shutdown of the manager also stops the server, unless the manager is about to
//! restart.
//!
//! No other component waits for the broker. [`BrokerStatus`] reports any problem and its cause.

mod accounts;
mod files;
mod installation;
mod job;
mod layout;
mod process;
mod settings;
mod watchdog;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use conclave_runtime::process::{Process, ServerFiles, StartMonitor};
pub use conclave_status::details::{BrokerState, BrokerStatus};
use tokio::process::Child;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::access::{BrokerAddress, BrokerCredentials, MANAGER_USER, current_password};
use crate::connection::Session;
use crate::error::MessagingError;
use crate::topology;
pub use accounts::AgentAccount;
use installation::Installation;
use layout::Layout;
use process::Server;
use settings::{Endpoints, LaunchSettings};

/// A starting server that makes no progress for this long is restarted.
const START_STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Bounds of the interval between connection attempts. It grows, so that rejected logins do not look like progress.
const MIN_CONNECT_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CONNECT_INTERVAL: Duration = Duration::from_secs(3);
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(12);
const PASSWORD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A running server is restarted if its password cannot be changed for this long.
const PASSWORD_CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// A call that reaches a server during its boot may never return, although the next one would succeed.
const BOOT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A running server that neither responds nor makes progress for this long is restarted.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of this node's broker.
#[derive(Debug, Clone)]
pub struct BrokerOptions {
    /// The node's data directory. The broker's files are in its `rabbitmq` subdirectory.
    pub data_dir: PathBuf,
    /// RabbitMQ's installation directory. If absent, an installed version is selected automatically.
    pub rabbitmq_dir: Option<PathBuf>,
    /// The account that runs the server if this process runs as root.
    pub account: String,
    /// The node's name, certificates and keys.
    pub identity: NodeIdentity,
    /// The address or name at which clients reach the broker.
    pub host: String,
    /// The addresses to listen on.
    pub addresses: Vec<IpAddr>,
    /// The port for AMQP over TLS.
    pub port: u16,
    /// The Erlang distribution address, which the broker's own tools use on this machine.
    pub distribution: SocketAddr,
    /// The address of the management API, if it is enabled.
    pub management: Option<SocketAddr>,
    /// Delays the start of a new server until this becomes true, for a few seconds at most. On a small machine, a
    /// starting broker takes CPU time away from the services that users are waiting for.
    pub start_after: Option<watch::Receiver<bool>>,
    /// Records that the queues are about to be given up, with the evidence. An error prevents that.
    pub record_reset: fn(&BrokerOptions, &str) -> std::io::Result<()>,
}

/// This node's broker. Cheap to clone.
#[derive(Clone)]
pub struct Broker {
    options: Arc<BrokerOptions>,
    status: watch::Receiver<BrokerStatus>,
    address: BrokerAddress,
    keep_running: Arc<AtomicBool>,
    starts: StartMonitor,
    /// The [`Installation::revision`] that the latest server started with.
    revision: watch::Receiver<Option<String>>,
}

impl Broker {
    /// Starts the supervisor task and returns immediately.
    pub fn start(options: BrokerOptions, tasks: &Tasks) -> Self {
        let (broker, task) = Self::with_task(options);
        job::start(task, tasks);
        broker
    }

    /// Returns a handle for a node that runs no RabbitMQ. Its state stays [`BrokerState::Starting`].
    pub fn unstarted(options: BrokerOptions) -> Self {
        Self::with_task(options).0
    }

    fn with_task(options: BrokerOptions) -> (Self, Supervisor) {
        let address = BrokerAddress {
            name: options.identity.name.clone(),
            host: options.host.clone(),
            port: options.port,
        };
        let (status_sender, status) = watch::channel(BrokerStatus::default());
        let keep_running = Arc::new(AtomicBool::new(false));
        let layout = Layout::new(&options.data_dir);
        let starts = StartMonitor::default();
        let task = Supervisor {
            keep_running: Arc::clone(&keep_running),
            files: Arc::new(ServerFiles::new(layout.data_dir(), starts.clone())),
            layout,
            access: BrokerCredentials::for_managers(&options.identity),
            address: address.clone(),
            options: options.clone(),
            status: status_sender,
            starts,
            revision: watch::Sender::default(),
            has_worked: AtomicBool::new(false),
            health_check_passed: Notify::new(),
        };
        let broker = Self {
            options: Arc::new(options),
            status,
            address,
            keep_running,
            starts: task.starts.clone(),
            revision: task.revision.subscribe(),
        };
        (broker, task)
    }

    /// Leaves the server running when the tasks stop. The next manager, which is about to start, adopts it unless its
    /// settings or executables have changed.
    pub fn leave_running(&self) {
        self.keep_running.store(true, Ordering::Relaxed);
    }

    pub fn address(&self) -> &BrokerAddress {
        &self.address
    }

    /// Returns the record of the server's starts and failures.
    pub fn starts(&self) -> StartMonitor {
        self.starts.clone()
    }

    /// Returns whether an update has replaced the modules of RabbitMQ or Erlang since the server started. They are not
    /// mapped into memory, so [`Process::replaced_files`] misses them. This function blocks.
    pub fn has_replaced_modules(&self) -> bool {
        let Some(running) = self.revision.borrow().clone() else {
            return false;
        };
        let layout = Layout::new(&self.options.data_dir);
        let installed = Installation::find(self.options.rabbitmq_dir.as_deref(), &layout);
        // No server could start without an installation, so a restart is not due then.
        installed.is_ok_and(|installed| installed.revision != running)
    }

    /// Returns a receiver for the broker's status.
    pub fn status(&self) -> watch::Receiver<BrokerStatus> {
        self.status.clone()
    }
}

/// Returns the directory of the RabbitMQ version that a node would run.
///
/// # Errors
/// Fails if RabbitMQ or Erlang is not installed.
pub fn installed_rabbitmq(
    data_dir: &std::path::Path,
    configured: Option<&std::path::Path>,
) -> Result<PathBuf, MessagingError> {
    Ok(Installation::find(configured, &Layout::new(data_dir))?.home)
}

struct Supervisor {
    options: BrokerOptions,
    layout: Layout,
    files: Arc<ServerFiles>,
    /// Whether the current server process has passed a health check.
    has_worked: AtomicBool,
    access: BrokerCredentials,
    address: BrokerAddress,
    status: watch::Sender<BrokerStatus>,
    keep_running: Arc<AtomicBool>,
    starts: StartMonitor,
    revision: watch::Sender<Option<String>>,
    health_check_passed: Notify,
}

impl Supervisor {
    fn record_failure(&self, error: &MessagingError) {
        self.starts.record_failure(error);
        self.status.send_modify(|status| {
            status.state = BrokerState::Failed;
            status.cause = Some(error.to_string());
            status.backlog = None;
            status.restarts += 1;
        });
    }

    /// Stops the server, unless the next manager process will adopt it.
    async fn shut_down(&self) {
        if let Some(server) = Server::find_running(&self.layout) {
            if self.keep_running.load(Ordering::Relaxed) {
                tracing::info!(
                    pid = server.process.pid,
                    "leaving rabbitmq-server running for the next manager process"
                );
                return;
            }
            server.stop(STOP_GRACE_PERIOD).await;
            tracing::info!(pid = server.process.pid, "rabbitmq-server stopped");
        }
    }

    /// Adopts or starts the server, and supervises it until it exits or has to be stopped. Returns the reason.
    async fn supervise_once(&self) -> MessagingError {
        let start = Instant::now();
        let password = current_password(&self.options.identity);
        let (server, child) = match self.adopt_or_start(&password).await {
            Ok(found) => found,
            Err(error) => return error,
        };
        self.status.send_modify(|status| {
            status.state = BrokerState::Starting;
            status.pid = Some(server.process.pid);
        });
        let is_new = child.is_some();
        let mut exit_status = None;
        self.has_worked.store(false, Ordering::Relaxed);
        let reason = tokio::select! {
            status = wait_for_exit(&server, child) => {
                exit_status = status;
                MessagingError::Exited {
                    exit_status: status.map(|status| format!(" ({status})")).unwrap_or_default(),
                    log_excerpt: self.layout.exit_log_excerpt(),
                    log: self.layout.log_file(),
                }
            }
            error = self.monitor(server.process, start, is_new) => {
                // The server is running but not responding.
                server.stop(STOP_GRACE_PERIOD).await;
                error
            }
            error = watchdog::wait_for_lasting_failure(&self.status, watchdog::wait_for_boot(&self.address)) => {
                server.stop(STOP_GRACE_PERIOD).await;
                error
            }
            error = self.rotate_password(password) => {
                tracing::warn!(%error, "failed to change the password of the running broker");
                // The restart also disconnects all clients that logged in with the previous password.
                server.stop(STOP_GRACE_PERIOD).await;
                MessagingError::PasswordRotated
            }
        };
        if !self.has_worked.load(Ordering::Relaxed) {
            self.files.record_failed_start(exit_status);
        }
        self.status.send_modify(|status| status.pid = None);
        reason
    }

    /// Gives the running server each new password of the managers. All nodes get a new password at the same time, so
    /// restarting for it would leave the cluster without a broker. Returns only if a change keeps failing.
    ///
    /// A single failure is normal: the call fails if a client disconnects while the server is closing its connection.
    async fn rotate_password(&self, mut applied: String) -> MessagingError {
        let identity = &self.options.identity;
        let mut first_attempt = None;
        loop {
            let password = current_password(identity);
            if password != applied {
                let pending_since = *first_attempt.get_or_insert_with(Instant::now);
                let is_starting = self.status.borrow().state == BrokerState::Starting;
                let changed = tokio::select! {
                    changed = self.options.change_password(&password, salt(identity)) => changed,
                    () = tokio::time::sleep(BOOT_CALL_TIMEOUT), if is_starting => {
                        tracing::info!("timed out changing the password of the starting broker; retrying");
                        first_attempt = None;
                        continue;
                    }
                };
                match changed {
                    Ok(()) => {
                        tracing::info!("the broker has the managers' new password");
                        applied = password;
                        first_attempt = None;
                    }
                    Err(error) if self.status.borrow().state == BrokerState::Starting => {
                        tracing::debug!(%error, "failed to change the password of the starting broker; retrying");
                        first_attempt = None;
                    }
                    Err(error) if pending_since.elapsed() < PASSWORD_CHANGE_TIMEOUT => {
                        tracing::info!(%error, "failed to change the password of the running broker; retrying");
                    }
                    Err(error) => return error,
                }
            }
            tokio::time::sleep(PASSWORD_CHECK_INTERVAL).await;
        }
    }

    /// Adopts the running server, or starts a new one.
    async fn adopt_or_start(&self, password: &str) -> Result<(Server, Option<Child>), MessagingError> {
        let account = Account::for_children(&self.options.account)?;
        let programs = Installation::find(self.options.rabbitmq_dir.as_deref(), &self.layout)?;
        self.status
            .send_modify(|status| status.newer_version.clone_from(&programs.newer));
        let launch = self.launch_settings(&self.layout, &programs, password);
        if let Some(server) = Server::find_running(&self.layout) {
            let pid = server.process.pid;
            if !server.is_outdated(&launch.fingerprint()) {
                tracing::info!(pid, "rabbitmq-server is already running; adopting it");
                self.record_server(&server, &programs);
                return Ok((server, None));
            }
            tracing::info!(
                pid,
                "rabbitmq-server is running with outdated settings or files; restarting it"
            );
            server.stop(STOP_GRACE_PERIOD).await;
        }
        self.check_ports()?;
        self.prepare_files(&programs, &account, password).await?;
        let (server, child) = Server::start(&self.layout, &programs, &launch, &account)?;
        tracing::info!(
            pid = server.process.pid,
            account = account.name(),
            "rabbitmq-server started"
        );
        self.record_server(&server, &programs);
        Ok((server, Some(child)))
    }

    fn record_server(&self, server: &Server, programs: &Installation) {
        self.starts.record_process(server.process);
        self.revision.send_replace(Some(programs.revision.clone()));
    }

    fn launch_settings(&self, layout: &Layout, programs: &Installation, password: &str) -> LaunchSettings {
        let endpoints = Endpoints {
            addresses: &self.options.addresses,
            amqps: self.options.port,
            distribution: self.options.distribution,
            management: self.options.management,
        };
        let salt = salt(&self.options.identity);
        LaunchSettings::new(layout, programs, endpoints, MANAGER_USER, password, salt)
    }

    /// Checks that the ports are free. The server's own error for a port in use is a page-long Erlang report.
    fn check_ports(&self) -> Result<(), MessagingError> {
        let amqps = |address: &IpAddr| ("ports.broker", SocketAddr::new(*address, self.options.port));
        let mut ports: Vec<_> = self.options.addresses.iter().map(amqps).collect();
        ports.push(("ports.broker_distribution", self.options.distribution));
        for (key, address) in ports {
            std::net::TcpListener::bind(address).map_err(|source| MessagingError::Port { key, address, source })?;
        }
        Ok(())
    }

    /// Waits until the server responds, and then monitors it. Returns when it stalls or stops responding.
    async fn monitor(&self, process: Process, start: Instant, is_new: bool) -> MessagingError {
        let starting = self.starts.starting();
        let mut session = match process.while_progressing(START_STALL_TIMEOUT, self.connect()).await {
            Ok(session) => session,
            Err(stalled) => return MessagingError::StartStalled(stalled),
        };
        drop(starting);
        self.starts.record_ready();
        let start_ms = u64::try_from(start.elapsed().as_millis()).ok().filter(|_| is_new);
        tracing::info!(start_ms, broker = %self.address, "the broker is accepting messages");
        self.status.send_modify(|status| status.start_ms = start_ms);
        loop {
            let why = self.run_health_checks(&session).await;
            tracing::warn!(why, "the connection to the broker was lost");
            session.close().await;
            tokio::time::sleep(MIN_CONNECT_INTERVAL).await;
            session = match process.while_progressing(UNRESPONSIVE_TIMEOUT, self.connect()).await {
                Ok(session) => session,
                Err(stalled) => return MessagingError::Unresponsive(stalled),
            };
        }
    }

    /// Connects to the server, and retries until that succeeds.
    async fn connect(&self) -> Session {
        let first_attempt = Instant::now();
        loop {
            let cause = match Session::open(&self.address, &self.access, "supervisor").await {
                Ok(session) => return session,
                Err(error) => format!("it is not responding yet: {error}"),
            };
            self.status.send_if_modified(|status| {
                let has_changed = status.cause.as_ref() != Some(&cause);
                status.cause = Some(cause);
                has_changed
            });
            let interval = first_attempt.elapsed() / 20;
            tokio::time::sleep(interval.clamp(MIN_CONNECT_INTERVAL, MAX_CONNECT_INTERVAL)).await;
        }
    }

    /// Writes the node's certificate for the server if it has been renewed.
    fn renew_certificate(&self) -> Result<(), MessagingError> {
        let account = Account::for_children(&self.options.account)?;
        self.layout.write_certificate(&self.options.identity, &account)
    }

    /// Runs periodic health checks until the connection is lost. Returns the reason.
    async fn run_health_checks(&self, session: &Session) -> String {
        let mut lost = std::pin::pin!(session.lost());
        // The broker reports low memory or disk space only to connections that publish, and then stops responding to
        // them. Detecting it therefore needs a separate connection.
        let canary = match Session::open(&self.address, &self.access, "canary").await {
            Ok(canary) => canary,
            Err(error) => return error.to_string(),
        };
        let why = loop {
            if !canary.is_blocked()
                && let Err(error) = canary.publish_probe().await
            {
                break error.to_string();
            }
            match topology::backlog(&session.channel).await {
                Ok(backlog) => self.status.send_modify(|status| {
                    status.state = BrokerState::Running;
                    status.cause = canary
                        .is_blocked()
                        .then(|| "it is low on memory or disk space and is not accepting messages".to_owned());
                    status.backlog = Some(backlog);
                }),
                Err(error) => break error.to_string(),
            }
            self.health_check_passed.notify_one();
            if !self.has_worked.swap(true, Ordering::Relaxed) {
                self.keep_files().await;
            }
            tokio::select! {
                why = &mut lost => break why,
                () = tokio::time::sleep(HEALTH_CHECK_INTERVAL) => {}
            }
        };
        self.status.send_modify(|status| {
            status.state = BrokerState::Failed;
            status.cause = Some(format!("it is not responding: {why}"));
            status.backlog = None;
        });
        canary.close().await;
        why
    }
}

/// Waits for the server to exit. Returns its exit status, unless that is unknown.
async fn wait_for_exit(server: &Server, child: Option<Child>) -> Option<ExitStatus> {
    let Some(mut child) = child else {
        server.exited().await;
        return None;
    };
    child.wait().await.ok()
}

/// Returns the password salt. It differs between clusters, but stays the same across restarts.
fn salt(identity: &NodeIdentity) -> [u8; 4] {
    let text = identity.cluster_key.derive("rabbitmq/salt");
    let bytes = text.as_bytes();
    [bytes[0], bytes[1], bytes[2], bytes[3]]
}
