//! Manages processes that may outlive the program that starts them: databases, brokers, interpreters and entire
//! managers.
//!
//! [`detached_command`] builds the command for such a process. A [`Process`] is identified by its PID *and* its start
//! time. It can therefore be saved to a file and later be found, monitored and stopped by another program, without
//! being confused with a process that has reused the PID.

mod activity;
mod memory;
mod proc;
mod progress;
mod replaced;
mod server_files;
mod start_monitor;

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

pub use memory::machine_memory;
pub use nix::sys::signal::Signal;
pub use progress::Stalled;
pub use replaced::installed_program;
pub use server_files::{DAMAGED_DIR, Preparation, ServerFiles, TRIAL_DIR};
pub use start_monitor::{StartGuard, StartMonitor, StartStatus};

/// The highest useful limit on open files.
const MAX_OPEN_FILES: u64 = 65_536;
/// Timeout for a killed process to exit. A process that is blocked on a broken disk never exits.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval for when the kernel provides no pidfd to wait on.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to a process, which may have exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: i32,
    /// Start time, in kernel clock ticks since boot.
    started: u64,
}

/// A process did not exit after `SIGKILL`.
#[derive(Debug, thiserror::Error)]
#[error(
    "process {pid} was killed but has not exited after {} s: it may be blocked on disk I/O",
    KILL_TIMEOUT.as_secs()
)]
pub struct KillTimeoutError {
    pub pid: i32,
}

/// Returns a command that runs `program` in a new session. The child is not affected by this process's exit, by signals
/// to its process group, or by its terminal. If the program cannot be started, the child exits with status 126 or 127
/// and writes a line to standard error.
#[must_use]
pub fn detached_command(program: impl AsRef<OsStr>) -> Command {
    // `setsid` execs the program, so the PID stays the same.
    let mut command = Command::new("setsid");
    command.arg(program);
    command
}

/// Sets close-on-exec on all inherited file descriptors except the standard streams, so that child processes do not
/// inherit them. Call it first at startup.
pub fn set_inherited_fds_cloexec() {
    close_fds::set_fds_cloexec(3, &[]);
}

/// Sets the umask that the manager's files rely on. Tenants' accounts must be able to read some of them, and the
/// private ones get explicit permissions. Call it at startup.
pub fn set_standard_umask() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
}

/// Returns this process's limit on open files, which includes sockets.
pub fn open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the limit on open files for this process and its children to the hard limit, up to `MAX_OPEN_FILES`. The
/// initial limit is often 1024.
///
/// # Errors
/// Fails if `setrlimit` fails.
pub fn raise_open_file_limit() -> io::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let target = maximum.map_or(MAX_OPEN_FILES, |allowed| allowed.min(MAX_OPEN_FILES));
    if open_file_limit() >= target {
        return Ok(());
    }
    let current = Some(target);
    Ok(setrlimit(Resource::Nofile, Rlimit { current, maximum })?)
}

/// Returns all running processes that match `predicate`.
pub fn find(predicate: impl Fn(&Process) -> bool) -> Vec<Process> {
    proc::pids().filter_map(Process::running).filter(predicate).collect()
}

/// Kills all processes that match `predicate`, including any that start in the meantime, until none remain.
///
/// # Errors
/// Fails if a process does not exit.
pub async fn kill_all(predicate: impl Fn(&Process) -> bool) -> Result<(), KillTimeoutError> {
    let started_at = Instant::now();
    loop {
        let found = find(&predicate);
        let Some(first) = found.first() else { return Ok(()) };
        if started_at.elapsed() > KILL_TIMEOUT {
            return Err(KillTimeoutError { pid: first.pid });
        }
        found.iter().for_each(|process| process.signal(Signal::SIGKILL));
        for process in found {
            process.wait_after_kill().await?;
        }
    }
}

impl Process {
    /// Returns the running process with this PID, if there is one.
    pub fn running(pid: i32) -> Option<Self> {
        let stat = proc::Stat::read(pid)?;
        let started = stat.started;
        stat.is_running().then_some(Self { pid, started })
    }

    /// Returns the process of a child that has not been waited for yet.
    ///
    /// # Errors
    /// Fails if the child has already been reaped.
    pub fn from_child(child: &Child) -> io::Result<Self> {
        let lookup = || {
            let pid = i32::try_from(child.id()?).ok()?;
            let started = proc::Stat::read(pid)?.started;
            Some(Self { pid, started })
        };
        lookup().ok_or_else(|| io::Error::other("the process has already exited"))
    }

    /// Returns the process that [`Self::write_pid_file`] saved, if it is still running.
    pub fn read_pid_file(file: &Path) -> Option<Self> {
        let process: Self = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
        process.is_running().then_some(process)
    }

