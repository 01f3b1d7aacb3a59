//! The manager's side of the [script supervisor](super::supervisor). It starts and monitors scripts, and never leaves
//! one orphaned.
//!
//! Supervisors are reused for the same tenant, so running a script only costs the script's own startup.

use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use nix::sys::signal::Signal;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::{ChildStderr, ChildStdout};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use super::idle_pool::IdlePool;
use super::supervisor::{NAME, ScriptSpec, SupervisorReport, SupervisorRequest};
use crate::execution_environment::ExecutionEnvironment;
use crate::sandbox::Program;
use crate::termination::wait_for_group;

/// Grace period between `SIGTERM` and `SIGKILL`.
pub(crate) const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A supervisor exits when it has run no script for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a script.
const MAX_SCRIPT_BYTES: usize = 256 * 1024 * 1024;

/// Starts scripts.
#[derive(Debug)]
pub(crate) struct Spawner {
    execution_environment: Arc<ExecutionEnvironment>,
    idle: IdlePool<Supervisor>,
}

/// A connection to a supervisor, with length-prefixed messages.
#[derive(Debug)]
struct Connection(Framed<UnixStream, LengthDelimitedCodec>);

/// A handle to a supervisor process.
#[derive(Debug)]
struct Supervisor {
    tenant: String,
    connection: Connection,
    stdout: ChildStdout,
    stderr: ChildStderr,
}

/// A script and its supervisor. Dropping it before [`Spawner::release`] kills the script and all its descendants.
#[derive(Debug)]
pub(crate) struct RunningProcess {
    supervisor: Supervisor,
    id: i32,
    exited: Option<(i32, bool)>,
}

impl Spawner {
    pub(crate) fn new(execution_environment: Arc<ExecutionEnvironment>) -> Self {
        Self {
            execution_environment,
            idle: IdlePool::new(IDLE_TIMEOUT),
        }
    }

    /// Starts a script with this content.
    pub(crate) async fn spawn(&self, tenant: &str, spec: &ScriptSpec, text: Bytes) -> std::io::Result<RunningProcess> {
        let pooled = self.idle.take(|supervisor| supervisor.tenant == tenant);
        if let Some(supervisor) = pooled {
            // If the idle supervisor was killed in the meantime, a new one is started instead of failing the operation.
            match supervisor.run(spec, text.clone()).await {
                Ok(Ok(process)) => return Ok(process),
                Ok(Err(rejected)) => return Err(rejected),
                Err(error) => tracing::info!(%error, "an idle script supervisor has exited; starting another"),
            }
        }
        Supervisor::start(&self.execution_environment, tenant)?
            .run(spec, text)
            .await?
    }

    /// Releases a script whose operation has finished. Its background processes may keep running.
    pub(crate) async fn release(&self, process: RunningProcess) {
        let has_children = process.exited.is_none_or(|(_, has_children)| has_children);
        let mut supervisor = process.supervisor;
        if let Err(error) = supervisor.connection.send_request(&SupervisorRequest::Release).await {
            tracing::warn!(%error, "the script supervisor has exited");
        } else if has_children {
            // The pipes must stay open here until the supervisor has taken over reading them.
            let _closed = tokio::time::timeout(KILL_GRACE_PERIOD, supervisor.connection.0.next()).await;
        } else {
            self.idle.put(supervisor);
        }
    }
}

impl Supervisor {
    fn start(execution_environment: &ExecutionEnvironment, tenant: &str) -> std::io::Result<Self> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut command = execution_environment
            .sandboxes()
            .for_supervisor(tenant)?
            .command(&Program::helper(NAME))?;
        command.stdin(Stdio::from(OwnedFd::from(theirs)));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let missing = || std::io::Error::other("a script supervisor was started without output pipes");
        Ok(Self {
            tenant: tenant.to_owned(),
            connection: Connection::new(UnixStream::from_std(ours)?),
            stdout: child.stdout.take().ok_or_else(missing)?,
            stderr: child.stderr.take().ok_or_else(missing)?,
        })
    }

    /// Starts a script. The outer error is a supervisor failure, and the inner error means that the script could not
    /// start.
    async fn run(mut self, spec: &ScriptSpec, text: Bytes) -> std::io::Result<std::io::Result<RunningProcess>> {
        self.connection
            .send_request(&SupervisorRequest::Run(spec.clone()))
            .await?;
        self.connection.0.send(text).await?;
        match self.connection.report().await? {
            SupervisorReport::Started(id) => Ok(Ok(RunningProcess {
                supervisor: self,
                id,
                exited: None,
            })),
            SupervisorReport::Failed(reason) => Ok(Err(std::io::Error::other(reason))),
            SupervisorReport::Exited { .. } => Err(std::io::Error::other(
                "a script supervisor reported on the wrong script",
            )),
        }
    }
}

