//! Runs one PostgreSQL server per node, with replication and failover controlled through Raft.
//!
//! The replication configuration (primary, epoch, timeline and quorum members) is stored in Raft
//! ([`conclave_cluster_state::database`]). The [`coordinator`] on the Raft leader changes it, and the driver on each
//! node makes the local server match it. All connections to and from the server pass through the network layer in this
//! process.
//!
//! This crate does not depend on the contents of the databases. It uses Raft only to commit commands and to read the
//! applied state. See docs/development/postgres.md.

mod control_data;
pub mod coordinator;
mod coordinator_task;
mod driver;
mod error;
mod external;
mod launcher;
mod local;
mod logins;
mod lost_writes;
mod manager_role;
mod network;
mod offline;
pub mod parameters;
mod preload;
mod scram;
mod segment_size;
mod service;
#[cfg(test)]
mod simulation;
mod status;
mod tracking;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_net::{NodeIdentity, PeerConnector, ServerTls};
use conclave_runtime::account::Account;
use conclave_runtime::job::Condition;
use conclave_runtime::{Live, Retry, Shutdown, Tasks, WaitTimer, allow_blocking};
use tokio::net::TcpListener;
use tokio::sync::watch;

use coordinator_task::CoordinatorTask;
use driver::{Driver, DriverOptions};
use manager_role::ManagerRole;
use network::{Acceptor, Clients, Network};

pub use control_data::ControlData;
pub use driver::{ProgramVersion, programs_dir, programs_dir_of};
pub use error::DatabaseError;
pub use external::{ExternalDatabase, ExternalError, ExternalOptions, ExternalSession};
pub use launcher::{Launcher, output_tail, run_program, server_inquiry};
pub use local::LocalServer;
pub use logins::{DEFAULT_LOGIN_CONNECTIONS, Login, Logins};
pub use lost_writes::LostWrites;
pub use network::{PrimaryCheck, warm_session_options};
pub use offline::{StoppedDatabase, StoppedWal, Upgraded};
pub use preload::preload_option;
pub use segment_size::{InvalidSegmentSize, SegmentSize};

const CONFIRM_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const MAX_PROMISE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Time that clients get to finish their transactions when the manager stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time between two successes of this crate's periodic tasks.
const MAX_TASK_AGE: Duration = Duration::from_secs(60);

/// The periodic task that succeeds when a new connection to the server works.
pub const PROBE_TASK: &str = "database probe";

/// The superuser role, which the driver uses to connect to the local server.
pub const SUPERUSER: &str = "conclave";
/// The manager's role. It owns the database and nothing else.
pub const USER: &str = "conclave_manager";
/// The manager's database.
pub const DATABASE: &str = "conclave";

/// The replication role, used by standbys and base backups.
pub const REPLICATION_USER: &str = "conclave_replication";

/// Roles reserved for the cluster. A removed node still knows their passwords, so the proxy accepts them only from the
/// local machine, from the operating system accounts of the manager, the server or root.
const RESERVED_USERS: [&str; 3] = [SUPERUSER, USER, REPLICATION_USER];

/// Returns the password of [`REPLICATION_USER`].
pub fn replication_password(identity: &NodeIdentity) -> String {
    identity.cluster_key.derive("postgres/conclave_replication")
}

/// Returns the password of [`SUPERUSER`], which is the same on every node.
pub fn superuser_password(identity: &NodeIdentity) -> String {
    identity.cluster_key.derive("postgres/conclave")
}

/// Returns the password of [`USER`]. Every node derives the same password from the cluster key instead of storing it.
pub fn password(identity: &NodeIdentity) -> String {
    identity.cluster_key.derive("postgres/conclave_manager")
}

/// Options for starting this node's database.
pub struct DatabaseOptions {
    /// The node's data directory. PostgreSQL's data directory is `postgres/data` below it.
    pub data_dir: PathBuf,
    /// Directory of the PostgreSQL binaries. Defaults to the newest installed version.
    pub bin_dir: Option<PathBuf>,
    /// The operating system account that runs the server.
    pub account: Account,
    pub identity: NodeIdentity,
    /// Time after which a non-empty WAL segment is closed, so that it can be archived.
    pub archive_timeout: Live<Option<Duration>>,
    /// The segment size for a database that this node creates.
    pub segment_size: SegmentSize,
    /// The interval between two verifications of all page checksums, or `None` to rely on the server's own reads.
    pub verify_interval: Option<Duration>,
    /// The waits of the caller's probe of the data disk.
    pub disk_wait: WaitTimer,
    /// Listener for local clients.
    pub proxy: TcpListener,
    /// Listener for peers, bound to the node's address.
    pub relay: TcpListener,
    /// How long a new proxy client waits for a primary before it receives an error.
    pub primary_wait_timeout: Duration,
}

/// Waits until this node has applied everything that was committed before it started, then lets the driver act on the
/// replication configuration.
async fn confirm_replication_config(consensus: Consensus, driver: Driver, shutdown: Shutdown) {
    let retry = Retry::with_backoff(CONFIRM_RETRY_INTERVAL, CONFIRM_RETRY_INTERVAL);
    let reading = retry.until_ok(
        || consensus.linearizable(),
        |error| tracing::debug!(%error, "failed to confirm the replication configuration; retrying"),
    );
    let Some(state) = shutdown.run_until(reading).await else {
        return;
    };
    let retry = Retry::with_backoff(CONFIRM_RETRY_INTERVAL, MAX_PROMISE_RETRY_INTERVAL);
    let confirming = retry.until_ok(
        || allow_blocking(async { driver.confirm(state.database()) }),
        |error| tracing::warn!(%error, "failed to update the epoch promise; retrying"),
    );
    shutdown.run_until(confirming).await;
}

