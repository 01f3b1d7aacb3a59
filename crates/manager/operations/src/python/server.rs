//! Fork servers. A fork server is a Python process that imports Cloudify's library once and forks for each operation.
//!
//! `fork_server.py` describes the protocol. A server exits after an idle timeout. It also exits when this process dies
//! for any reason: its standard input closes, and it kills the processes that it started.
//!
//! A server gets no more operations after an update of Python or of one of its libraries. Its forks would import the
//! new modules into the old interpreter.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::process::Process;
use conclave_runtime::{Shutdown, Tasks, run_blocking};
use futures::StreamExt;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout};
use tokio::sync::{mpsc, oneshot};
use tokio_util::codec::{FramedRead, LinesCodec};

use crate::execution_environment::ExecutionEnvironment;
use crate::sandbox::file_access::FileAccess;
use crate::sandbox::{Program, signal_group};
use crate::termination::{Descendants, wait_for_group};

/// Timeout for starting a server. Startup normally takes a quarter of a second, but can take much longer under load.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a fork. A fork waits for at most one import, which has its own timeout in `fork_server.py`.
const FORK_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which an idle server exits. A server uses 40 MB and takes a quarter of a second to start.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Grace period between `SIGTERM` and `SIGKILL`.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Capacity of the request queue of a server's task.
const REQUEST_QUEUE_CAPACITY: usize = 64;
/// A response holds a result of at most 32 MB, escaped as a JSON string.
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// The server runs a tenant's code, so only this much of its error output reaches the manager's log.
const MAX_LOGGED_BYTES: u64 = 64 << 10;

type Responses = FramedRead<ChildStdout, LinesCodec>;
type StderrLines = tokio::io::Lines<BufReader<tokio::io::Take<ChildStderr>>>;

/// The parameters for starting a fork server.
#[derive(Debug, Clone)]
pub(super) struct ServerSpec {
    /// The environment's interpreter.
    pub python: PathBuf,
    /// The tenant whose operations it runs. A plugin's import-time code must not affect other tenants.
    pub tenant: String,
    /// The path of `fork_server.py`.
    pub program: PathBuf,
    /// The working directory.
    pub directory: PathBuf,
    /// The environment variables that modules see at import time.
    pub environment: BTreeMap<String, String>,
}

/// A request to run an operation.
#[derive(Debug, Clone, Serialize)]
pub(super) struct ForkRequest {
    /// The module that contains the function.
    pub module: String,
    /// The content of `input.json`.
    #[serde(serialize_with = "crate::bigint::serialize")]
    pub input: Value,
    /// The complete set of environment variables.
    pub environment: BTreeMap<String, String>,
    pub cwd: PathBuf,
    /// The file to which the operation's output is appended.
    pub log: PathBuf,
    /// The files that the operation may access. If it is `None`, the operation has the same access as the server.
    #[serde(rename = "reach")]
    pub file_access: Option<FileAccess>,
    /// Whether the operation needs a new interpreter instead of a fork.
    pub fresh: bool,
    /// Whether the function is a workflow.
    pub workflow: bool,
}

/// An error that prevented an operation from starting or finishing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ServerError {
    /// The server no longer accepts requests. The operation was not started.
    #[error("its fork server has exited")]
    Exited,
    /// The server died or did not respond. Any processes that it started for the operation are gone.
    #[error("its fork server disconnected")]
    Disconnected,
    /// The server could not be started.
    #[error("failed to start the interpreter {}: {reason}", python.display())]
    Start {
        /// The environment's interpreter.
        python: PathBuf,
        /// The error from the interpreter or the operating system.
        reason: String,
    },
}

/// The exit status and output of an operation's process.
#[derive(Debug)]
pub(super) struct ProcessExit {
    /// The exit code. A negative value is a signal number.
    pub code: i32,
    /// The content of `output.json`.
    pub output: String,
}

/// A cheap handle to a running fork server. The server exits when all handles are dropped and its operations have
/// finished.
#[derive(Debug, Clone)]
struct ForkServer {
    requests: mpsc::Sender<QueuedRequest>,
    process: Process,
}

#[derive(Debug)]
struct QueuedRequest {
    fork_request: ForkRequest,
    started: StartedSender,
}

