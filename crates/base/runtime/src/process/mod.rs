//! Processes that may outlive the program that starts them: databases, brokers, interpreters, whole managers.
//!
//! [`own_session`] begins the command of one. A [`Process`] is known by number *and* start time, so that it can be written to a
//! file, found again by the next program, watched and ended there, and is never taken for another one that has got its number.
//!
//! ```no_run
//! # use conclave_runtime::process::{Process, Signal, own_session};
//! # async fn example(file: &std::path::Path) -> Result<(), Box<dyn std::error::Error>> {
//! let server = match Process::recall(file) {
//!     Some(running) => running,
//!     None => {
//!         let child = own_session("/usr/bin/influxd").spawn()?;
//!         let started = Process::of(&child)?;
//!         started.remember(file)?;
//!         started
//!     }
//! };
//! server.end(Signal::SIGTERM, std::time::Duration::from_secs(10)).await?;
//! # Ok(())
//! # }
//! ```

mod proc;

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::wait::{WaitPidFlag, waitpid};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::time::Instant;

pub use nix::sys::signal::Signal;

/// As many open files as are of use.
const FILES_MAX: u64 = 65_536;
/// How long a killed process may take to end. One that waits for a broken disk takes for ever.
const KILL_LIMIT: Duration = Duration::from_secs(5);
/// How soon to look again where the system gives no descriptor to wait with.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A process, running or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Its number.
    pub pid: i32,
    /// When it started, in the kernel's clock ticks since boot.
    started: u64,
}

/// A process that does not even end when it is killed.
#[derive(Debug, thiserror::Error)]
#[error("process {pid} was killed but has not exited after {} s: it may be blocked on disk I/O", KILL_LIMIT.as_secs())]
pub struct NotEnded {
    /// Its number.
    pub pid: i32,
}

/// The command of a program that gets a session of its own: neither the end of this program nor a signal to its group or from its
/// terminal reaches it. A program that cannot be started ends with status 126 or 127 and a line on standard error.
#[must_use]
pub fn own_session(program: impl AsRef<OsStr>) -> Command {
    // It becomes the program, so the number stays the same.
    let mut command = Command::new("setsid");
    command.arg(program);
    command
}

/// Keeps what this process was given open, beside its standard input and outputs, from those that it starts. To be called first of all.
pub fn keep_files() {
    close_fds::set_fds_cloexec(3, &[]);
}

/// How many files this process may have open. Connections are files too.
pub fn files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Has this process and those that it starts open as many files as the machine allows, within reason: many begin with 1024.
///
/// # Errors
/// When the machine refuses what it allows.
pub fn raise_files_max() -> io::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(FILES_MAX, |allowed| allowed.min(FILES_MAX));
    if files_max() >= wanted {
        return Ok(());
    }
    let current = Some(wanted);
    Ok(setrlimit(Resource::Nofile, Rlimit { current, maximum })?)
}

/// All running processes that fit.
pub fn find(fits: impl Fn(&Process) -> bool) -> Vec<Process> {
    proc::pids().filter_map(Process::running).filter(fits).collect()
}

/// Kills all processes that fit, and those that appear meanwhile, until there are none.
///
/// # Errors
/// When one does not end.
pub async fn kill_all(fits: impl Fn(&Process) -> bool) -> Result<(), NotEnded> {
    let begun = Instant::now();
    loop {
        let found = find(&fits);
        let Some(first) = found.first() else { return Ok(()) };
        if begun.elapsed() > KILL_LIMIT {
            return Err(NotEnded { pid: first.pid });
        }
        found.iter().for_each(|process| process.signal(Signal::SIGKILL));
        for process in found {
            process.killed().await?;
        }
    }
}

impl Process {
    /// The running process with this number; `None` when there is none.
    pub fn running(pid: i32) -> Option<Self> {
        let stat = proc::Stat::read(pid)?;
        let started = stat.started;
        stat.is_running().then_some(Self { pid, started })
    }

    /// The process of a child that nobody has waited for yet.
    ///
    /// # Errors
    /// When somebody has.
    pub fn of(child: &Child) -> io::Result<Self> {
        let found = || {
            let pid = i32::try_from(child.id()?).ok()?;
            let started = proc::Stat::read(pid)?.started;
            Some(Self { pid, started })
        };
        found().ok_or_else(|| io::Error::other("the process has already exited"))
    }

