//! The small process between the manager and a script: it starts the script, and ends everything that the script has
//! started when the manager is gone before the operation has ended.
//!
//! The two speak over a Unix socket, the minder's standard input. Its end is what the manager's death looks like, also to a
//! minder that starts after it, so that there is no moment in which a script can be lost. The minder is the *subreaper* of
//! all that the script starts: whatever leaves the script's group, or loses its parent, becomes the minder's child.
//!
//! Scripts write into the minder's own outputs, which the manager reads. What a script leaves running keeps them: after the
//! operation the minder stays and reads them in the manager's place, into [`SERVICES_LOG`], until nobody writes any more.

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

use crate::reach::{Reach, Rules, on_own_thread};

/// The name that the program is called by when it is to be a minder.
pub(crate) const NAME: &str = "conclave-minder";
/// What services that scripts left running have written, in the working directory of their deployment.
const SERVICES_LOG: &str = "services.log";
/// At this size it becomes `services.log.1`.
const LARGEST_LOG: u64 = 4 * 1024 * 1024;
/// How long the next scripts of a deployment get the rules of the one before.
const RULES_LAST: Duration = Duration::from_secs(1);

/// What the manager asks for.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Start this; the script's text follows as a message of its own.
    Run(Assignment),
    /// Send a signal to the script's group.
    Signal(i32),
    /// The operation has ended: what is still running may stay.
    Release,
}

/// A script to run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Assignment {
    /// The script's file, in a folder that is made for it and goes with it.
    pub script: PathBuf,
    /// A command line for the shell.
    pub command: String,
    /// Whether the command is the script alone, which names its interpreter: it needs no shell.
    pub is_plain: bool,
    /// Where it runs.
    pub directory: PathBuf,
    /// Where services that it leaves running may leave their output.
    pub home: PathBuf,
    /// All of its environment.
    pub environment: BTreeMap<String, String>,
    /// Whether its error output goes where its output goes.
    pub join_outputs: bool,
    /// User and group to run as, unless the minder's own.
    pub ids: Option<(u32, u32)>,
    /// What it may use besides its own folder; everything when absent.
    pub reach: Option<Reach>,
}

/// What the minder says.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// The script runs, in a group with its process id.
    Started(i32),
    /// It could not be started.
    Failed(String),
    /// It has ended with this code (128 and the number for a signal).
    Exited {
        /// The code.
        code: i32,
        /// Whether processes that it started are still there.
        left: bool,
    },
}

/// Runs as a minder until the manager closes the connection; answers the exit code.
pub(crate) fn main() -> i32 {
    match Minder::new().and_then(Minder::serve) {
        Ok(()) => 0,
        Err(error) => {
            // The manager sees the end of the connection; this is for who looks after it.
            let _nobody_listens = writeln!(io::stderr(), "{NAME}: {error}");
            1
        }
    }
}

struct Minder {
    manager: UnixStream,
    children: SignalFd,
    last: Option<LastRules>,
}

struct LastRules {
    rules: Rules,
    made: Instant,
    reach: Reach,
    /// The inode of the deployment's folder: a later deployment of its name has another one.
    home: u64,
}

/// How the manager parted from a script.
enum Parting {
    Released,
    Gone,
}

impl Minder {
    fn new() -> io::Result<Self> {
        // A terminal's signals are not for scripts, nor for what they leave running.
        nix::unistd::setsid()?;
        nix::sys::prctl::set_child_subreaper(true)?;
        let mut mask = SigSet::empty();
        mask.add(Signal::SIGCHLD);
        mask.thread_block()?;
        let children = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let manager = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        Ok(Self {
            manager,
            children,
            last: None,
        })
    }

    fn serve(mut self) -> io::Result<()> {
        while let Some(order) = self.order()? {
            let Order::Run(assignment) = order else { continue };
            let Some(text) = self.message()? else { break };
            // A manager waits for our answer. If there is something to read, it is the end.
            if self.is_readable()? {
                break;
            }
            let started = as_account(assignment.ids, || save(&assignment.script, &text))
                .and_then(|()| start(&assignment, self.rules(&assignment)?))
                .map_err(|error| error.to_string());
            let parted = match started {
                Ok(script) => self.mind(script, &assignment),
                Err(reason) => self.report(&Report::Failed(reason)).map(|()| Parting::Released),
            };
            let folder = assignment.script.parent().unwrap_or(&assignment.script);
            // It may be gone: the script could do what it liked with it.
            let _gone = as_account(assignment.ids, || std::fs::remove_dir_all(folder));
            match parted {
                Ok(Parting::Released) if !self.has_children()? => {}
                Ok(Parting::Released) => return self.stay_with_services(&assignment),
                Ok(Parting::Gone) | Err(_) => return self.end_all(),
            }
        }
        Ok(())
    }

