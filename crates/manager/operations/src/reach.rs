//! What the processes of operations reach of this machine, and how much of it they take.
//!
//! All of them run under one account. Landlock closes the manager's folder to each, but for what belongs to its own deployment: every path
//! stays what it is, what a script leaves running goes on, and it takes a fraction of a millisecond.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use conclave_runtime::account::Account;
use landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    path_beneath_rules,
};
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;

use crate::fixed_paths::FixedPaths;

/// How much one process of an operation takes, and all of them together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The memory of one process, in bytes.
    pub memory: u64,
    /// Processes and threads of the account, where operations have one of their own.
    pub processes: u64,
}

/// The manager's own folder, with the working directory of operations in it.
#[derive(Debug, Clone)]
pub struct ClosedFolder {
    /// Where it is.
    pub path: PathBuf,
    /// What all operations read of it: interpreters and their files.
    pub readable: Vec<PathBuf>,
}

/// Files that a process and all that it starts may use: these, and what is below them. No others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Reach {
    /// In every way that the account may.
    pub(crate) open: Vec<PathBuf>,
    /// To be read and run.
    pub(crate) readable: Vec<PathBuf>,
}

/// As whom processes run, and with what in reach.
#[derive(Debug, Clone)]
pub(crate) struct Actor {
    pub(crate) account: Account,
    /// Everything when absent.
    pub(crate) reach: Option<Reach>,
    pub(crate) fixed_paths: Option<FixedPaths>,
}

impl Limits {
    /// Those of the machine alone.
    pub const NONE: Self = Self {
        memory: u64::MAX,
        processes: u64::MAX,
    };

    /// The command of a program that begins with them, and whose children have them. To limit a running process of another account takes a
    /// right that root lacks in containers.
    pub(crate) fn command(&self, program: &Path, account: &Account) -> Command {
        if *self == Self::NONE {
            return Command::new(program);
        }
        // The machine may have lower ones.
        let allowed = |resource, most: u64| getrlimit(resource).maximum.map_or(most, |allowed| allowed.min(most));
        let mut command = Command::new("prlimit");
        command.arg(format!("--data={}", allowed(Resource::Data, self.memory)));
        if account.ids().is_some() {
            command.arg(format!("--nproc={}", allowed(Resource::Nproc, self.processes)));
        }
        command.arg("--").arg(program);
        command
    }
}

/// When memory gets scarce, the system is to end this process and what it will start before others.
pub(crate) fn goes_first(process: &Child) {
    if let Some(id) = process.id() {
        // Refused where it would go before that already.
        let _first_already = std::fs::write(format!("/proc/{id}/oom_score_adj"), "500");
    }
}

impl ClosedFolder {
    /// Whether it can be closed to operations of this account on this machine.
    ///
    /// # Errors
    /// Why not.
    pub(crate) fn check(&self, account: &Account) -> io::Result<()> {
        let Some((user, group)) = account.ids() else {
            return Err(io::Error::other("they run under the manager's own account"));
        };
        for above in self.path.ancestors().skip(1) {
            let folder = above.metadata()?;
            let by_group = folder.gid() == group && folder.mode() & 0o020 != 0;
            let is_writable = folder.uid() == user || by_group || folder.mode() & 0o002 != 0;
            if is_writable {
                let text = format!("their account can write to its parent directory {}", above.display());
                return Err(io::Error::other(text));
            }
        }
        self.outside(&[])?.within(|| Ok(()))
    }

    /// Returns everything except this directory and its `aliases`, and of this directory what all may read.
    pub(crate) fn outside(&self, aliases: &[PathBuf]) -> io::Result<Reach> {
        let closed: Vec<&PathBuf> = aliases.iter().chain([&self.path]).collect();
        let parents: BTreeSet<&Path> = closed.iter().flat_map(|path| path.ancestors().skip(1)).collect();
        let is_closed = |path: &Path| closed.iter().any(|closed| path.starts_with(closed));
        let mut open = Vec::new();
        for parent in parents.iter().filter(|parent| !is_closed(parent)) {
            for entry in parent.read_dir()? {
                let entry = entry?;
                let path = entry.path();
                // The target of a link has a name of its own. It may be the closed directory.
                if !is_closed(&path) && !parents.contains(path.as_path()) && !entry.file_type()?.is_symlink() {
                    open.push(path);
                }
            }
        }
        Ok(Reach {
            open,
            readable: self.readable.clone(),
        })
    }
}

/// A [`Reach`] as the kernel has it. Making it opens every path, and it holds for what had those names then.
pub(crate) struct Rules(RulesetCreated);

/// Who looks at the names in `/` is not to be told that he may not.
fn every_use() -> BitFlags<AccessFs> {
    AccessFs::from_all(ABI::V2) & !AccessFs::ReadDir
}

impl Reach {
    /// See [`Rules::within`].
    pub(crate) fn within<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        self.rules()?.within(None, work)
    }

    pub(crate) fn rules(&self) -> io::Result<Rules> {
        let make = || {
            Ruleset::default()
                .set_compatibility(CompatLevel::HardRequirement)
                .handle_access(every_use())?
                .set_compatibility(CompatLevel::BestEffort)
                .handle_access(AccessFs::Truncate)?
                .create()?
                .add_rules(path_beneath_rules(&self.open, every_use() | AccessFs::Truncate))?
                .add_rules(path_beneath_rules(
                    &self.readable,
                    AccessFs::ReadFile | AccessFs::Execute,
                ))
        };
        // The manager is root, and `sudo` in a script stays what it is.
        make()
            .map(|rules| Rules(rules.no_new_privs(false)))
            .map_err(io::Error::other)
    }
}

impl Rules {
    /// Does something, such as to start a process, with nothing else in reach. `also` is open from now on.
    pub(crate) fn within<T: Send>(
        &self,
        also: Option<&Path>,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let rules = self.0.try_clone()?;
        let confined = || {
            let rules = rules.add_rules(path_beneath_rules(also, every_use() | AccessFs::Truncate));
            rules
                .and_then(RulesetCreated::restrict_self)
                .map_err(io::Error::other)?;
            work()
        };
        on_own_thread(confined)
    }
}

/// For work that gives up rights: the thread that has done it ends.
pub(crate) fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, work)?;
        let panicked = |_| io::Error::other("the thread that starts processes has panicked");
        thread.join().map_err(panicked)?
    })
}

impl Actor {
    /// Starts a process.
    pub(crate) fn spawn(&self, command: &mut Command) -> io::Result<Child> {
        self.account.apply(command);
        let runtime = Handle::current();
        let mut spawn = || {
            let _entered = runtime.enter();
            command.spawn()
        };
        let mut confined = || match &self.reach {
            Some(reach) => reach.within(&mut spawn),
            None => spawn(),
        };
        // Landlock forbids mounting, so the mounts come first.
        match &self.fixed_paths {
            Some(paths) => paths.within(confined),
            None => confined(),
        }
    }
}
