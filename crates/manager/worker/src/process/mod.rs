//! The management worker process.
//!
//! Each manager process starts one worker, and gives new operations only to that one. When the manager exits, its
//! worker finishes the operations that it has and then exits too. An upgrade or a configuration change therefore needs
//! no restart of a worker.

mod delivery;
mod guard;
mod lease;
mod manager_exit;
mod output;
mod pause;
mod server;
mod spool;
mod task;

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_agent_protocol::{ClusterEndpoints, WORKER_HEADER};
use conclave_net::CaBundle;
use conclave_operations::{
    ApiAccess, Directories, Dispatcher, Environment, Environments, ExecutionEnvironmentOptions, OperationError,
    OperationServices, Outcome, PluginSpec, PythonOptions,
};
use conclave_runtime::Tasks;
use conclave_types::Credential;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::directory::WorkerDirectory;
use crate::protocol::{Connection, Reader};
use crate::{ManagerClient, TaskInfo};
use task::Task;

/// Shutdown timeout. Operations get 5 s to exit after SIGTERM, and some more time to report their results.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// This delay adds to the time that a workflow loses in a failover.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The node-specific part of a worker's settings.
pub struct Setup {
    /// The node's name.
    pub node: String,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The working directory and account of operations.
    pub environment_options: ExecutionEnvironmentOptions,
    pub files: Box<dyn FileDelivery>,
}

/// Stores the files of a finished operation through any manager, when this node's manager cannot.
#[async_trait::async_trait]
pub trait FileDelivery: Send + Sync {
    /// Retries until the files and the outcome are stored, or no manager needs them any more.
    async fn deliver(&self, finished: FinishedOperation<'_>);
}

/// The input of [`FileDelivery::deliver`].
pub struct FinishedOperation<'a> {
    pub task: &'a TaskInfo,
    pub outcome: Outcome,
    pub directories: Arc<Directories>,
    pub managers: &'a ManagerClient,
    /// Writes to the operation's log.
    pub services: &'a dyn OperationServices,
    /// Resolves when all lines that were written to the log are stored.
    pub flush_log: &'a (dyn Fn() -> BoxFuture<'a, ()> + Sync),
    /// Returns whether this node's manager has stopped probing the worker, because it hangs or has exited.
    pub is_manager_silent: &'a (dyn Fn() -> bool + Sync),
}

/// The message that a manager sends to a new worker's standard input.
#[derive(Serialize, Deserialize)]
pub(crate) struct Bootstrap<C> {
    pub(crate) config: C,
    pub(crate) secret: Credential,
    pub(crate) cluster: ClusterEndpoints,
    /// See [`crate::ManagementWorker::incarnation`].
    pub(crate) incarnation: String,
}

/// The response to [`Bootstrap`]: the worker's directory, or the reason why it cannot start.
pub(crate) type Started = Result<PathBuf, String>;

struct Worker {
    node: String,
    gate: manager_exit::TaskGate,
    directory: WorkerDirectory,
    dispatcher: Dispatcher,
    /// The addresses that operations use, with this node's first.
    api: ApiAccess,
    managers: ManagerClient,
    files: Box<dyn FileDelivery>,
    pauses: pause::Pauses,
    guarded: guard::GuardedTasks,
    /// The time of the last probe from this node's manager.
    probed_at: parking_lot::Mutex<Instant>,
    /// The operations whose results are not stored yet, by token.
    operations: watch::Sender<HashMap<String, Arc<Task>>>,
    /// The number of open connections and undelivered operations.
    busy: watch::Sender<usize>,
    tasks: Tasks,
}