    fn rules(&mut self, assignment: &Assignment) -> io::Result<Option<&Rules>> {
        let Some(reach) = &assignment.reach else {
            return Ok(None);
        };
        let home = assignment.home.metadata()?.ino();
        let fits = |last: &LastRules| last.made.elapsed() < RULES_LAST && last.home == home && last.reach == *reach;
        if !self.last.as_ref().is_some_and(fits) {
            self.last = Some(LastRules {
                rules: reach.rules()?,
                made: Instant::now(),
                reach: reach.clone(),
                home,
            });
        }
        Ok(self.last.as_ref().map(|last| &last.rules))
    }

    /// Watches over a script until the operation has ended or the manager is gone.
    fn mind(&mut self, script: Pid, assignment: &Assignment) -> io::Result<Parting> {
        self.report(&Report::Started(script.as_raw()))?;
        let mut ended = false;
        loop {
            // Before the first wait too: while it was started, its end would not have been signalled.
            if let Some(code) = self.reap(script)?
                && !ended
            {
                ended = true;
                let left = self.has_children()?;
                self.report(&Report::Exited { code, left })?;
            }
            while self.is_readable()? {
                match self.order()? {
                    None => return Ok(Parting::Gone),
                    Some(Order::Release) => return Ok(Parting::Released),
                    Some(Order::Signal(number)) => {
                        let signal = Signal::try_from(number)?;
                        // The group is gone when all of it has ended.
                        let _gone = killpg(script, signal);
                    }
                    Some(Order::Run(_)) => {
                        let text = format!("{} is still running", assignment.command);
                        return Err(io::Error::other(text));
                    }
                }
            }
            self.wait()?;
        }
    }

