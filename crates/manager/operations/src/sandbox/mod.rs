//! The sandbox, which is the only way to start a process on behalf of a tenant (docs/security/overview.md#tenants).
//!
//! [`Sandboxes`] detects which protections this machine provides, and describes a [`Sandbox`] for each use.
//! [`Sandbox::command`] starts a program in it. The tenant's own account is the boundary between tenants. The other
//! protections restrict it further where the machine supports them.

mod accounts;
mod cgroups;
mod delegation;
pub(crate) mod file_access;
pub(crate) mod launcher;
mod memory_watch;
pub(crate) mod mounts;
mod network_mounts;
mod standalone;
mod temporary_dirs;
mod tenant_processes;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use conclave_runtime::account::Account;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

pub use accounts::{DEFAULT_TENANT, TenantAccounts};
use cgroups::{Cgroup, Controller, Hierarchy};
pub use delegation::cgroups_need_delegation;
use file_access::FileAccess;
pub use file_access::HiddenDirectory;
use memory_watch::MemoryWatch;
use mounts::Mounts;
pub use temporary_dirs::TemporaryDirOptions;
use temporary_dirs::TemporaryDirs;
use tenant_processes::TenantProcesses;

use crate::directories::ignore_not_found;

/// Debian reserves this user ID, so no process has it.
const UNUSED_ID: u32 = 65_533;

/// The resources that each tenant may use on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The memory of one process, in bytes.
    pub process_memory: u64,
    /// The number of processes and threads.
    pub processes: u64,
    /// The memory of all processes, in bytes. The default is half of the machine's.
    pub memory: Option<u64>,
    /// The number of processors. By default, busy tenants only get equal shares.
    pub cpus: Option<u32>,
    /// The size of the deployments' and the temporary directories, in bytes. The default is half of the file system.
    pub disk: Option<u64>,
}

/// The protections to enable.
#[derive(Debug, Clone)]
pub struct SandboxOptions {
    /// A program that calls [`crate::run_as_command`]. It must be of this build, so prefer `/proc/self/exe`.
    pub launcher: PathBuf,
    /// The accounts that tenants' processes run under.
    pub accounts: Arc<TenantAccounts>,
    /// The directory to hide. Setting it also hides the processes of other accounts.
    pub hidden_dir: Option<HiddenDirectory>,
    /// The limits, if there are any.
    pub limits: Option<Limits>,
    /// The root of the [`crate::Directories`], if operations should see it at Cloudify's paths below `/opt`.
    pub fixed_paths: Option<PathBuf>,
    /// Set if each tenant should have its own `/tmp` and similar directories.
    pub temporary_dirs: Option<TemporaryDirOptions>,
}

/// The protections that this machine provides.
#[derive(Debug)]
pub struct Sandboxes {
    options: SandboxOptions,
    mounts: Mounts,
    /// The mount points that lead into the hidden directory, and that must therefore be hidden too.
    hidden_aliases: Vec<PathBuf>,
    temporary_dirs: Option<TemporaryDirs>,
    hierarchies: Vec<Hierarchy>,
    missing: BTreeMap<&'static str, String>,
}

/// The account, files, mounts and limits of a process and of everything that it starts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sandbox {
    launcher: PathBuf,
    /// The user and group. If it is `None`, the process keeps the privileges of this process.
    pub(crate) ids: Option<(u32, u32)>,
    #[serde(rename = "reach")]
    pub(crate) file_access: Option<FileAccess>,
    mounts: Mounts,
    cgroups: Vec<Cgroup>,
    process_memory: Option<u64>,
    processes: Option<u64>,
}

/// A program to start in a [`Sandbox`]. It inherits no environment variables.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Program {
    path: PathBuf,
    name: Option<String>,
    arguments: Vec<OsString>,
    /// The complete set of environment variables.
    pub environment: BTreeMap<String, String>,
    /// The working directory. The default is `/`.
    pub directory: PathBuf,
}

impl Program {
    /// Describes a program with these arguments.
    pub fn new<A: AsRef<OsStr>>(path: impl Into<PathBuf>, arguments: impl IntoIterator<Item = A>) -> Self {
        Self {
            path: path.into(),
            name: None,
            arguments: arguments
                .into_iter()
                .map(|argument| argument.as_ref().to_owned())
                .collect(),
            environment: BTreeMap::new(),
            directory: "/".into(),
        }
    }

    /// Describes one of the [commands](crate::run_as_command) of this program.
    pub(crate) fn helper(name: &str) -> Self {
        Self {
            name: Some(name.to_owned()),
            ..Self::new::<&str>("/proc/self/exe", [])
        }
    }
}

