//! A fork server: one Python process that has imported Cloudify's library, and forks for each operation.
//!
//! Its protocol is described in `fork_server.py`. It ends when nobody has needed it for a while, and with this process, however
//! that ends: its input is closed then, and it kills what it has started.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::{Shutdown, Tasks};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::{mpsc, oneshot};

use crate::reach::{Reach, goes_first};
use crate::workplace::Workplace;

/// An interpreter starts and imports the library in a quarter of a second; a machine under load gets time.
const START_LIMIT: Duration = Duration::from_secs(60);
/// A fork waits at most for one import, which is limited in `fork_server.py`.
const FORK_LIMIT: Duration = Duration::from_secs(60);
/// A server takes 40 MB and a quarter of a second to start.
const IDLE: Duration = Duration::from_secs(600);
/// Between the polite signal and the one that can't be ignored.
const GRACE: Duration = Duration::from_secs(5);
/// Orders that wait for the server's task.
const ORDERS: usize = 64;

/// What is needed to start one.
#[derive(Debug, Clone)]
pub(super) struct ServerSpec {
    /// The environment's interpreter.
    pub python: PathBuf,
    /// The tenant whose operations it runs. A plugin's import-time code must not affect other tenants.
    pub tenant: String,
    /// `fork_server.py`.
    pub program: PathBuf,
    /// Where it runs.
    pub directory: PathBuf,
    /// The variables that imports see.
    pub environment: BTreeMap<String, String>,
}

/// An operation to be run.
#[derive(Debug, Clone, Serialize)]
pub(super) struct ForkOrder {
    /// The module of its function.
    pub module: String,
    /// The content of `input.json`.
    #[serde(serialize_with = "crate::exact::serialize")]
    pub input: Value,
    /// All of its environment.
    pub environment: BTreeMap<String, String>,
    /// Where it runs.
    pub cwd: PathBuf,
    /// What it prints is appended to it.
    pub log: PathBuf,
    /// What it may use; all that the server may when absent.
    pub reach: Option<Reach>,
    /// Whether it needs an interpreter of its own.
    pub fresh: bool,
    /// Whether its function is the code of a workflow.
    pub workflow: bool,
}

/// Why an operation does not run, or has not ended.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ServerError {
    /// The server takes no orders any more; the operation was not begun.
    #[error("its fork server has exited")]
    Ended,
    /// The server went away, or did not answer; what it had started of the operation is gone.
    #[error("its fork server disconnected")]
    Lost,
    /// None could be started.
    #[error("failed to start the interpreter {}: {reason}", python.display())]
    Start {
        /// The environment's interpreter.
        python: PathBuf,
        /// What it said, or the system.
        reason: String,
    },
}

/// How an operation's process ended.
#[derive(Debug)]
pub(super) struct End {
    /// Its exit code; below zero a signal.
    pub code: i32,
    /// The content of `output.json`.
    pub output: String,
}

/// A running fork server. A cheap handle; the server ends when all are dropped and its operations have ended.
#[derive(Debug, Clone)]
struct ForkServer {
    requests: mpsc::Sender<Request>,
}

#[derive(Debug)]
struct Request {
    order: ForkOrder,
    started: Started,
}

/// Tells whoever gave an order that it was begun, or that it was not. Dropped without a word, nobody knows.
type Started = oneshot::Sender<Result<Forked, ServerError>>;

/// An operation's process, with its group. Dropped before its end, it is killed with its group.
#[derive(Debug)]
pub(super) struct Forked {
    group: Pid,
    end: oneshot::Receiver<End>,
    ended: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Answer {
    Started { id: u64, pid: i32 },
    Ended { id: u64, code: i32, output: String },
}

/// What is waited for, for each order.
enum Awaited {
    Start(Started),
    End(oneshot::Sender<End>),
}

impl ForkServer {
    /// Starts one and waits until it takes orders.
    ///
    /// # Errors
    /// When it cannot be started; the text says what it said.
    async fn start(spec: &ServerSpec, workplace: &Workplace, tasks: &Tasks) -> std::io::Result<Self> {
        let mut command = workplace.limited(&spec.python);
        command.arg("-u").arg(&spec.program).current_dir(&spec.directory);
        command.env_clear().envs(&spec.environment);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.process_group(0).kill_on_drop(true);
        let mut child = workplace.tenant_actor(&spec.tenant)?.spawn(&mut command)?;
        goes_first(&child);
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(stdin), Some(stdout), Some(stderr)) = pipes else {
            return Err(std::io::Error::other("the process has no pipes"));
        };
        let mut answers = BufReader::new(stdout).lines();
        let mut errors = BufReader::new(stderr).lines();
        let ready = tokio::time::timeout(START_LIMIT, answers.next_line()).await;
        if !matches!(ready, Ok(Ok(Some(_)))) {
            return Err(std::io::Error::other(last_words(&mut errors).await));
        }
        let (requests, queue) = mpsc::channel(ORDERS);
        tracing::info!(python = %spec.python.display(), pid = child.id(), "a fork server has started");
        tasks.spawn("output of a fork server", repeat(errors, spec.python.clone()));
        let served = Served {
            child,
            stdin,
            awaited: HashMap::new(),
        };
        tasks.spawn("fork server", served.run(answers, queue, tasks.shutdown()));
        Ok(Self { requests })
    }

