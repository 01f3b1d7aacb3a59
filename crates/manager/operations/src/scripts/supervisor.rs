//! The script supervisor, a small process between the manager and a script. It starts the script, and kills all of the
//! script's descendants if the manager dies before the operation finishes.
//!
//! The manager and the supervisor communicate over a Unix socket, which is the supervisor's standard input. EOF on the
//! socket signals the manager's death, even to a supervisor that starts after that, so there is no window in which a
//! script can be orphaned. The supervisor is a *subreaper*: a descendant that loses its parent becomes the supervisor's
//! child, even if it has left the script's process group.
//!
//! The supervisor outlives `SIGTERM` and `SIGHUP`, because its script would otherwise run unsupervised. It reports them
//! with the script's exit, which may be their result.
//!
//! Scripts write to the supervisor's standard output and error, which the manager reads. Background processes inherit
//! these pipes. After the operation, the supervisor takes over reading them and appends the output to [`SERVICES_LOG`]
//! until all writers have closed them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill, killpg};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Gid, Pid, Uid};
use serde::{Deserialize, Serialize};

use crate::sandbox::file_access::{FileAccess, LandlockRules, on_temporary_thread};
use crate::sandbox::launcher::confine;
use crate::termination::SHUTDOWN_SIGNALS;

/// The `argv[0]` that makes this program act as a script supervisor.
pub(crate) const NAME: &str = "conclave-minder";
/// The file in the deployment's working directory that receives the output of scripts' background processes.
const SERVICES_LOG: &str = "services.log";
/// The size at which the log is rotated to `services.log.1`.
const MAX_LOG_BYTES: u64 = 4 * 1024 * 1024;
/// How long cached Landlock rules are reused for further scripts of the same deployment.
const RULES_CACHE_TTL: Duration = Duration::from_secs(1);

/// A request from the manager.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SupervisorRequest {
    /// Start a script. Its content follows in a separate message.
    Run(ScriptSpec),
    /// Send a signal to the script's process group.
    Signal(i32),
    /// The operation has finished, and its background processes may keep running.
    Release,
}

/// A script to run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ScriptSpec {
    /// The path of the script. Its parent directory is created for this run and removed afterwards.
    pub script: PathBuf,
    /// A command line for the shell.
    pub command: String,
    /// Whether the command is just a script with a `#!` line, which can run without a shell.
    pub is_plain: bool,
    /// The working directory.
    pub directory: PathBuf,
    /// The directory for the log of background processes.
    pub home: PathBuf,
    /// The complete set of environment variables.
    pub environment: BTreeMap<String, String>,
    /// Whether standard error is redirected to standard output.
    pub join_outputs: bool,
    /// The user and group to run as. The default is the supervisor's own.
    pub ids: Option<(u32, u32)>,
    /// The files that the script may access besides its own directory. `None` means no restriction.
    #[serde(rename = "reach")]
    pub file_access: Option<FileAccess>,
}

/// A message from the supervisor to the manager.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SupervisorReport {
    /// The script has started with this process ID, which is also its process group ID.
    Started(i32),
    /// The script could not be started.
    Failed(String),
    /// The script has exited.
    Exited {
        /// The exit code, or 128 plus the signal number.
        code: i32,
        /// Whether processes that the script started are still running.
        left: bool,
        /// Whether the supervisor received one of the [`SHUTDOWN_SIGNALS`] while the script ran.
        is_signalled: bool,
    },
}

/// Runs as a supervisor until the manager closes the connection. Returns the exit code.
pub(crate) fn main() -> i32 {
    match Supervisor::new().and_then(Supervisor::serve) {
        Ok(()) => 0,
        Err(error) => {
            // The manager only sees the connection close. This message is for debugging.
            let _ignored = writeln!(io::stderr(), "{NAME}: {error}");
            1
        }
    }
}

struct Supervisor {
    manager: UnixStream,
    signals: SignalFd,
    is_signalled: bool,
    cached_rules: Option<CachedRules>,
}

struct CachedRules {
    rules: LandlockRules,
    created_at: Instant,
    file_access: FileAccess,
    /// The inode of the deployment's directory. A later deployment with the same name has a different inode.
    home_inode: u64,
}