/// Reports to the requester whether the operation started. If the sender is dropped unused, that is unknown.
type StartedSender = oneshot::Sender<Result<ForkedProcess, ServerError>>;

/// An operation's process and its process group. Dropping it before the process exits kills the group.
#[derive(Debug)]
pub(super) struct ForkedProcess {
    group: i32,
    ids: Option<(u32, u32)>,
    exit: oneshot::Receiver<ProcessExit>,
    has_exited: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum ServerResponse {
    Started { id: u64, pid: i32 },
    Ended { id: u64, code: i32, output: String },
}

/// The response that a request is waiting for.
enum PendingResponse {
    Start(StartedSender),
    Exit(oneshot::Sender<ProcessExit>),
}

impl ForkServer {
    /// Starts a server and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the server does not start. The message is the last line of its error output.
    async fn start(
        spec: &ServerSpec,
        execution_environment: &ExecutionEnvironment,
        tasks: &Tasks,
    ) -> std::io::Result<Self> {
        let sandbox = execution_environment.tenant_sandbox(&spec.tenant)?;
        let mut program = Program::new(&spec.python, [Path::new("-u"), &spec.program]);
        (program.directory, program.environment) = (spec.directory.clone(), spec.environment.clone());
        let account = execution_environment.sandboxes().accounts().get(&spec.tenant)?;
        program
            .environment
            .extend(["USER", "LOGNAME"].map(|name| (name.to_owned(), account.name().to_owned())));
        let mut command = sandbox.command(&program)?;
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let process = Process::from_child(&child)?;
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(stdin), Some(stdout), Some(stderr)) = pipes else {
            return Err(std::io::Error::other("the process has no pipes"));
        };
        let mut responses = FramedRead::new(stdout, LinesCodec::new_with_max_length(MAX_RESPONSE_BYTES));
        let mut errors = BufReader::new(stderr.take(MAX_LOGGED_BYTES)).lines();
        let ready = tokio::time::timeout(START_TIMEOUT, responses.next()).await;
        if !matches!(ready, Ok(Some(Ok(_)))) {
            return Err(std::io::Error::other(last_stderr_line(&mut errors).await));
        }
        let (requests, queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        tracing::info!(python = %spec.python.display(), pid = child.id(), "a fork server has started");
        tasks.spawn("output of a fork server", log_stderr(errors, spec.python.clone()));
        let server_task = ServerTask {
            child,
            ids: sandbox.ids,
            stdin,
            pending: HashMap::new(),
        };
        tasks.spawn("fork server", server_task.run(responses, queue, tasks.shutdown()));
        Ok(Self { requests, process })
    }

    /// Starts an operation.
    async fn fork(&self, fork_request: ForkRequest) -> Result<ForkedProcess, ServerError> {
        let (started, start) = oneshot::channel();
        let request = QueuedRequest { fork_request, started };
        self.requests.send(request).await.map_err(|_| ServerError::Exited)?;
        match tokio::time::timeout(FORK_TIMEOUT, start).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Err(ServerError::Disconnected),
        }
    }

    /// Returns whether the server accepts requests, and runs the installed interpreter and libraries.
    async fn is_reusable(&self) -> bool {
        if self.requests.is_closed() {
            return false;
        }
        let process = self.process;
        match run_blocking(move || process.replaced_files()).await {
            Ok(files) if files.is_empty() => true,
            Ok(_) => {
                tracing::info!(
                    pid = process.pid,
                    "an update has replaced a fork server's files; starting another"
                );
                false
            }
            Err(error) => {
                tracing::debug!(pid = process.pid, %error, "failed to check the files of a fork server");
                true
            }
        }
    }
}

/// Returns the last line of error output of a server that failed to start.
async fn last_stderr_line(errors: &mut StderrLines) -> String {
    let mut last = "it exited, or did not respond in time".to_owned();
    while let Ok(Ok(Some(line))) = tokio::time::timeout(Duration::from_secs(1), errors.next_line()).await {
        last = line;
    }
    last
}

/// Forwards the output of imports to the manager log.
async fn log_stderr(mut errors: StderrLines, python: PathBuf) {
    while let Ok(Some(line)) = errors.next_line().await {
        tracing::info!(python = %python.display(), "{line}");
    }
    let mut rest = errors.into_inner().into_inner().into_inner();
    if let Err(error) = tokio::io::copy(&mut rest, &mut tokio::io::sink()).await {
        tracing::debug!(%error, "failed to read the output of a fork server");
    }
}