    /// Saves the PID and start time for a later program.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_pid_file(&self, file: &Path) -> io::Result<()> {
        std::fs::write(file, serde_json::to_vec(self)?)
    }

    /// Returns whether the process is still running.
    pub fn is_running(&self) -> bool {
        Self::running(self.pid) == Some(*self)
    }

    /// Returns whether the command line contains `path`. This check is needed because, after a reboot, another process
    /// may have the same PID and start time.
    pub fn command_line_contains(&self, path: &Path) -> bool {
        let command = proc::command_line(self.pid);
        let path = path.as_os_str().as_encoded_bytes();
        command.windows(path.len()).any(|part| part == path)
    }

    /// Returns the program name, which the kernel truncates to 15 characters.
    pub fn name(&self) -> Option<String> {
        proc::name(self.pid)
    }

    /// Returns the working directory, or `None` if the process belongs to another account or the directory has a
    /// different path in this mount namespace.
    pub fn working_dir(&self) -> Option<PathBuf> {
        proc::working_dir(self.pid)
    }

    /// Returns the PID of the parent, which is the process that started or adopted this one.
    pub fn parent(&self) -> Option<i32> {
        proc::Stat::read(self.pid).map(|stat| stat.parent)
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&self, signal: Signal) {
        let handle = match self.open_pidfd() {
            Ok(Some(handle)) => handle,
            Ok(None) => return,
            // Kernels before 5.10 cannot open this kind of descriptor. The process was running just now.
            Err(_unsupported) => {
                let _already_exited = nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.pid), signal);
                return;
            }
        };
        let Some(signal) = rustix::process::Signal::from_named_raw(signal as i32) else {
            return;
        };
        // The process may have exited since the pidfd was opened, in which case no signal is needed.
        let _already_exited = rustix::process::pidfd_send_signal(handle, signal);
    }

    /// Waits until the process has exited.
    pub async fn wait_for_exit(&self) {
        while let Err(error) = self.wait().await {
            tracing::debug!(pid = self.pid, %error, "cannot wait for a process to exit; polling instead");
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    async fn wait(&self) -> io::Result<()> {
        let Some(handle) = self.open_pidfd()? else {
            return Ok(());
        };
        // A pidfd becomes readable when the process exits. `Receiver` is the only Tokio type that accepts an arbitrary
        // descriptor without unsafe code. Nothing is read from it.
        Receiver::from_owned_fd_unchecked(handle)?.readable().await
    }

    /// Opens a pidfd, which refers to this process even if the PID is reused. Returns `None` if the process has exited.
    fn open_pidfd(&self) -> io::Result<Option<OwnedFd>> {
        use rustix::process::{Pid, PidfdFlags, pidfd_open};
        let Some(pid) = Pid::from_raw(self.pid) else {
            return Ok(None);
        };
        match pidfd_open(pid, PidfdFlags::NONBLOCK) {
            // The identity is checked after opening, because from then on the pidfd cannot refer to another process.
            Ok(handle) => Ok(self.is_running().then_some(handle)),
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(error) if self.is_running() => Err(error.into()),
            Err(_) => Ok(None),
        }
    }

    /// Sends `signal`, and kills the process if it has not exited within `grace`.
    ///
    /// # Errors
    /// Fails if the process does not exit after being killed.
    pub async fn terminate(&self, signal: Signal, grace: Duration) -> Result<(), KillTimeoutError> {
        self.signal(signal);
        if tokio::time::timeout(grace, self.wait_for_exit()).await.is_ok() {
            return Ok(());
        }
        let seconds = grace.as_secs_f32();
        tracing::warn!(
            pid = self.pid,
            name = self.name(),
            %signal,
            seconds,
            "a process did not exit in time; killing it"
        );
        self.kill().await
    }

    /// Kills the process with `SIGKILL` and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the process does not exit.
    pub async fn kill(&self) -> Result<(), KillTimeoutError> {
        self.signal(Signal::SIGKILL);
        self.wait_after_kill().await
    }

    async fn wait_after_kill(&self) -> Result<(), KillTimeoutError> {
        let waiting = tokio::time::timeout(KILL_TIMEOUT, self.wait_for_exit()).await;
        waiting.map_err(|_| KillTimeoutError { pid: self.pid })
    }

    /// Reaps an exited child for which there is no [`Child`]. This is needed after `exec`, because the new program
    /// inherits the children of the old one.
    pub fn reap(&self) {
        let _not_ours = waitpid(nix::unistd::Pid::from_raw(self.pid), Some(WaitPidFlag::WNOHANG));
    }
}