/// The reason why the supervision of a script ended.
enum SupervisionEnd {
    Released,
    ManagerDisconnected,
}

impl Supervisor {
    fn new() -> io::Result<Self> {
        nix::sys::prctl::set_child_subreaper(true)?;
        let mut mask = SigSet::from_iter(SHUTDOWN_SIGNALS);
        mask.add(Signal::SIGCHLD);
        mask.thread_block()?;
        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let manager = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        Ok(Self {
            manager,
            signals,
            is_signalled: false,
            cached_rules: None,
        })
    }

    #[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
    fn serve(mut self) -> io::Result<()> {
        while let Some(request) = self.read_request()? {
            let SupervisorRequest::Run(spec) = request else {
                continue;
            };
            let Some(text) = self.read_message()? else { break };
            // A live manager is now waiting for the response, so a readable socket means EOF.
            if self.is_readable()? {
                break;
            }
            let dir = spec.script.parent().unwrap_or(&spec.script);
            let started = write_script(dir, &spec, &text)
                .and_then(|()| start(&spec, self.rules(&spec)?))
                .map_err(|error| error.to_string());
            let outcome = match started {
                Ok(script) => self.supervise(script, &spec),
                Err(reason) => self
                    .report(&SupervisorReport::Failed(reason))
                    .map(|()| SupervisionEnd::Released),
            };
            // The account empties the directory, but cannot remove it. The next worker removes what remains.
            let _emptied = as_account(spec.ids, || std::fs::remove_dir_all(dir));
            let _removed = std::fs::remove_dir(dir);
            match outcome {
                Ok(SupervisionEnd::Released) if !self.has_children()? => {}
                Ok(SupervisionEnd::Released) => return self.log_background_output(&spec),
                Ok(SupervisionEnd::ManagerDisconnected) | Err(_) => return self.kill_descendants(),
            }
        }
        Ok(())
    }

    fn rules(&mut self, spec: &ScriptSpec) -> io::Result<Option<&LandlockRules>> {
        let Some(file_access) = &spec.file_access else {
            return Ok(None);
        };
        let home = spec.home.metadata()?.ino();
        let is_valid = |cached_rules: &CachedRules| {
            cached_rules.created_at.elapsed() < RULES_CACHE_TTL
                && cached_rules.home_inode == home
                && cached_rules.file_access == *file_access
        };
        if !self.cached_rules.as_ref().is_some_and(is_valid) {
            self.cached_rules = Some(CachedRules {
                rules: file_access.rules()?,
                created_at: Instant::now(),
                file_access: file_access.clone(),
                home_inode: home,
            });
        }
        Ok(self.cached_rules.as_ref().map(|cached_rules| &cached_rules.rules))
    }

    /// Supervises a script until the operation finishes or the manager dies.
    fn supervise(&mut self, script: Pid, spec: &ScriptSpec) -> io::Result<SupervisionEnd> {
        self.report(&SupervisorReport::Started(script.as_raw()))?;
        let mut exited = false;
        loop {
            // Reap before the first wait too, because an exit during startup would not have been signalled.
            if let Some(code) = self.reap(script)?
                && !exited
            {
                exited = true;
                let left = self.has_children()?;
                self.read_signals()?;
                let is_signalled = std::mem::take(&mut self.is_signalled);
                self.report(&SupervisorReport::Exited {
                    code,
                    left,
                    is_signalled,
                })?;
            }
            while self.is_readable()? {
                match self.read_request()? {
                    None => return Ok(SupervisionEnd::ManagerDisconnected),
                    Some(SupervisorRequest::Release) => return Ok(SupervisionEnd::Released),
                    Some(SupervisorRequest::Signal(number)) => {
                        let signal = Signal::try_from(number)?;
                        // The group no longer exists if all its processes have exited.
                        let _already_exited = killpg(script, signal);
                    }
                    Some(SupervisorRequest::Run(_)) => {
                        let text = format!("{} is still running", spec.command);
                        return Err(io::Error::other(text));
                    }
                }
            }
            self.wait()?;
        }
    }