/// The state of the task that manages a fork server.
struct ServerTask {
    child: Child,
    ids: Option<(u32, u32)>,
    stdin: ChildStdin,
    pending: HashMap<u64, PendingResponse>,
}

impl ServerTask {
    async fn run(mut self, mut responses: Responses, mut requests: mpsc::Receiver<QueuedRequest>, shutdown: Shutdown) {
        let mut last_id = 0;
        loop {
            let idle = self.pending.values().all(PendingResponse::is_abandoned);
            if idle && requests.is_closed() && requests.is_empty() {
                break;
            }
            tokio::select! {
                request = requests.recv(), if !requests.is_closed() || !requests.is_empty() => match request {
                    Some(request) => {
                        last_id += 1;
                        if let Err(error) = self.send_request(last_id, request).await {
                            tracing::warn!(%error, "failed to send a request to a fork server");
                            break;
                        }
                    }
                    None => requests.close(),
                },
                line = responses.next() => match line {
                    Some(Ok(line)) if self.handle_response(&line) => {}
                    _ => {
                        tracing::warn!(
                            operations = self.pending.len(),
                            "a fork server exited or sent an invalid response"
                        );
                        break;
                    }
                },
                // The callers cancel their own operations, and this loop waits for them to finish.
                () = shutdown.requested(), if !requests.is_closed() => requests.close(),
                () = tokio::time::sleep(IDLE_TIMEOUT), if idle => requests.close(),
            }
        }
        requests.close();
        while let Ok(request) = requests.try_recv() {
            let _receiver_dropped = request.started.send(Err(ServerError::Exited));
        }
        // Remaining waiters see their channels close. Closing standard input makes the server exit.
        drop(self.stdin);
        if tokio::time::timeout(KILL_GRACE_PERIOD, self.child.wait())
            .await
            .is_err()
        {
            // `kill_on_drop` kills the process.
            tracing::warn!("a fork server did not exit when requested; killing it");
        }
    }

    /// Sends a request to the server. If it cannot be written completely, the operation does not start.
    async fn send_request(&mut self, id: u64, request: QueuedRequest) -> std::io::Result<()> {
        #[derive(Serialize)]
        struct Line<'o> {
            id: u64,
            #[serde(flatten)]
            fork_request: &'o ForkRequest,
        }
        let fork_request = &request.fork_request;
        let mut line = serde_json::to_vec(&Line { id, fork_request })?;
        line.push(b'\n');
        let written = self.stdin.write_all(&line).await;
        match &written {
            Ok(()) => drop(self.pending.insert(id, PendingResponse::Start(request.started))),
            Err(_) => drop(request.started.send(Err(ServerError::Exited))),
        }
        written
    }

    /// Handles a response, and returns whether it is valid.
    fn handle_response(&mut self, line: &str) -> bool {
        match serde_json::from_str(line) {
            Ok(ServerResponse::Started { id, pid }) => {
                if let Some(PendingResponse::Start(started)) = self.pending.remove(&id) {
                    let (exit_sender, exit) = oneshot::channel();
                    self.pending.insert(id, PendingResponse::Exit(exit_sender));
                    // If the requester has stopped waiting, dropping the handle kills the process.
                    let _receiver_dropped = started.send(Ok(ForkedProcess {
                        group: pid,
                        ids: self.ids,
                        exit,
                        has_exited: false,
                    }));
                }
            }
            Ok(ServerResponse::Ended { id, code, output }) => {
                if let Some(PendingResponse::Exit(exit_sender)) = self.pending.remove(&id) {
                    let _receiver_dropped = exit_sender.send(ProcessExit { code, output });
                }
            }
            Err(_) => return false,
        }
        true
    }
}

impl PendingResponse {
    fn is_abandoned(&self) -> bool {
        match self {
            Self::Start(started) => started.is_closed(),
            Self::Exit(exit_sender) => exit_sender.is_closed(),
        }
    }
}

impl ForkedProcess {
    /// Returns the process ID, which is also the process group ID.
    pub(super) fn id(&self) -> i32 {
        self.group
    }

