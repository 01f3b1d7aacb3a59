//! The manager's side of the management worker: starts the process and gives it tasks.

mod task;
mod watchdog;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use conclave_agent_protocol::ClusterEndpoints;
use conclave_operations::{Environments, OperationCall, OperationContext, OperationError, Outcome, WorkflowChannels};
use conclave_runtime::process::{Process, StartMonitor};
use conclave_runtime::{Shutdown, Tasks};
use conclave_types::Credential;
use futures::FutureExt;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use uuid::Uuid;

use crate::TaskInfo;
use crate::directory::WorkerDirectory;
use crate::process::{Bootstrap, Started};
use crate::protocol::{Connection, FromWorker, OpenRequest, invalid};
pub(crate) use task::PING_INTERVAL;
pub use task::{LocalServices, TaskLost, WorkerTask};

/// A starting worker that makes no progress for this long is killed.
const START_STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The settings of a [`ManagementWorker`].
pub struct WorkerOptions {
    /// The program whose `worker` command calls [`crate::process::run`].
    pub program: PathBuf,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The value that the worker's `setup` function receives.
    pub config: serde_json::Value,
    /// Authenticates the worker to all managers.
    pub secret: Credential,
    /// Returns the managers' addresses, with this node's first.
    pub cluster: Box<dyn Fn() -> ClusterEndpoints + Send + Sync>,
    /// Builds the Python environments of plugins.
    pub environments: Arc<dyn Environments>,
}

/// The handle of this manager's worker process. Clones share the process.
#[derive(Clone)]
pub struct ManagementWorker {
    options: Arc<WorkerOptions>,
    current: Arc<Mutex<Option<Instance>>>,
    incarnation: Arc<parking_lot::Mutex<Uuid>>,
    starts: StartMonitor,
    shutdown: Shutdown,
}

struct Instance {
    directory: Arc<WorkerDirectory>,
    /// The worker's standard input. Each side sees it close when the other exits.
    lifeline: Connection,
}

impl ManagementWorker {
    /// Returns a handle that starts its worker when the first task arrives.
    pub fn unstarted(options: WorkerOptions, tasks: &Tasks) -> Self {
        let worker = Self {
            options: Arc::new(options),
            current: Arc::default(),
            incarnation: Arc::new(Uuid::new_v4().into()),
            starts: StartMonitor::default(),
            shutdown: tasks.shutdown(),
        };
        watchdog::start(worker.clone(), tasks);
        worker
    }

    /// Starts a worker, and returns the operations that earlier managers of this node left running or undelivered.
    ///
    /// When `tasks` stop, the worker finishes its operations and exits.
    ///
    /// # Errors
    /// Returns an error if the worker cannot start.
    pub async fn start(options: WorkerOptions, tasks: &Tasks) -> io::Result<(Self, Vec<WorkerTask>)> {
        let worker = Self::unstarted(options, tasks);
        worker.directory().await?;
        let mut inherited = Vec::new();
        for directory in WorkerDirectory::list(&worker.options.data_dir)? {
            let directory = Arc::new(directory);
            let adopt = |info| WorkerTask::new(&worker, Arc::clone(&directory), info, None);
            inherited.extend(watchdog::list_or_kill(&directory).await?.into_iter().map(adopt));
        }
        Ok((worker, inherited))
    }

    /// Returns the history of the worker's starts and failures.
    pub fn starts(&self) -> StartMonitor {
        self.starts.clone()
    }

    /// Returns the ID of the current worker process. If this manager is killed, that worker returns the leases with
    /// this ID that it has not received. A worker that was replaced returns none.
    pub fn incarnation(&self) -> String {
        self.incarnation.lock().to_string()
    }

    /// Returns the secret with which workers authenticate.
    pub fn secret(&self) -> &str {
        self.options.secret.expose()
    }

    /// Returns the addresses and CA certificates that workers use.
    pub fn cluster(&self) -> ClusterEndpoints {
        (self.options.cluster)()
    }

    /// Starts an operation. It continues if the returned value is dropped.
    ///
    /// # Errors
    /// Returns an error if no worker can be started.
    pub async fn start_operation(&self, call: OperationCall) -> Result<WorkerTask, OperationError> {
        self.start_task(
            TaskInfo::of(&call),
            OpenRequest::Operation(Box::new(call), self.cluster()),
        )
        .await
    }

    /// Runs the code of a workflow to its end. It is cancelled if `cancel` fires or the future is dropped.
    pub async fn run_workflow(
        &self,
        call: OperationCall,
        services: &dyn LocalServices,
        channels: WorkflowChannels,
        cancel: &Shutdown,
    ) -> Outcome {
        match self
            .start_task(
                TaskInfo::of(&call),
                OpenRequest::Workflow(Box::new(call), self.cluster()),
            )
            .await
        {
            Ok(mut task) => task
                .serve(services, cancel, Some(channels))
                .await
                .unwrap_or_else(|_| TaskLost::WorkerExited.outcome()),
            Err(error) => Outcome::Failed(error),
        }
    }