impl Sandboxes {
    /// Tests each requested protection, and omits those that this machine cannot provide.
    pub fn detect(mut options: SandboxOptions) -> Self {
        let mut missing = BTreeMap::new();
        let mut note = |name, consequence: &str, error: io::Error| {
            missing.insert(name, format!("{consequence}: {error}"));
        };
        let account = options.accounts.default_account().clone();
        let mut mounts = Mounts::default();
        let mut hidden_aliases = Vec::new();
        let mut hierarchies = Vec::new();
        if account.ids().is_none() {
            let error = io::Error::other("the manager does not run as root");
            note("accounts", "tenants share the manager's account", error);
        }
        if let Some(root) = &options.fixed_paths {
            match mounts::prepare_fixed_paths() {
                Ok(aliases) => (mounts.fixed_paths, hidden_aliases) = (Some(root.clone()), aliases),
                Err(error) => note(
                    "fixed_paths",
                    "plugins that need Cloudify's paths below /opt will fail",
                    error,
                ),
            }
        }
        let mut temporary_dirs = None;
        if let Some(options) = &options.temporary_dirs {
            match TemporaryDirs::detect(options) {
                Ok(detected) => temporary_dirs = Some(detected),
                Err(error) => note("temporary_dirs", "tenants share /tmp and similar directories", error),
            }
        }
        if let Some(hidden_dir) = &mut options.hidden_dir {
            match mounts::can_hide_processes() {
                Ok(()) => mounts.hide_processes = true,
                Err(error) => note("processes", "tenants can see each other's command lines", error),
            }
            if let Err(error) = hidden_dir.prepare(&account) {
                note(
                    "files",
                    "the deployments of one tenant can use each other's files",
                    error,
                );
                options.hidden_dir = None;
            }
        }
        let controllers = [
            (Controller::Memory, "memory", "memory is limited only for each process"),
            (Controller::Cpu, "cpu", "tenants have no CPU limits or shares"),
        ];
        for (controller, name, consequence) in controllers.into_iter().filter(|_| options.limits.is_some()) {
            match Hierarchy::find(controller) {
                Ok(hierarchy) => hierarchies.push(hierarchy),
                Err(error) => note(name, consequence, error),
            }
        }
        Self {
            options,
            mounts,
            hidden_aliases,
            temporary_dirs,
            hierarchies,
            missing,
        }
    }

    /// Returns the requested protections that this machine cannot provide, each with the consequence and the reason.
    pub fn missing(&self) -> &BTreeMap<&'static str, String> {
        &self.missing
    }

    /// Returns the accounts of tenants.
    pub fn accounts(&self) -> &Arc<TenantAccounts> {
        &self.options.accounts
    }

    pub(crate) fn limits(&self) -> Option<&Limits> {
        self.options.limits.as_ref()
    }

    /// Starts to watch an account's memory, if that is limited.
    pub(crate) fn watch_memory(&self, account: &Account) -> Option<MemoryWatch> {
        let limits = self.limits()?;
        let mut hierarchies = self.hierarchies.iter();
        hierarchies.find_map(|hierarchy| hierarchy.watch_memory(account.name(), limits))
    }

    pub(crate) fn has_fixed_paths(&self) -> bool {
        self.mounts.fixed_paths.is_some()
    }

    /// Empties the tenants' `/tmp` and similar directories if the machine has booted since the last call. No operation
    /// may have started yet. This function blocks.
    ///
    /// # Errors
    /// Fails if a directory cannot be deleted.
    pub fn clear_after_reboot(&self) -> io::Result<()> {
        match &self.temporary_dirs {
            Some(temporary_dirs) => temporary_dirs.clear_after_reboot(),
            None => Ok(()),
        }
    }

    /// Kills all processes of a deleted tenant, and removes its cgroups. This function blocks.
    ///
    /// # Errors
    /// Fails if a process does not exit.
    pub fn terminate_tenant(&self, tenant: &str) -> io::Result<()> {
        let dedicated = self.accounts().find_dedicated(tenant)?;
        let marker = match &self.temporary_dirs {
            Some(temporary_dirs) => ignore_not_found(temporary_dirs.of_tenant(tenant).marker().canonicalize())?,
            None => None,
        };
        let processes = TenantProcesses {
            tenant,
            marker,
            dedicated_user: dedicated.as_ref().and_then(Account::ids).map(|(user, _)| user),
        };
        processes.kill_all()?;
        if let (Some(account), Some(limits)) = (dedicated, self.limits()) {
            for hierarchy in &self.hierarchies {
                hierarchy.remove_group(account.name(), limits)?;
            }
        }
        Ok(())
    }

    /// Returns the sandbox of a tenant. Inside the hidden directory, the tenant may modify `writable` and read
    /// `readable`. The call blocks unless the tenant's account has been [loaded](TenantAccounts::load).
    ///
    /// # Errors
    /// Fails if the tenant has no account, or a parent of the hidden directory cannot be listed.
    pub fn sandbox(&self, tenant: &str, writable: Vec<PathBuf>, readable: Vec<PathBuf>) -> io::Result<Sandbox> {
        let hidden_dir = self.options.hidden_dir.as_ref();
        let mut file_access = hidden_dir
            .map(|hidden_dir| hidden_dir.allowed_access(&self.hidden_aliases))
            .transpose()?;
        if let Some(file_access) = &mut file_access {
            file_access.writable.extend(writable);
            file_access.readable.extend(readable);
        }
        Ok(Sandbox {
            ids: self.accounts().get(tenant)?.ids(),
            file_access,
            ..self.for_supervisor(tenant)?
        })
    }

    /// Returns the sandbox of a tenant's script supervisor. The supervisor keeps the privileges of this process and
    /// drops them for each script.
    pub(crate) fn for_supervisor(&self, tenant: &str) -> io::Result<Sandbox> {
        let account = &self.accounts().get(tenant)?;
        let limits = self.limits();
        let cgroups = |limits| {
            self.hierarchies
                .iter()
                .flat_map(move |hierarchy| hierarchy.groups(account.name(), limits))
        };
        let mounts = Mounts {
            temporary_dirs: self.temporary_dirs.as_ref().map(|dirs| dirs.of_tenant(tenant)),
            ..self.mounts.clone()
        };
        Ok(Sandbox {
            launcher: self.options.launcher.clone(),
            ids: None,
            file_access: None,
            mounts,
            cgroups: limits.into_iter().flat_map(cgroups).collect(),
            process_memory: limits.map(|limits| limits.process_memory),
            // The kernel counts all processes of an account, which must not include the manager's.
            processes: limits
                .filter(|_| account.ids().is_some())
                .map(|limits| limits.processes),
        })
    }
}