    /// Runs an operation.
    async fn fork(&self, order: ForkOrder) -> Result<Forked, ServerError> {
        let (started, start) = oneshot::channel();
        let request = Request { order, started };
        self.requests.send(request).await.map_err(|_| ServerError::Ended)?;
        match tokio::time::timeout(FORK_LIMIT, start).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Err(ServerError::Lost),
        }
    }

    /// Whether it takes orders no more.
    fn has_ended(&self) -> bool {
        self.requests.is_closed()
    }
}

/// What a server said that did not start.
async fn last_words(errors: &mut Lines<BufReader<impl AsyncRead + Unpin>>) -> String {
    let mut last = "it exited, or did not respond in time".to_owned();
    while let Ok(Ok(Some(line))) = tokio::time::timeout(Duration::from_secs(1), errors.next_line()).await {
        last = line;
    }
    last
}

/// Passes on what imports print.
async fn repeat(mut errors: Lines<BufReader<impl AsyncRead + Unpin>>, python: PathBuf) {
    while let Ok(Some(line)) = errors.next_line().await {
        tracing::info!(python = %python.display(), "{line}");
    }
}

/// The server as its task sees it.
struct Served {
    child: Child,
    stdin: ChildStdin,
    awaited: HashMap<u64, Awaited>,
}

impl Served {
    async fn run(
        mut self,
        mut answers: Lines<BufReader<ChildStdout>>,
        mut requests: mpsc::Receiver<Request>,
        shutdown: Shutdown,
    ) {
        let mut last = 0;
        loop {
            let idle = self.awaited.values().all(Awaited::is_abandoned);
            if idle && requests.is_closed() && requests.is_empty() {
                break;
            }
            tokio::select! {
                request = requests.recv(), if !requests.is_closed() || !requests.is_empty() => match request {
                    Some(request) => {
                        last += 1;
                        if let Err(error) = self.order(last, request).await {
                            tracing::warn!(%error, "failed to send a request to a fork server");
                            break;
                        }
                    }
                    None => requests.close(),
                },
                line = answers.next_line() => match line {
                    Ok(Some(line)) => self.answer(&line),
                    Ok(None) | Err(_) => {
                        tracing::warn!(operations = self.awaited.len(), "a fork server exited unexpectedly");
                        break;
                    }
                },
                // Its operations are told to end by whoever runs them, and are waited for.
                () = shutdown.requested(), if !requests.is_closed() => requests.close(),
                () = tokio::time::sleep(IDLE), if idle => requests.close(),
            }
        }
        requests.close();
        while let Ok(request) = requests.try_recv() {
            let _forgotten = request.started.send(Err(ServerError::Ended));
        }
        // Whoever still waits is told by the loss of its channel. The end of its input is the server's order to end.
        drop(self.stdin);
        if tokio::time::timeout(GRACE, self.child.wait()).await.is_err() {
            // `kill_on_drop`.
            tracing::warn!("a fork server did not exit when requested; killing it");
        }
    }