/// A guard that keeps the worker running until it is dropped.
struct BusyGuard(watch::Sender<usize>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Delegates the building of environments to the manager, which has the plugins' files.
struct ManagerEnvironments;

#[async_trait::async_trait]
impl Environments for ManagerEnvironments {
    async fn provide(
        &self,
        need: &PluginSpec,
        services: &dyn OperationServices,
    ) -> Result<Environment, OperationError> {
        let missing = || {
            Err(OperationError::non_recoverable(
                "no manager provides Python environments",
            ))
        };
        services.environment(need).await.unwrap_or_else(missing)
    }
}

/// Runs the worker until it is terminated, or until its manager has exited and all results are stored.
///
/// Standard input must be the socket that [`crate::ManagementWorker`] provides. `setup` receives the manager's
/// [`crate::WorkerOptions::config`].
///
/// # Errors
/// Returns an error if the manager cannot be reached. Other errors are reported to the manager.
#[expect(clippy::disallowed_methods, reason = "a worker's spool is not a replica")]
pub async fn run<C: DeserializeOwned, E: Display>(setup: impl FnOnce(C) -> Result<Setup, E>) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    // At the end of a shutdown, systemd sends both signals.
    let mut hangup = signal(SignalKind::hangup())?;
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let Connection { mut reader, mut writer } = Connection::new(UnixStream::from_std(socket)?);
    let (bootstrap, _) = reader.receive::<Bootstrap<C>>().await?;
    let setup = match setup(bootstrap.config) {
        Ok(setup) => setup,
        // The alternate format includes the causes of an `anyhow` error.
        Err(error) => return writer.send(&Started::Err(format!("{error:#}"))).await,
    };
    let secret = bootstrap.secret.expose().to_owned();
    let worker = match Worker::start(setup, secret, &bootstrap.cluster) {
        Ok(worker) => worker,
        Err(error) => return writer.send(&Started::Err(error.to_string())).await,
    };
    writer.send(&Started::Ok(worker.directory.path().to_owned())).await?;
    tokio::select! {
        _ = terminate.recv() => tracing::info!("the management worker received SIGTERM; stopping its operations"),
        _ = hangup.recv() => tracing::info!("the management worker received SIGHUP; stopping its operations"),
        () = worker.finished(&mut reader, &bootstrap.incarnation) => {}
        never = worker.report_deadlines() => match never {},
        () = worker.renew_leases() => {
            tracing::warn!("the management worker's directory was deleted; stopping its operations");
        }
    }
    // The manager starts another worker for new operations.
    drop(writer);
    worker.tasks.request_stop();
    worker.stop_guard();
    let is_idle = tokio::time::timeout(STOP_TIMEOUT, worker.idle()).await.is_ok();
    worker.tasks.stop(Duration::from_secs(1)).await;
    // The next worker delivers the results that remain.
    if is_idle && worker.directory.path().exists() {
        std::fs::remove_dir_all(worker.directory.path())?;
    }
    Ok(())
}

impl Worker {
    fn start(
        setup: Setup,
        secret: String,
        cluster: &ClusterEndpoints,
    ) -> Result<Arc<Self>, Box<dyn std::error::Error>> {
        let directory = WorkerDirectory::create(&setup.data_dir)?;
        let inherited = spool::take_over(&setup.data_dir, &directory)?;
        let authorities = CaBundle::new(&cluster.authorities)?;
        let access = || ApiAccess::new(cluster.rest_host.clone(), cluster.rest_port, authorities.clone());
        let api = access();
        let mut managers = ManagerClient::new(access())?;
        managers.options.secret_header = Some((WORKER_HEADER, secret.into()));
        managers.options.max_retry_delay = MAX_RETRY_DELAY;
        let tasks = Tasks::new("management worker");
        let python = PythonOptions {
            environments: Arc::new(ManagerEnvironments),
            api: api.clone(),
            worker: conclave_operations::Worker::Manager(setup.node.clone()),
            files: setup.data_dir.join("python"),
            tasks: tasks.clone(),
        };
        let environment_options = ExecutionEnvironmentOptions {
            is_in_use: inherited.has_running_worker,
            ..setup.environment_options
        };
        let listener = UnixListener::bind(directory.socket())?;
        let worker = Arc::new(Self {
            node: setup.node,
            gate: manager_exit::TaskGate::default(),
            directory,
            dispatcher: Dispatcher::new(environment_options, python)?,
            api,
            managers,
            files: setup.files,
            pauses: pause::Pauses::default(),
            guarded: guard::GuardedTasks::default(),
            probed_at: Instant::now().into(),
            operations: watch::Sender::default(),
            busy: watch::Sender::default(),
            tasks,
        });
        for result in inherited.results {
            worker.deliver_spooled(result);
        }
        worker
            .tasks
            .spawn("worker socket", Arc::clone(&worker).accept(listener));
        Ok(worker)
    }

    fn busy(&self) -> BusyGuard {
        self.busy.send_modify(|count| *count += 1);
        BusyGuard(self.busy.clone())
    }

    async fn idle(&self) {
        // The sender lives as long as the worker.
        drop(self.busy.subscribe().wait_for(|count| *count == 0).await);
    }

    /// Resolves when the manager has exited and no work remains.
    async fn finished(&self, manager: &mut Reader, incarnation: &str) {
        // A manager that stops normally sends a message first, and releases its own leases.
        let mut is_killed = true;
        while manager.receive::<()>().await.is_ok() {
            is_killed = false;
        }
        let operations = self.operations.borrow().len();
        if operations > 0 {
            tracing::info!(
                operations,
                "the manager has exited; the management worker continues its operations"
            );
        }
        let has_other_managers = self.managers.access.hosts().len() > 1;
        if is_killed && has_other_managers {
            self.report_manager_exit(incarnation).await;
        }
        self.idle().await;
    }

    /// Applies a change of the cluster's nodes or CA certificates.
    fn update_cluster(&self, cluster: ClusterEndpoints) {
        if *self.api.authorities.pem() != *cluster.authorities {
            match CaBundle::new(&cluster.authorities) {
                Ok(authorities) => self.api.authorities.replace(&authorities),
                Err(error) => tracing::warn!(%error, "failed to load the cluster's new CA certificates"),
            }
        }
        let known = self.managers.access.hosts();
        if known.len() != cluster.rest_host.len() || known.iter().any(|host| !cluster.rest_host.contains(host)) {
            self.managers.access.replace_hosts(cluster.rest_host);
        }
    }
}