    /// Returns the user and group that the process runs as.
    pub(super) fn ids(&self) -> Option<(u32, u32)> {
        self.ids
    }

    /// Waits for the process to exit. Its background processes keep running.
    ///
    /// # Errors
    /// Fails if the server died, which also ends the operation.
    pub(super) async fn wait(&mut self) -> Result<ProcessExit, ServerError> {
        let exit = (&mut self.exit).await;
        self.has_exited = exit.is_ok();
        exit.map_err(|_| ServerError::Disconnected)
    }

    /// Stops the process group with `SIGTERM`, followed by `SIGKILL`.
    pub(super) async fn kill(&mut self) {
        let descendants = Descendants::of(self.group);
        self.signal(Signal::SIGTERM);
        let exits = futures::future::join(&mut self.exit, wait_for_group(self.group));
        if tokio::time::timeout(KILL_GRACE_PERIOD, exits).await.is_err() {
            tracing::info!(pid = self.group, "an operation ignored SIGTERM; killing it");
        }
        self.signal(Signal::SIGKILL);
        if let Err(error) = descendants.kill(self.ids) {
            tracing::warn!(pid = self.group, %error, "failed to kill the child processes of an operation");
        }
        self.has_exited = true;
    }

    fn signal(&self, signal: Signal) {
        match signal_group(self.ids, self.group, signal) {
            Ok(()) => {}
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {}
            Err(error) => tracing::warn!(pid = self.group, %signal, %error, "signalling an operation failed"),
        }
    }
}

impl Drop for ForkedProcess {
    fn drop(&mut self) {
        if !self.has_exited {
            self.signal(Signal::SIGKILL);
        }
    }
}

/// The fork servers of this worker, one for each environment and tenant.
pub(super) struct ForkServerPool {
    template: ServerSpec,
    execution_environment: Arc<ExecutionEnvironment>,
    tasks: Tasks,
    running: parking_lot::Mutex<HashMap<ServerKey, Slot>>,
}

/// An interpreter and a tenant.
type ServerKey = (PathBuf, String);

/// Holds a server. The first caller that finds it empty starts the server while the others wait.
type Slot = Arc<tokio::sync::Mutex<Option<ForkServer>>>;

impl ForkServerPool {
    /// Creates an empty pool. Each server is started from `template`, with its own interpreter and tenant.
    pub(super) fn new(template: ServerSpec, execution_environment: Arc<ExecutionEnvironment>, tasks: Tasks) -> Self {
        Self {
            template,
            execution_environment,
            tasks,
            running: parking_lot::Mutex::default(),
        }
    }

    /// Starts an operation in an environment. A server that has exited is replaced.
    ///
    /// # Errors
    /// Fails if no server can be started, or if the server dies while it handles the request.
    pub(super) async fn fork(
        &self,
        python: &Path,
        tenant: &str,
        fork_request: ForkRequest,
    ) -> Result<ForkedProcess, ServerError> {
        let key = (python.to_owned(), tenant.to_owned());
        loop {
            match self.server(&key).await?.fork(fork_request.clone()).await {
                // The server reached its idle timeout just as the request arrived, so the loop retries.
                Err(ServerError::Exited) => {}
                Err(error) => {
                    // An unresponsive server is not reused.
                    self.lock().remove(&key);
                    return Err(error);
                }
                forked => return forked,
            }
        }
    }

    async fn server(&self, key: &ServerKey) -> Result<ForkServer, ServerError> {
        let slot = {
            let mut running = self.lock();
            Arc::clone(running.entry(key.clone()).or_default())
        };
        let mut server = slot.lock().await;
        if let Some(running) = server.as_ref()
            && running.is_reusable().await
        {
            return Ok(running.clone());
        }
        let (python, tenant) = key.clone();
        let spec = ServerSpec {
            python,
            tenant,
            ..self.template.clone()
        };
        let start_error = |error: std::io::Error| ServerError::Start {
            python: key.0.clone(),
            reason: error.to_string(),
        };
        let started = ForkServer::start(&spec, &self.execution_environment, &self.tasks)
            .await
            .map_err(start_error)?;
        Ok(server.insert(started).clone())
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HashMap<ServerKey, Slot>> {
        self.running.lock()
    }
}