    /// Passes an order on. One that can't be written whole is not begun.
    async fn order(&mut self, id: u64, request: Request) -> std::io::Result<()> {
        #[derive(Serialize)]
        struct Line<'o> {
            id: u64,
            #[serde(flatten)]
            order: &'o ForkOrder,
        }
        let order = &request.order;
        let mut line = serde_json::to_vec(&Line { id, order })?;
        line.push(b'\n');
        let written = self.stdin.write_all(&line).await;
        match &written {
            Ok(()) => drop(self.awaited.insert(id, Awaited::Start(request.started))),
            Err(_) => drop(request.started.send(Err(ServerError::Ended))),
        }
        written
    }

    fn answer(&mut self, line: &str) {
        match serde_json::from_str(line) {
            Ok(Answer::Started { id, pid }) => {
                if let Some(Awaited::Start(started)) = self.awaited.remove(&id) {
                    let (ended, end) = oneshot::channel();
                    self.awaited.insert(id, Awaited::End(ended));
                    // When nobody waits any more, the drop kills it.
                    let _forgotten = started.send(Ok(Forked {
                        group: Pid::from_raw(pid),
                        end,
                        ended: false,
                    }));
                }
            }
            Ok(Answer::Ended { id, code, output }) => {
                if let Some(Awaited::End(ended)) = self.awaited.remove(&id) {
                    let _forgotten = ended.send(End { code, output });
                }
            }
            Err(error) => tracing::warn!(%error, line, "a fork server sent an invalid response"),
        }
    }
}

impl Awaited {
    fn is_abandoned(&self) -> bool {
        match self {
            Self::Start(started) => started.is_closed(),
            Self::End(ended) => ended.is_closed(),
        }
    }
}

impl Forked {
    /// Waits for its end. What it has started in the background lives on.
    ///
    /// # Errors
    /// When the server is gone, and the operation with it.
    pub(super) async fn wait(&mut self) -> Result<End, ServerError> {
        let end = (&mut self.end).await;
        self.ended = end.is_ok();
        end.map_err(|_| ServerError::Lost)
    }

    /// Ends the whole group: politely, then for good.
    pub(super) async fn kill(&mut self) {
        self.signal(Signal::SIGTERM);
        if tokio::time::timeout(GRACE, &mut self.end).await.is_err() {
            tracing::info!(pid = self.group.as_raw(), "an operation ignored SIGTERM; killing it");
        }
        self.signal(Signal::SIGKILL);
        self.ended = true;
    }

    fn signal(&self, signal: Signal) {
        match killpg(self.group, signal) {
            Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
            Err(error) => tracing::warn!(pid = self.group.as_raw(), %signal, %error, "signalling an operation failed"),
        }
    }
}

impl Drop for Forked {
    fn drop(&mut self) {
        if !self.ended {
            self.signal(Signal::SIGKILL);
        }
    }
}

/// The servers of this manager, one for each environment and tenant.
pub(super) struct Servers {
    template: ServerSpec,
    workplace: Arc<Workplace>,
    tasks: Tasks,
    running: std::sync::Mutex<HashMap<Place, Slot>>,
}

/// An interpreter and a tenant.
type Place = (PathBuf, String);

/// Whoever finds it empty starts a server; others wait for it.
type Slot = Arc<tokio::sync::Mutex<Option<ForkServer>>>;

impl Servers {
    /// None yet; all will be started like `template`, apart from interpreter and tenant.
    pub(super) fn new(template: ServerSpec, workplace: Arc<Workplace>, tasks: Tasks) -> Self {
        Self {
            template,
            workplace,
            tasks,
            running: std::sync::Mutex::default(),
        }
    }

    /// Runs an operation in an environment. A server that has ended is replaced.
    ///
    /// # Errors
    /// When no server can be started, or it went away with the order.
    pub(super) async fn fork(&self, python: &Path, tenant: &str, order: ForkOrder) -> Result<Forked, ServerError> {
        let place = (python.to_owned(), tenant.to_owned());
        loop {
            match self.server(&place).await?.fork(order.clone()).await {
                // It had nothing to do for long, and ended while it was asked.
                Err(ServerError::Ended) => {}
                Err(error) => {
                    // What does not answer is not asked again.
                    self.lock().remove(&place);
                    return Err(error);
                }
                forked => return forked,
            }
        }
    }

    async fn server(&self, place: &Place) -> Result<ForkServer, ServerError> {
        let slot = {
            let mut running = self.lock();
            Arc::clone(running.entry(place.clone()).or_default())
        };
        let mut server = slot.lock().await;
        if let Some(running) = server.as_ref().filter(|server| !server.has_ended()) {
            return Ok(running.clone());
        }
        let (python, tenant) = place.clone();
        let spec = ServerSpec {
            python,
            tenant,
            ..self.template.clone()
        };
        let refused = |error: std::io::Error| ServerError::Start {
            python: place.0.clone(),
            reason: error.to_string(),
        };
        let started = ForkServer::start(&spec, &self.workplace, &self.tasks)
            .await
            .map_err(refused)?;
        Ok(server.insert(started).clone())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<Place, Slot>> {
        self.running.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}