    /// The process that [`Self::remember`] wrote down, if it still runs.
    pub fn recall(file: &Path) -> Option<Self> {
        let process: Self = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
        process.is_running().then_some(process)
    }

    /// Writes it down for a later program.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn remember(&self, file: &Path) -> io::Result<()> {
        std::fs::write(file, serde_json::to_vec(self)?)
    }

    /// Whether it still runs.
    pub fn is_running(&self) -> bool {
        Self::running(self.pid) == Some(*self)
    }

    /// Whether its command line names this path. After a reboot another process may have both its number and its start time.
    pub fn names(&self, path: &Path) -> bool {
        let (command, path) = (proc::command_line(self.pid), path.as_os_str().as_encoded_bytes());
        command.windows(path.len()).any(|part| part == path)
    }

    /// The name of its program, of which the kernel keeps 15 characters.
    pub fn name(&self) -> Option<String> {
        proc::name(self.pid)
    }

    /// Where it works; `None` when it belongs to another account.
    pub fn working_dir(&self) -> Option<PathBuf> {
        proc::working_dir(self.pid)
    }

    /// The number of the process that started it, or of the one that has taken it over.
    pub fn parent(&self) -> Option<i32> {
        proc::Stat::read(self.pid).map(|stat| stat.parent)
    }

    /// Sends a signal, unless it has ended.
    pub fn signal(&self, signal: Signal) {
        let Ok(Some(handle)) = self.open() else { return };
        let Some(signal) = rustix::process::Signal::from_named_raw(signal as i32) else {
            return;
        };
        // It may end between the two; then there is nobody left to tell.
        let _ended_meanwhile = rustix::process::pidfd_send_signal(handle, signal);
    }

    /// Resolves when it has ended.
    pub async fn ended(&self) {
        while let Err(error) = self.wait().await {
            tracing::debug!(pid = self.pid, %error, "cannot wait for a process to exit; polling instead");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn wait(&self) -> io::Result<()> {
        let Some(handle) = self.open()? else { return Ok(()) };
        // A descriptor of a process is readable once it has ended. Of tokio's types that take any descriptor this is the one that
        // needs no unsafe code; nothing is read from it.
        Receiver::from_owned_fd_unchecked(handle)?.readable().await
    }

    /// A descriptor that stands for this very process, whoever has its number later; `None` when it has ended.
    fn open(&self) -> io::Result<Option<OwnedFd>> {
        use rustix::process::{Pid, PidfdFlags, pidfd_open};
        let Some(pid) = Pid::from_raw(self.pid) else {
            return Ok(None);
        };
        match pidfd_open(pid, PidfdFlags::NONBLOCK) {
            // Looked at once it is open: from here on it cannot be another one.
            Ok(handle) => Ok(self.is_running().then_some(handle)),
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(error) if self.is_running() => Err(error.into()),
            Err(_) => Ok(None),
        }
    }

    /// Asks it to end by this signal, and kills it when it has not within `grace`.
    ///
    /// # Errors
    /// When it does not end even then.
    pub async fn end(&self, signal: Signal, grace: Duration) -> Result<(), NotEnded> {
        self.signal(signal);
        if tokio::time::timeout(grace, self.ended()).await.is_ok() {
            return Ok(());
        }
        let seconds = grace.as_secs_f32();
        tracing::warn!(pid = self.pid, name = self.name(), %signal, seconds, "a process did not exit in time; killing it");
        self.kill().await
    }

    /// Ends it without asking.
    ///
    /// # Errors
    /// When it does not end.
    pub async fn kill(&self) -> Result<(), NotEnded> {
        self.signal(Signal::SIGKILL);
        self.killed().await
    }

    async fn killed(&self) -> Result<(), NotEnded> {
        let waiting = tokio::time::timeout(KILL_LIMIT, self.ended()).await;
        waiting.map_err(|_| NotEnded { pid: self.pid })
    }

    /// Lets the kernel forget a child that has ended and that no [`Child`] stands for: a program that has replaced itself has the
    /// children of the one before.
    pub fn reap(&self) {
        let _not_ours = waitpid(nix::unistd::Pid::from_raw(self.pid), Some(WaitPidFlag::WNOHANG));
    }
}