impl Sandbox {
    /// Returns the command that runs a program in this sandbox, as the leader of a new session. Set only its standard
    /// streams. If the program cannot be started, the process reports the reason on standard error and exits with 126.
    ///
    /// # Errors
    /// Fails if a path is not valid UTF-8.
    pub fn command(&self, program: &Program) -> io::Result<Command> {
        let mut command = Command::new(&self.launcher);
        // The launcher starts as root, so it must not run with the program's environment variables.
        command.arg0(launcher::NAME).env_clear();
        command.env(launcher::VARIABLE, serde_json::to_string(&(self, program))?);
        Ok(command)
    }

    /// Returns this sandbox without its cgroups, for a short-lived system tool. Joining one can take 20 ms.
    pub(crate) fn without_cgroups(&self) -> Self {
        Self {
            cgroups: Vec::new(),
            ..self.clone()
        }
    }
}

/// Signals a process group with only the privileges of `ids`, because the group ID came from a tenant's process.
pub(crate) fn signal_group(ids: Option<(u32, u32)>, group: i32, signal: Signal) -> io::Result<()> {
    if group <= 1 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    with_signal_rights(ids, || Ok(killpg(Pid::from_raw(group), signal)?))
}

/// Runs `work` on a thread that may signal only the processes of `ids`.
pub(crate) fn with_signal_rights(
    ids: Option<(u32, u32)>,
    work: impl FnOnce() -> io::Result<()> + Send,
) -> io::Result<()> {
    let Some((user, _)) = ids else { return work() };
    file_access::on_temporary_thread(|| {
        // The account could kill this process through a thread that had its real or saved ID.
        let [unused, user] = [UNUSED_ID, user].map(rustix::fs::Uid::from_raw);
        rustix::thread::set_thread_res_uid(unused, user, unused)?;
        work()
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt, ExitStatusExt};

    use conclave_testkit::{Capability, require};

    use super::*;

    #[test]
    fn tenant_can_signal_only_its_own_process_group() {
        if !require(Capability::Root) {
            return;
        }
        let (user, group) = Account::for_children("nobody").unwrap().ids().unwrap();
        let mut sleep = std::process::Command::new("sleep");
        let mut child = sleep.arg("600").process_group(0).uid(user).gid(group).spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let rejected = signal_group(Some((user - 2, group)), pid, Signal::SIGKILL).unwrap_err();
        assert_eq!(rejected.kind(), io::ErrorKind::PermissionDenied);
        assert!(signal_group(None, 0, Signal::SIGCONT).is_err());
        signal_group(Some((user, group)), pid, Signal::SIGTERM).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));
    }
}