    /// Waits until a child exits or the manager sends a message.
    fn wait(&mut self) -> io::Result<()> {
        let mut sources = [
            PollFd::new(self.manager.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
        ];
        match poll(&mut sources, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        self.read_signals()
    }

    fn read_signals(&mut self) -> io::Result<()> {
        while let Some(signal) = self.signals.read_signal()? {
            self.is_signalled |= signal.ssi_signo != Signal::SIGCHLD as u32;
        }
        Ok(())
    }

    fn is_readable(&self) -> io::Result<bool> {
        let mut source = [PollFd::new(self.manager.as_fd(), PollFlags::POLLIN)];
        Ok(poll(&mut source, PollTimeout::ZERO)? > 0)
    }

    /// Reaps all children that have exited. Returns the exit code of `script` if it is one of them.
    fn reap(&self, script: Pid) -> io::Result<Option<i32>> {
        let mut code = None;
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, status)) if pid == script => code = Some(status),
                Ok(WaitStatus::Signaled(pid, signal, _)) if pid == script => code = Some(128 + signal as i32),
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return Ok(code),
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn has_children(&self) -> io::Result<bool> {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) => return Ok(true),
                Err(Errno::ECHILD) => return Ok(false),
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Kills all descendants. The children of a killed process are reparented to the supervisor and killed in the next
    /// round.
    fn kill_descendants(&mut self) -> io::Result<()> {
        while self.has_children()? {
            for child in children()? {
                // The child may have exited already.
                let _already_exited = kill(child, Signal::SIGKILL);
            }
            let mut source = [PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
            let _polled = poll(&mut source, PollTimeout::from(20_u8));
            self.read_signals()?;
        }
        Ok(())
    }

    /// Copies the output of background processes to the log, so that their writes neither block nor fail.
    fn log_background_output(self, spec: &ScriptSpec) -> io::Result<()> {
        let outputs = [open_for_reading(1)?, open_for_reading(2)?];
        // Close the supervisor's own write ends, so that the pipes reach EOF when the background processes close
        // theirs.
        let dev_null = File::options().read(true).write(true).open("/dev/null")?;
        nix::unistd::dup2_stdin(&dev_null)?;
        nix::unistd::dup2_stdout(&dev_null)?;
        nix::unistd::dup2_stderr(&dev_null)?;
        drop(self.manager);
        SigSet::from_iter(SHUTDOWN_SIGNALS).thread_unblock()?;
        let rules = spec.file_access.as_ref().map(FileAccess::rules).transpose()?;
        confine(spec.ids, rules)?;
        let log = spec.home.join(SERVICES_LOG);
        let mut open: Vec<File> = outputs.into_iter().collect();
        let mut chunk = vec![0; 64 * 1024];
        while !open.is_empty() {
            let mut sources: Vec<_> = open
                .iter()
                .map(|output| PollFd::new(output.as_fd(), PollFlags::POLLIN))
                .collect();
            match poll(&mut sources, PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            let ready: Vec<bool> = sources.iter().map(|source| source.any().unwrap_or(true)).collect();
            let mut ready = ready.into_iter();
            open.retain_mut(|output| {
                if !ready.next().unwrap_or(false) {
                    return true;
                }
                match output.read(&mut chunk) {
                    Ok(0) | Err(_) => false,
                    Ok(count) => {
                        // A full disk must not stop a service.
                        let _lost = append(&log, &chunk[..count]);
                        true
                    }
                }
            });
        }
        Ok(())
    }

    fn read_request(&mut self) -> io::Result<Option<SupervisorRequest>> {
        let message = self.read_message()?;
        Ok(message.map(|text| serde_json::from_slice(&text)).transpose()?)
    }

    /// Reads a message with a four-byte length prefix. Returns `None` if the manager has disconnected.
    fn read_message(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut length = [0; 4];
        match self.manager.read_exact(&mut length) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            // The connection is reset if the manager was killed before it read all reports.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            other => other?,
        }
        let mut text = vec![0; u32::from_be_bytes(length) as usize];
        self.manager.read_exact(&mut text)?;
        Ok(Some(text))
    }

    fn report(&mut self, report: &SupervisorReport) -> io::Result<()> {
        let text = serde_json::to_vec(report)?;
        let length = u32::try_from(text.len()).map_err(io::Error::other)?;
        self.manager.write_all(&[&length.to_be_bytes()[..], &text].concat())
    }
}

fn start(spec: &ScriptSpec, rules: Option<&LandlockRules>) -> io::Result<Pid> {
    if spec.is_plain
        && let Ok(script) = launch(Command::new(&spec.script), spec, rules)
    {
        return Ok(script);
    }
    // The shell also reports a broken interpreter in the script's output.
    let mut shell = Command::new("/bin/sh");
    // `SIGTERM` goes to the entire group. The trap makes the shell wait while the script handles the signal.
    shell.arg("-c").arg(format!("trap : TERM\n{}", spec.command));
    launch(shell, spec, rules)
}

fn launch(mut command: Command, spec: &ScriptSpec, rules: Option<&LandlockRules>) -> io::Result<Pid> {
    command.current_dir(&spec.directory).env_clear();
    command.envs(&spec.environment);
    command.stdin(Stdio::null()).process_group(0);
    if spec.join_outputs {
        command.stderr(Stdio::from(io::stdout().as_fd().try_clone_to_owned()?));
    }
    if let Some((user, group)) = spec.ids {
        // Scripts may open /dev/stdout by its name.
        for output in [io::stdout().as_fd(), io::stderr().as_fd()] {
            nix::unistd::fchown(output, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))?;
        }
    }
    // A temporary thread takes on the script's restrictions, and the child inherits them. Applying them in the child
    // would require a `fork` that copies this process.
    let rules = rules
        .map(|rules| rules.with_writable(spec.script.parent()))
        .transpose()?;
    let spawn = || {
        confine(spec.ids, rules)?;
        let mask = SigSet::empty().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let child = command.spawn();
        mask.thread_set_mask()?;
        child
    };
    let child = on_temporary_thread(spawn)?;
    i32::try_from(child.id()).map(Pid::from_raw).map_err(io::Error::other)
}

/// Writes the script into a new private directory, in which no other user can have created files.
fn write_script(dir: &Path, spec: &ScriptSpec, text: &[u8]) -> io::Result<()> {
    std::fs::DirBuilder::new().mode(0o700).create(dir)?;
    let (user, group) = spec.ids.unzip();
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o700)
        .open(&spec.script)?;
    file.write_all(text)?;
    std::os::unix::fs::fchown(&file, user, group)?;
    std::os::unix::fs::lchown(dir, user, group)
}