    /// Waits for the end of a child or a word of the manager.
    fn wait(&self) -> io::Result<()> {
        let mut sources = [
            PollFd::new(self.manager.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.children.as_fd(), PollFlags::POLLIN),
        ];
        match poll(&mut sources, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        while self.children.read_signal()?.is_some() {}
        Ok(())
    }

    fn is_readable(&self) -> io::Result<bool> {
        let mut source = [PollFd::new(self.manager.as_fd(), PollFlags::POLLIN)];
        Ok(poll(&mut source, PollTimeout::ZERO)? > 0)
    }

    /// Takes note of all children that have ended; answers the code of `script` if it is among them.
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

    /// Kills all descendants. The children of a killed one become the minder's own, and are killed in the next round.
    fn end_all(&self) -> io::Result<()> {
        while self.has_children()? {
            for child in children()? {
                // It may have ended by itself.
                let _gone = kill(child, Signal::SIGKILL);
            }
            let mut source = [PollFd::new(self.children.as_fd(), PollFlags::POLLIN)];
            let _ended = poll(&mut source, PollTimeout::from(20_u8));
            while self.children.read_signal()?.is_some() {}
        }
        Ok(())
    }

    /// Reads what services write, so that they can go on writing.
    fn stay_with_services(self, assignment: &Assignment) -> io::Result<()> {
        let outputs = [open_for_reading(1)?, open_for_reading(2)?];
        // From here on nobody writes but the services, and the end of the outputs is theirs.
        let nothing = File::options().read(true).write(true).open("/dev/null")?;
        nix::unistd::dup2_stdin(&nothing)?;
        nix::unistd::dup2_stdout(&nothing)?;
        nix::unistd::dup2_stderr(&nothing)?;
        drop(self.manager);
        if let Some((user, group)) = assignment.ids {
            nix::unistd::setgroups(&[])?;
            nix::unistd::setgid(Gid::from_raw(group))?;
            nix::unistd::setuid(Uid::from_raw(user))?;
        }
        let log = assignment.home.join(SERVICES_LOG);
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

    fn order(&mut self) -> io::Result<Option<Order>> {
        let message = self.message()?;
        Ok(message.map(|text| serde_json::from_slice(&text)).transpose()?)
    }

    /// A message has its length in front, in four bytes. There is none when the manager is gone.
    fn message(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut length = [0; 4];
        match self.manager.read_exact(&mut length) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            // A manager that was killed with words of ours unread.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            other => other?,
        }
        let mut text = vec![0; u32::from_be_bytes(length) as usize];
        self.manager.read_exact(&mut text)?;
        Ok(Some(text))
    }

    fn report(&mut self, report: &Report) -> io::Result<()> {
        let text = serde_json::to_vec(report)?;
        let length = u32::try_from(text.len()).map_err(io::Error::other)?;
        self.manager.write_all(&[&length.to_be_bytes()[..], &text].concat())
    }
}

fn start(assignment: &Assignment, rules: Option<&Rules>) -> io::Result<Pid> {
    if assignment.is_plain
        && let Ok(script) = launch(Command::new(&assignment.script), assignment, rules)
    {
        return Ok(script);
    }
    // It also says, in the script's output, what is wrong with an interpreter.
    let mut shell = Command::new("/bin/sh");
    // The signal that asks for the end goes to the whole group: the shell waits for what the script makes of it.
    shell.arg("-c").arg(format!("trap : TERM\n{}", assignment.command));
    launch(shell, assignment, rules)
}

fn launch(mut command: Command, assignment: &Assignment, rules: Option<&Rules>) -> io::Result<Pid> {
    command.current_dir(&assignment.directory).env_clear();
    command.envs(&assignment.environment);
    command.stdin(Stdio::null()).process_group(0);
    if assignment.join_outputs {
        command.stderr(Stdio::from(io::stdout().as_fd().try_clone_to_owned()?));
    }
    if let Some((user, group)) = assignment.ids {
        // Scripts may open /dev/stdout by its name.
        for output in [io::stdout().as_fd(), io::stderr().as_fd()] {
            nix::unistd::fchown(output, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)))?;
        }
    }
    // The thread takes on all that the script is to have. Were the child to do that, this process would have to be copied for it.
    let spawn = || {
        if let Some((user, group)) = assignment.ids {
            let (user, group) = (rustix::fs::Uid::from_raw(user), rustix::fs::Gid::from_raw(group));
            rustix::thread::set_thread_groups(&[])?;
            rustix::thread::set_thread_res_gid(group, group, group)?;
            rustix::thread::set_thread_res_uid(user, user, user)?;
        }
        let mask = SigSet::empty().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let child = command.spawn();
        mask.thread_set_mask()?;
        child
    };
    let child = match rules {
        Some(rules) => rules.within(assignment.script.parent(), spawn)?,
        None => on_own_thread(spawn)?,
    };
    i32::try_from(child.id()).map(Pid::from_raw).map_err(io::Error::other)
}

/// Writes the script where nobody else can have put anything.
fn save(script: &Path, text: &[u8]) -> io::Result<()> {
    if let Some(folder) = script.parent() {
        std::fs::DirBuilder::new().mode(0o700).create(folder)?;
    }
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o700);
    options.open(script)?.write_all(text)
}

/// Does `work` with the rights of the account that scripts run under.
fn as_account<T>(ids: Option<(u32, u32)>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let Some((user, group)) = ids else { return work() };
    let (own_user, own_group) = (Uid::current(), Gid::current());
    nix::unistd::setgroups(&[])?;
    nix::unistd::setegid(Gid::from_raw(group))?;
    nix::unistd::seteuid(Uid::from_raw(user))?;
    let done = work();
    nix::unistd::seteuid(own_user)?;
    nix::unistd::setegid(own_group)?;
    done
}

/// The processes whose parent is this one.
fn children() -> io::Result<Vec<Pid>> {
    let me = std::process::id().to_string();
    let mut children = Vec::new();
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let stat = std::fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        // The name in brackets may hold anything; state and parent come after it.
        let parent = stat
            .rsplit_once(')')
            .and_then(|(_, rest)| rest.split_whitespace().nth(1));
        if parent == Some(me.as_str()) {
            children.push(Pid::from_raw(pid));
        }
    }
    Ok(children)
}

/// Another way into the pipe that output `number` of this process leads to: its other end.
fn open_for_reading(number: i32) -> io::Result<File> {
    File::open(format!("/proc/self/fd/{number}"))
}

fn append(log: &Path, text: &[u8]) -> io::Result<()> {
    if std::fs::metadata(log).is_ok_and(|log| log.len() > LARGEST_LOG) {
        std::fs::rename(log, log.with_extension("log.1"))?;
    }
    File::options().append(true).create(true).open(log)?.write_all(text)
}
