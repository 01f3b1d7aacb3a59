//! The manager's side of a [minder](super::minder): starts scripts, watches them, and never leaves one behind.
//!
//! Minders are used again and again, so that a script costs no more than its own start.

use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use nix::sys::signal::Signal;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::{ChildStderr, ChildStdout};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use super::minder::{Assignment, NAME, Order, Report};
use crate::reach::goes_first;
use crate::workplace::Workplace;

/// Between the polite signal and the one that can't be ignored.
pub(crate) const GRACE: Duration = Duration::from_secs(5);
/// Minders that wait for the next script.
const IDLE: usize = 32;

/// The largest script.
const LARGEST: usize = 256 * 1024 * 1024;

/// Starts scripts.
#[derive(Debug)]
pub(crate) struct Spawner {
    workplace: Arc<Workplace>,
    idle: Mutex<Vec<Minder>>,
}

/// Messages to and from a minder, each with its length in front.
#[derive(Debug)]
struct Connection(Framed<UnixStream, LengthDelimitedCodec>);

/// A minder without a script.
#[derive(Debug)]
struct Minder {
    connection: Connection,
    stdout: ChildStdout,
    stderr: ChildStderr,
}

/// A script with its minder. Dropped before [`Self::release`], it is killed with all that it has started.
#[derive(Debug)]
pub(crate) struct RunningProcess {
    minder: Minder,
    id: i32,
    exited: Option<(i32, bool)>,
}

impl Spawner {
    pub(crate) fn new(workplace: Arc<Workplace>) -> Self {
        Self {
            workplace,
            idle: Mutex::default(),
        }
    }

    /// Starts a script with this text.
    pub(crate) async fn spawn(&self, assignment: Assignment, text: Bytes) -> std::io::Result<RunningProcess> {
        let waiting = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        if let Some(minder) = waiting {
            // One that has been ended by somebody is no reason for a failure.
            match minder.run(&assignment, text.clone()).await {
                Ok(Ok(process)) => return Ok(process),
                Ok(Err(refused)) => return Err(refused),
                Err(error) => tracing::info!(%error, "an idle script supervisor has exited; starting another"),
            }
        }
        Minder::start(&self.workplace)?.run(&assignment, text).await?
    }

    /// The operation has ended: what the script has left running may stay.
    pub(crate) async fn release(&self, process: RunningProcess) {
        let left = process.exited.is_none_or(|(_, left)| left);
        let mut minder = process.minder;
        if let Err(error) = minder.connection.order(&Order::Release).await {
            tracing::warn!(%error, "the script supervisor has exited");
        } else if left {
            // Until it reads the outputs itself, nobody else may close them.
            let _closed = tokio::time::timeout(GRACE, minder.connection.0.next()).await;
        } else {
            let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
            if idle.len() < IDLE {
                idle.push(minder);
            }
        }
    }
}

impl Minder {
    fn start(workplace: &Workplace) -> std::io::Result<Self> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut command = workplace.limited(&workplace.commands().join(NAME));
        command.env_clear().stdin(Stdio::from(OwnedFd::from(theirs)));
        let mut child = workplace.spawn_helper(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        goes_first(&child);
        let missing = || std::io::Error::other("a script supervisor was started without output pipes");
        Ok(Self {
            connection: Connection::new(UnixStream::from_std(ours)?),
            stdout: child.stdout.take().ok_or_else(missing)?,
            stderr: child.stderr.take().ok_or_else(missing)?,
        })
    }

    /// The outer error is the minder's, the inner one the script's.
    async fn run(mut self, assignment: &Assignment, text: Bytes) -> std::io::Result<std::io::Result<RunningProcess>> {
        self.connection.order(&Order::Run(assignment.clone())).await?;
        self.connection.0.send(text).await?;
        match self.connection.report().await? {
            Report::Started(id) => Ok(Ok(RunningProcess {
                minder: self,
                id,
                exited: None,
            })),
            Report::Failed(reason) => Ok(Err(std::io::Error::other(reason))),
            Report::Exited { .. } => Err(std::io::Error::other(
                "a script supervisor reported on the wrong script",
            )),
        }
    }
}

impl Connection {
    fn new(stream: UnixStream) -> Self {
        let codec = LengthDelimitedCodec::builder().max_frame_length(LARGEST).new_codec();
        Self(Framed::new(stream, codec))
    }

    async fn order(&mut self, order: &Order) -> std::io::Result<()> {
        self.0.send(Bytes::from(serde_json::to_vec(order)?)).await
    }

    /// The next report. Dropping the future loses nothing.
    async fn report(&mut self) -> std::io::Result<Report> {
        let gone = || std::io::Error::other("the script supervisor was killed");
        let text = self.0.next().await.ok_or_else(gone)??;
        Ok(serde_json::from_slice(&text)?)
    }
}

impl RunningProcess {
    /// Its process id, which is also that of its group.
    pub(crate) fn id(&self) -> i32 {
        self.id
    }

    /// What the script writes, and a way to wait for its end meanwhile.
    pub(crate) fn parts(&mut self) -> (&mut ChildStdout, &mut ChildStderr, Watch<'_>) {
        let watch = Watch {
            connection: &mut self.minder.connection,
            exited: &mut self.exited,
        };
        (&mut self.minder.stdout, &mut self.minder.stderr, watch)
    }

    /// Kills what is left of it, and waits until all is gone.
    pub(crate) async fn kill(mut self) {
        let ended = async {
            let connection = &mut self.minder.connection.0;
            connection.get_mut().shutdown().await?;
            while connection.next().await.transpose()?.is_some() {}
            std::io::Result::Ok(())
        };
        match tokio::time::timeout(GRACE, ended).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::info!(pid = self.id, %error, "failed to observe the exit of a killed script"),
            Err(_) => tracing::warn!(
                pid = self.id,
                "a killed script is still running; it may be blocked on disk I/O"
            ),
        }
    }
}

/// Waits for a script and signals it.
pub(crate) struct Watch<'p> {
    connection: &'p mut Connection,
    exited: &'p mut Option<(i32, bool)>,
}

impl Watch<'_> {
    /// Waits for the end of the script; answers its exit code (128 and the number for a signal).
    pub(crate) async fn wait(&mut self) -> std::io::Result<i32> {
        match self.connection.report().await? {
            Report::Exited { code, left } => {
                *self.exited = Some((code, left));
                Ok(code)
            }
            other => Err(std::io::Error::other(format!(
                "unexpected message from a script supervisor: {other:?}"
            ))),
        }
    }

    /// Asks the script's group to end, and gives it [`GRACE`].
    pub(crate) async fn end(&mut self) {
        let asked = async {
            self.connection.order(&Order::Signal(Signal::SIGTERM as i32)).await?;
            self.wait().await
        };
        match tokio::time::timeout(GRACE, asked).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::info!(%error, "failed to send SIGTERM to a script"),
            Err(_) => tracing::info!("a script ignored SIGTERM; killing it"),
        }
    }
}

/// What is in a pipe now, without waiting for more.
pub(crate) fn read_now(pipe: &impl AsFd, chunk: &mut [u8]) -> usize {
    nix::unistd::read(pipe, chunk).unwrap_or(0)
}