/// Runs `work` with the permissions of the account that scripts run under.
fn as_account<T>(ids: Option<(u32, u32)>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let Some((user, group)) = ids else { return work() };
    let own_user = Uid::current();
    let own_group = Gid::current();
    nix::unistd::setgroups(&[])?;
    nix::unistd::setegid(Gid::from_raw(group))?;
    nix::unistd::seteuid(Uid::from_raw(user))?;
    let result = work();
    nix::unistd::seteuid(own_user)?;
    nix::unistd::setegid(own_group)?;
    result
}

/// Returns the direct children of this process.
fn children() -> io::Result<Vec<Pid>> {
    let own_pid = std::process::id().to_string();
    let mut children = Vec::new();
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let stat = std::fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        // The command name in parentheses may contain any character. The state and the parent PID follow it.
        let parent = stat
            .rsplit_once(')')
            .and_then(|(_, rest)| rest.split_whitespace().nth(1));
        if parent == Some(own_pid.as_str()) {
            children.push(Pid::from_raw(pid));
        }
    }
    Ok(children)
}

/// Opens the read end of the pipe that file descriptor `fd` of this process writes to.
fn open_for_reading(fd: i32) -> io::Result<File> {
    File::open(format!("/proc/self/fd/{fd}"))
}

fn append(log: &Path, text: &[u8]) -> io::Result<()> {
    if std::fs::metadata(log).is_ok_and(|log| log.len() > MAX_LOG_BYTES) {
        std::fs::rename(log, log.with_extension("log.1"))?;
    }
    let mut options = File::options();
    options.append(true).create(true).custom_flags(nix::libc::O_NOFOLLOW);
    options.open(log)?.write_all(text)
}