impl Connection {
    fn new(stream: UnixStream) -> Self {
        let codec = LengthDelimitedCodec::builder()
            .max_frame_length(MAX_SCRIPT_BYTES)
            .new_codec();
        Self(Framed::new(stream, codec))
    }

    async fn send_request(&mut self, request: &SupervisorRequest) -> std::io::Result<()> {
        self.0.send(Bytes::from(serde_json::to_vec(request)?)).await
    }

    /// Receives the next report. This method is cancel safe.
    async fn report(&mut self) -> std::io::Result<SupervisorReport> {
        let disconnected = || std::io::Error::other("the script supervisor was killed");
        let text = self.0.next().await.ok_or_else(disconnected)??;
        Ok(serde_json::from_slice(&text)?)
    }
}

impl RunningProcess {
    /// Returns the process ID, which is also the process group ID.
    pub(crate) fn id(&self) -> i32 {
        self.id
    }

    /// Returns the script's output pipes and a handle for waiting on it concurrently.
    pub(crate) fn parts(&mut self) -> (&mut ChildStdout, &mut ChildStderr, ScriptWatcher<'_>) {
        let watch = ScriptWatcher {
            group: self.id,
            connection: &mut self.supervisor.connection,
            exited: &mut self.exited,
        };
        (&mut self.supervisor.stdout, &mut self.supervisor.stderr, watch)
    }

    /// Kills the script and its descendants, and waits until they have exited.
    pub(crate) async fn kill(mut self) {
        let wait_for_exit = async {
            let connection = &mut self.supervisor.connection.0;
            connection.get_mut().shutdown().await?;
            while connection.next().await.transpose()?.is_some() {}
            std::io::Result::Ok(())
        };
        match tokio::time::timeout(KILL_GRACE_PERIOD, wait_for_exit).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::info!(pid = self.id, %error, "failed to observe the exit of a killed script"),
            Err(_) => tracing::warn!(
                pid = self.id,
                "a killed script is still running; it may be blocked on disk I/O"
            ),
        }
    }
}

/// How a script has exited.
pub(crate) struct ScriptExit {
    /// The exit code, or 128 plus the signal number.
    pub(crate) code: i32,
    /// Whether its supervisor has received a signal, as it does when the machine shuts down.
    pub(crate) is_signalled: bool,
}

/// Waits for a script and signals it.
pub(crate) struct ScriptWatcher<'p> {
    group: i32,
    connection: &'p mut Connection,
    exited: &'p mut Option<(i32, bool)>,
}

impl ScriptWatcher<'_> {
    /// Waits for the script to exit.
    pub(crate) async fn wait(&mut self) -> std::io::Result<ScriptExit> {
        match self.connection.report().await? {
            SupervisorReport::Exited {
                code,
                left: has_children,
                is_signalled,
            } => {
                *self.exited = Some((code, has_children));
                Ok(ScriptExit { code, is_signalled })
            }
            other => Err(std::io::Error::other(format!(
                "unexpected message from a script supervisor: {other:?}"
            ))),
        }
    }

    /// Sends `SIGTERM` to the script's process group, and waits up to [`KILL_GRACE_PERIOD`] for the group to exit.
    pub(crate) async fn terminate(&mut self) {
        let signal_and_wait = async {
            self.connection
                .send_request(&SupervisorRequest::Signal(Signal::SIGTERM as i32))
                .await?;
            self.wait().await?;
            wait_for_group(self.group).await;
            std::io::Result::Ok(())
        };
        match tokio::time::timeout(KILL_GRACE_PERIOD, signal_and_wait).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::info!(%error, "failed to send SIGTERM to a script"),
            Err(_) => tracing::info!("a script ignored SIGTERM; killing it"),
        }
    }
}

/// Reads the bytes that are currently in a pipe, without blocking.
pub(crate) fn read_available(pipe: &impl AsFd, chunk: &mut [u8]) -> usize {
    nix::unistd::read(pipe, chunk).unwrap_or(0)
}
