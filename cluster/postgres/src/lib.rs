//! Runs one PostgreSQL server per node, with replication and failover controlled through Raft.
//!
//! The replication configuration (primary, epoch, timeline and quorum members) is stored in Raft
//! ([`conclave_cluster_state::database`]). The [`coordinator`] on the Raft leader changes it, and the driver on each node
//! makes the local server match it. All connections to and from the server pass through the network layer in this
//! process.
//!
//! This crate does not depend on the contents of the databases. It uses Raft only to commit commands and to read the
//! applied state. See docs/reference/postgres.md.

pub mod coordinator;
mod coordinator_task;
mod driver;
mod error;
mod external;
mod local;
mod logins;
mod manager_role;
mod network;
mod offline;
pub mod parameters;
mod service;
#[cfg(test)]
mod simulation;
mod tracking;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_net::{NodeIdentity, PeerConnector, ServerTls};
use conclave_runtime::account::Account;
use conclave_runtime::{Shutdown, Tasks};
use coordinator::{Observation, Role};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::watch;

use coordinator_task::CoordinatorTask;
use driver::{Driver, DriverOptions};
use manager_role::ManagerRole;
use network::{Acceptor, Clients, Network};
use service::DriverClients;

pub use driver::{HealthDetails, Lag, programs_dir};
pub use error::DatabaseError;
pub use external::{ExternalDatabase, ExternalOptions, ExternalStatus};
pub use local::LocalServer;
pub use logins::{Login, Logins};
pub use offline::{StoppedDatabase, Upgraded};

const CONFIRM_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Time that clients get to finish their transactions when the manager stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub archive_timeout: Option<Duration>,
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
    while consensus.linearizable().await.is_err() {
        if !shutdown.sleep(CONFIRM_RETRY_INTERVAL).await {
            return;
        }
    }
    driver.confirm();
}

/// Handle to this node's part of the replicated database. Cheap to clone.
#[derive(Clone)]
pub struct Database {
    driver: Driver,
    consensus: Consensus,
    local: LocalServer,
    clients: Clients,
    manager: Arc<ManagerRole>,
}

/// The kind of an unhealthy database's cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatabaseProblem {
    WrongRole,
    NotStreaming,
    ChangeInProgress,
    StandbyLag,
}

/// Database status, as returned by the status API.
#[derive(Debug, Clone, Serialize)]
pub struct DatabaseStatus {
    /// Whether the server fulfils the role that the replication configuration assigns to this node.
    pub healthy: bool,
    /// The reason why the database is not healthy.
    pub cause: Option<String>,
    #[serde(skip)]
    pub problem: Option<DatabaseProblem>,
    /// The role that the replication configuration assigns to this node: `primary` or `standby`.
    pub wanted: Option<&'static str>,
    /// Process ID of the server.
    pub process: Option<i32>,
    /// The parameters that the operator has set, and the values that the server runs with.
    pub parameters: serde_json::Value,
    /// Number of clients connected to this node's proxy.
    pub connections: usize,
    /// Replication lag and PostgreSQL versions.
    #[serde(flatten)]
    pub details: HealthDetails,
    /// The driver's latest observation of the server.
    #[serde(flatten)]
    pub observation: Observation,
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
            password: superuser_password(&options.identity),
            replication_password: replication_password(&options.identity),
        };
        let (driver, layout) = Driver::start(driver_options, consensus.state(), tasks)?;
        let local = LocalServer {
            socket_dir: layout.socket_dir.clone(),
            port: driver::LOCAL_PORT,
            password: superuser_password(&options.identity),
            data: layout.data.clone(),
        };
        let manager = Arc::new(ManagerRole {
            layout: layout.clone(),
            superuser_password: superuser_password(&options.identity),
            password: password(&options.identity),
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
        network.start(options.proxy, options.relay, tasks)?;
        let drivers = DriverClients {
            consensus: consensus.clone(),
            local: driver.clone(),
        };
        tasks.spawn_critical(
            "database coordinator",
            CoordinatorTask::new(drivers).run(tasks.shutdown()),
        );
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

    /// Returns the connection details of this node's server.
    pub fn local(&self) -> &LocalServer {
        &self.local
    }

    /// Returns the epoch in which this node's server is the primary and accepts clients, or `None` if it does not.
    pub fn serving_epoch(&self) -> Option<u64> {
        self.driver.gates().borrow().serving
    }

    /// Returns a channel that is `true` while a switchover is in progress. Writers must pause until it is over, and
    /// report through [`Self::quiesced`] when their in-flight work has finished.
    pub fn write_pause(&self, tasks: &Tasks) -> watch::Receiver<bool> {
        let (sender, write_pause) = watch::channel(false);
        let (driver, shutdown) = (self.driver.clone(), tasks.shutdown());
        let (mut state, mut requested_pause) = (self.consensus.state(), self.driver.requested_pause());
        tasks.spawn_critical("planned switchover", async move {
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

    /// Returns the status of this node's database.
    pub fn status(&self) -> DatabaseStatus {
        let observation = self.driver.observation();
        let state = self.consensus.state().borrow().clone();
        let config = state.database().replication_config.as_ref();
        let last_error = self.driver.last_error().borrow().clone();
        let is_primary = config.map(|config| config.primary == self.consensus.me());
        let wanted = is_primary.map(|primary| if primary { "primary" } else { "standby" });
        let role_mismatch = match (config, is_primary) {
            (None, _) => Some("the cluster has no database yet".to_owned()),
            (Some(config), Some(true)) if observation.serving < Some(config.epoch) => {
                Some("it is becoming primary and does not accept clients yet".to_owned())
            }
            (Some(_), Some(true)) => None,
            _ if observation.role != Role::Standby => Some(format!(
                "it should be a standby, but its state is {:?}",
                observation.role
            )),
            _ if !observation.streaming => Some("it is not receiving WAL from the primary".to_owned()),
            (Some(config), _) if observation.timeline < config.timeline => Some(format!(
                "it is on timeline {}, but the primary is on timeline {}",
                observation.timeline, config.timeline
            )),
            _ => None,
        };
        let outside_quorum = config.is_some_and(|config| !config.quorum_members.contains(&self.consensus.me()));
        let change_in_progress = state
            .database()
            .change
            .is_some()
            .then(|| "a replication change is in progress".to_owned());
        let waiting = outside_quorum.then(|| "it has not joined the synchronous quorum yet".to_owned());
        let cause = role_mismatch.map(|role_mismatch| {
            last_error.map_or(role_mismatch.clone(), |last_error| {
                format!("{role_mismatch}: {last_error}")
            })
        });
        let mismatch_kind = match observation.role {
            _ if change_in_progress.is_some() => DatabaseProblem::ChangeInProgress,
            Role::Standby if is_primary == Some(false) && !observation.streaming => DatabaseProblem::NotStreaming,
            _ => DatabaseProblem::WrongRole,
        };
        let (problem, cause) = (cause.map(|cause| (mismatch_kind, cause)))
            .or(change_in_progress
                .or(waiting)
                .map(|cause| (DatabaseProblem::ChangeInProgress, cause)))
            .or_else(|| self.driver.warning().map(|cause| (DatabaseProblem::StandbyLag, cause)))
            .unzip();
        DatabaseStatus {
            healthy: cause.is_none(),
            cause,
            problem,
            wanted,
            connections: self.clients.count(),
            details: self.driver.details(),
            process: self.driver.process_id(),
            parameters: serde_json::to_value(self.driver.parameters()).unwrap_or_default(),
            observation,
        }
    }
}