    /// Runs an event hook to its end. It is cancelled if `cancel` fires or the future is dropped.
    ///
    /// # Errors
    /// Fails if the worker is unreachable, or exits before the hook has ended.
    pub async fn run_hook(
        &self,
        call: OperationCall,
        services: &dyn LocalServices,
        cancel: &Shutdown,
    ) -> Result<Outcome, OperationError> {
        let info = TaskInfo::of(&call);
        let request = OpenRequest::Hook(Box::new(call), self.cluster());
        let mut task = self.start_task(info, request).await?;
        let served = task.serve(services, cancel, None).await;
        served.map_err(|_| OperationError::recoverable("the management worker exited while the hook was running"))
    }

    /// Reads a file on this machine with the permissions of an operation.
    ///
    /// # Errors
    /// Returns an error if the operation would not be able to read the file.
    pub async fn read_file(&self, context: &OperationContext, path: &str) -> io::Result<Vec<u8>> {
        self.request_file(&OpenRequest::ReadFile(Box::new(context.clone()), path.to_owned()))
            .await
    }

    async fn request_file(&self, request: &OpenRequest) -> io::Result<Vec<u8>> {
        match open(&*self.directory().await?, request).await?.reader.receive().await? {
            (FromWorker::File(result), content) => result.map(|()| content.into()).map_err(io::Error::other),
            _ => Err(invalid("the management worker sent an unexpected response")),
        }
    }

    /// Runs a trivial process in a sandbox.
    ///
    /// # Errors
    /// Returns an error if the worker cannot start a process.
    pub async fn probe(&self) -> io::Result<()> {
        self.request_file(&OpenRequest::Probe).await.map(drop)
    }

    async fn start_task(&self, info: TaskInfo, request: OpenRequest) -> Result<WorkerTask, OperationError> {
        let starting = async {
            let directory = self.directory().await?;
            let connection = open(&directory, &request).await?;
            io::Result::Ok(WorkerTask::new(self, directory, info, Some(connection)))
        };
        let failed = |error| OperationError::recoverable(format!("failed to reach the management worker: {error}"));
        starting.await.map_err(failed)
    }

    /// Returns the directory of the current worker, and starts a new worker if that one has exited.
    async fn directory(&self) -> io::Result<Arc<WorkerDirectory>> {
        let mut current = self.current.lock().await;
        if let Some(instance) = &mut *current {
            if instance.lifeline.reader.receive::<()>().now_or_never().is_none() {
                return Ok(Arc::clone(&instance.directory));
            }
            tracing::warn!("the management worker has exited; starting another");
            self.starts.record_failure("the management worker exited");
            *current = None;
        }
        if self.shutdown.is_requested() {
            return Err(io::Error::other("this manager is stopping"));
        }
        let _starting = self.starts.starting();
        let started = self.spawn().await;
        let instance = started.inspect_err(|error| self.starts.record_failure(error))?;
        self.starts.record_ready();
        Ok(Arc::clone(&current.insert(instance).directory))
    }

    async fn spawn(&self) -> io::Result<Instance> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let process = spawn_detached(&self.options.program, theirs.into()).await?;
        self.starts.record_process(process);
        let lifeline = Connection::new(UnixStream::from_std(ours)?);
        match process
            .while_progressing(START_STALL_TIMEOUT, self.handshake(lifeline))
            .await
        {
            Ok(started) => started,
            Err(stalled) => {
                process.kill().await.map_err(io::Error::other)?;
                Err(io::Error::other(format!("the management worker {stalled}")))
            }
        }
    }

    async fn handshake(&self, mut lifeline: Connection) -> io::Result<Instance> {
        let incarnation = Uuid::new_v4();
        let bootstrap = Bootstrap {
            incarnation: incarnation.to_string(),
            config: &self.options.config,
            secret: self.options.secret.clone(),
            cluster: self.cluster(),
        };
        lifeline.writer.send(&bootstrap).await?;
        let (started, _) = lifeline.reader.receive::<Started>().await?;
        let directory = Arc::new(WorkerDirectory::open(started.map_err(io::Error::other)?)?);
        *self.incarnation.lock() = incarnation;
        Ok(Instance { directory, lifeline })
    }
}

/// Starts a worker that has its own session and is not a child, so neither signals nor the manager's exit affect it.
async fn spawn_detached(program: &Path, lifeline: OwnedFd) -> io::Result<Process> {
    const PRINT_PID_AND_EXEC: &str = r#"echo $$; exec "$0" worker >/dev/null"#;
    let mut command = tokio::process::Command::new("setsid");
    command
        .args(["--fork", "/bin/sh", "-c", PRINT_PID_AND_EXEC])
        .arg(program);
    command.stdin(lifeline).stdout(Stdio::piped());
    let launcher = command.spawn()?;
    let output = tokio::time::timeout(START_STALL_TIMEOUT, launcher.wait_with_output()).await??;
    let pid = String::from_utf8_lossy(&output.stdout).trim().parse().ok();
    let process = pid.and_then(Process::running);
    process.ok_or_else(|| io::Error::other("the management worker exited immediately; see the manager's log"))
}

pub(crate) async fn open(directory: &WorkerDirectory, request: &OpenRequest) -> io::Result<Connection> {
    let stream = loop {
        match UnixStream::connect(directory.socket()).await {
            // The worker's backlog is full.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                tokio::time::sleep(Duration::from_millis(10)).await
            }
            connected => break connected?,
        }
    };
    let mut connection = Connection::new(stream);
    connection.writer.send(request).await?;
    Ok(connection)
}