/// Handle to this node's part of the replicated database. Cheap to clone.
#[derive(Clone)]
pub struct Database {
    driver: Driver,
    consensus: Consensus,
    local: LocalServer,
    clients: Clients,
    manager: Arc<ManagerRole>,
    primary_check: PrimaryCheck,
}

impl Database {
    /// Starts the driver, the network layer and the coordinator. The caller must serve the returned router on port
    /// 8300.
    ///
    /// # Errors
    /// Fails if PostgreSQL is not installed or the directories cannot be prepared.
    pub fn start(
        options: DatabaseOptions,
        consensus: &Consensus,
        tasks: &Tasks,
    ) -> Result<(Self, axum::Router), DatabaseError> {
        let driver_options = DriverOptions {
            me: consensus.me(),
            node_name: options.identity.name.clone(),
            data_dir: options.data_dir,
            bin_dir: options.bin_dir,
            account: options.account.clone(),
            archive_timeout: options.archive_timeout,
            segment_size: options.segment_size,
            verify_interval: options.verify_interval,
            disk_wait: options.disk_wait,
            password: superuser_password(&options.identity).into(),
            replication_password: replication_password(&options.identity).into(),
        };
        let (driver, layout) = Driver::start(driver_options, consensus, tasks)?;
        let local = LocalServer {
            socket_dir: layout.socket_dir.clone(),
            port: driver::LOCAL_PORT,
            password: superuser_password(&options.identity).into(),
            data: layout.data.clone(),
        };
        let manager = Arc::new(ManagerRole {
            layout: layout.clone(),
            superuser_password: superuser_password(&options.identity).into(),
            password: password(&options.identity).into(),
            replication_password: replication_password(&options.identity).into(),
        });
        let clients = Clients::new();
        let mut acceptor = Acceptor::new(&options.identity, RESERVED_USERS)?;
        acceptor.server_uid = options.account.ids().map(|(user, _)| user);
        let network = Network {
            consensus: consensus.clone(),
            driver: driver.clone(),
            layout,
            connector: PeerConnector::new(&options.identity)?,
            tls: ServerTls::for_peers(&options.identity)?,
            acceptor,
            primary_wait_timeout: options.primary_wait_timeout,
            clients: clients.clone(),
        };
        let primary_check = network.start(options.proxy, options.relay, tasks)?;
        CoordinatorTask::start(driver.clients(), tasks);
        tasks.spawn(
            "replication configuration check",
            confirm_replication_config(consensus.clone(), driver.clone(), tasks.shutdown()),
        );
        let router = service::router(driver.clone());
        Ok((
            Self {
                driver,
                consensus: consensus.clone(),
                local,
                clients,
                manager,
                primary_check,
            },
            router,
        ))
    }

    /// Requests a restart of this node's server as soon as no replication change is in progress. A primary is restarted
    /// in place, so its clients see a pause.
    pub fn restart(&self) {
        self.driver.restart();
    }

    /// Stops accepting clients on this node and waits for open transactions to finish.
    pub async fn drain(&self) {
        self.clients.drain(DRAIN_TIMEOUT).await;
    }

    /// Creates or updates the manager's role on the primary, which may be another node.
    ///
    /// # Errors
    /// Fails if the primary is unreachable from this node or rejects the statements.
    pub async fn set_up_manager_role(&self) -> Result<(), DatabaseError> {
        self.manager.set_up(self.serving_epoch().is_some()).await
    }

    /// Returns the check that detects reads from a deposed primary.
    pub fn primary_check(&self) -> PrimaryCheck {
        self.primary_check.clone()
    }

    /// Returns the connection details of this node's server.
    pub fn local(&self) -> &LocalServer {
        &self.local
    }

    /// Returns the epoch in which this node's server is the primary and accepts clients, or `None` if it does not.
    pub fn serving_epoch(&self) -> Option<u64> {
        self.driver.gates().borrow().serving
    }

    /// Returns a condition that holds while this node's server is the primary and accepts clients.
    pub fn primary_condition(&self) -> Condition {
        Condition::watch(self.driver.gates(), |gates| gates.serving.is_some())
    }

    /// Returns a channel that is `true` while a switchover is in progress. Writers must pause until it is over, and
    /// report through [`Self::quiesced`] when their in-flight work has finished.
    pub fn write_pause(&self, tasks: &Tasks) -> watch::Receiver<bool> {
        let (sender, write_pause) = watch::channel(false);
        let driver = self.driver.clone();
        let shutdown = tasks.shutdown();
        let mut state = self.consensus.state();
        let mut requested_pause = self.driver.requested_pause();
        tasks.spawn_event_loop("planned switchover", async move {
            loop {
                state.mark_unchanged();
                requested_pause.mark_unchanged();
                let paused = driver.pause_epoch().is_some();
                sender.send_if_modified(|old| std::mem::replace(old, paused) != paused);
                tokio::select! {
                    () = shutdown.requested() => return,
                    changed = state.changed() => if changed.is_err() { return },
                    changed = requested_pause.changed() => if changed.is_err() { return },
                }
            }
        });
        write_pause
    }

    /// Returns the sender through which this process reports that its in-flight database work has finished while
    /// [`Self::write_pause`] is `true`.
    pub fn quiesced(&self) -> watch::Sender<bool> {
        self.driver.quiesced()
    }

    /// Returns the record of the server's starts and failures.
    pub fn starts(&self) -> conclave_runtime::process::StartMonitor {
        self.driver.starts()
    }

    /// Returns whether a page is damaged or an operator has requested a rebuild. The rebuild starts once the caller has
    /// reported this in the node's condition.
    pub fn needs_rebuild(&self) -> bool {
        self.driver.needs_rebuild()
    }
}
