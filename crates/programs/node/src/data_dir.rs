//! Locking and validation of the data directory. It belongs to one process at a time, and to the node that was
//! initialized or joined with it.

use std::fs::{File, OpenOptions, Permissions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use conclave_cluster_state::ClusterState;
use conclave_config::NodeConfig;
use conclave_net::NodeIdentity;
use conclave_runtime::account::Account;
use conclave_runtime::{Tasks, compute};

const LOCK_FILE: &str = "manager.lock";
/// File that holds the cluster version whose formats the directory may contain. Releases 1 to 3 do not create it.
const FORMAT_FILE: &str = "format";
/// The directories that operations or clients must enter. Each one restricts its own contents.
const SHARED_DIRECTORIES: [&str; 4] = ["environments", "identity", "operations", "python"];

/// Exclusive lock on a data directory, held until it is dropped. Two managers in one directory would corrupt the Raft
/// log.
#[derive(Debug)]
pub struct DataDirectoryLock {
    lock: File,
}

impl Drop for DataDirectoryLock {
    /// Unlocks explicitly. Closing the file is not enough, because a forked child shares the lock until it calls
    /// `exec`.
    fn drop(&mut self) {
        if let Err(error) = self.lock.unlock() {
            tracing::warn!(%error, "the data directory stays locked until this process exits");
        }
    }
}

impl DataDirectoryLock {
    /// Locks the directory for this process.
    ///
    /// # Errors
    /// Fails if another process holds the lock, a newer version wrote the directory, or the lock file cannot be
    /// created.
    pub fn acquire(data_dir: &Path) -> Result<Self> {
        Self::acquire_as(data_dir, conclave_types::CLUSTER_VERSION)
    }

    /// Like [`Self::acquire`], for a program that supports this cluster version.
    pub(crate) fn acquire_as(data_dir: &Path, supported: u32) -> Result<Self> {
        let path = data_dir.join(LOCK_FILE);
        let open = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&path)
            // Any account that can open the file can also lock it, and so prevent the manager from starting.
            .and_then(|file| file.set_permissions(Permissions::from_mode(0o600)).map(|()| file));
        let mut file = open.with_context(|| format!("open {}", path.display()))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                file.read_to_string(&mut holder)?;
                bail!(
                    "{} is in use by another manager (process {}): every node needs its own data_dir",
                    data_dir.display(),
                    holder.trim()
                );
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("lock {}", path.display()));
            }
        }
        // The process ID is only used for the message above, so the manager still starts if the disk is full.
        if let Err(error) = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())) {
            tracing::warn!(file = %path.display(), %error, "failed to write the process ID to the lock file");
        }
        check_format(data_dir, supported)?;
        close_directories(data_dir).with_context(|| format!("restrict the directories in {}", data_dir.display()))?;
        Ok(Self { lock: file })
    }
}

/// Returns the process ID of the manager that is using the directory, and the time at which it started or restarted.
///
/// # Errors
/// Fails if this account may not read the lock file.
pub fn running_manager(data_dir: &Path) -> Result<Option<(i32, std::time::SystemTime)>> {
    let path = data_dir.join(LOCK_FILE);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let Ok(pid) = text.trim().parse::<i32>() else {
        return Ok(None);
    };
    // Testing the lock itself could make a starting manager fail.
    let lock = path.canonicalize()?;
    let open_files = std::fs::read_dir(format!("/proc/{pid}/fd"));
    let mut open_files = open_files.into_iter().flatten().flatten();
    let is_holder = open_files.any(|file| file.path().read_link().is_ok_and(|target| target == lock));
    Ok(is_holder.then_some((pid, path.metadata()?.modified()?)))
}

/// Closes every directory in the data directory to other accounts, except for the shared ones. An earlier release, a
/// restore or a component may have created it with the default mode.
fn close_directories(data_dir: &Path) -> std::io::Result<()> {
    for entry in data_dir.read_dir()? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() || SHARED_DIRECTORIES.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let mode = entry.metadata()?.permissions().mode();
        if mode & 0o007 != 0 {
            std::fs::set_permissions(entry.path(), Permissions::from_mode(mode & !0o077))?;
        }
    }
    Ok(())
}

pub(crate) fn read_format(data_dir: &Path) -> Result<u32> {
    let path = data_dir.join(FORMAT_FILE);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(1),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let format = text.trim().parse();
    format.with_context(|| format!("{} does not contain a number", path.display()))
}

/// Rejects a directory that a newer version wrote. Its data would otherwise be treated as corrupt and repaired.
fn check_format(data_dir: &Path, supported: u32) -> Result<()> {
    let format = read_format(data_dir)?;
    if format > supported {
        bail!(
            "{} was written by a newer conclave (format {format}; this program reads up to {supported}) and was not \
             changed: start the newer version, because a finalized upgrade cannot be rolled back",
            data_dir.display()
        );
    }
    Ok(())
}

/// Keeps programs that are older than a finalized cluster version out of the directory.
pub(crate) fn raise_format(data_dir: &Path, version: u32) -> Result<()> {
    if read_format(data_dir)? >= version {
        return Ok(());
    }
    let path = data_dir.join(FORMAT_FILE);
    let written = conclave_runtime::durable::write(&path, format!("{version}\n").as_bytes(), 0o644);
    written.with_context(|| format!("write {}", path.display()))
}

/// Rejects a configuration that was written for another node, such as a copied file.
///
/// # Errors
/// Fails if the names differ. The message names the node that owns the data directory.
pub fn check_name(config: &NodeConfig, identity: &NodeIdentity) -> Result<()> {
    if config.node.name != identity.name {
        bail!(
            "{} contains the data of {}, but node.name is {}: correct node.name, or give this node its own data_dir",
            config.data_dir.display(),
            identity.name,
            config.node.name
        );
    }
    Ok(())
}

/// Rejects a configured address that differs from the one in the cluster state, because the other nodes could not reach
/// this node.
pub(crate) fn check_address(config: &NodeConfig, identity: &NodeIdentity, state: &ClusterState) -> Result<()> {
    let registered = state.nodes().get(&conclave_cluster_state::NodeId(identity.node_id));
    let known = registered.map(|registered| identity.addresses.current(identity.node_id, &registered.address));
    compare_address(config, identity, known)
}

/// Checks the configured address against the one that this node last knew, without reading the cluster state.
///
/// # Errors
/// Fails if the addresses differ.
pub fn check_known_address(config: &NodeConfig, identity: &NodeIdentity) -> Result<()> {
    let known = conclave_consensus::known_members(&config.data_dir, identity).remove(&identity.node_id);
    compare_address(config, identity, known)
}

fn compare_address(config: &NodeConfig, identity: &NodeIdentity, known: Option<String>) -> Result<()> {
    if let Some(known) = known.filter(|known| *known != *config.node.address) {
        let name = &identity.name;
        let address = &config.node.address;
        bail!(
            "the cluster knows {name} at {known}, but node.address is {address}: correct node.address, \
             or run `conclave cluster set-addresses {name}={address}`"
        );
    }
    Ok(())
}

/// Rejects a data directory that the PostgreSQL and RabbitMQ accounts cannot enter, such as one below `/root`. The
/// check starts a process under each account, because access depends on more than the mode bits.
///
/// # Errors
/// The message names the inaccessible directory and the account.
pub fn check_data_dir_access(config: &NodeConfig) -> Result<()> {
    let accounts = [
        ("accounts.postgres", &config.accounts.postgres),
        ("accounts.rabbitmq", &config.accounts.rabbitmq),
    ];
    for (key, name) in accounts {
        // A missing account is reported later, by the component that needs it.
        let Ok(account) = Account::for_children(name) else {
            continue;
        };
        if can_enter(&account, &config.data_dir) {
            continue;
        }
        let mut ancestors: Vec<&Path> = config.data_dir.ancestors().collect();
        ancestors.reverse();
        let inaccessible = ancestors.into_iter().find(|dir| !can_enter(&account, dir));
        let inaccessible = inaccessible.unwrap_or(&config.data_dir).display();
        bail!(
            "data_dir: account {name} ({key}) cannot enter {inaccessible}, but its server stores data below {}: run \
             `chmod o+x {inaccessible}`, or choose another directory",
            config.data_dir.display()
        );
    }
    Ok(())
}

fn can_enter(account: &Account, dir: &Path) -> bool {
    let Some((user, group)) = account.ids() else {
        return true;
    };
    let trial = Command::new("true").uid(user).gid(group).current_dir(dir).output();
    !matches!(trial, Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied)
}
/// Removes the temporary files that a killed manager left in a directory. The entries are listed now and removed in the
/// background, so files created later are kept.
#[expect(clippy::disallowed_methods, reason = "the directory is temporary")]
pub(crate) fn remove_leftovers(dir: &Path, tasks: &Tasks) -> Result<()> {
    let leftovers = std::fs::read_dir(dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let leftovers = leftovers.with_context(|| format!("list {}", dir.display()))?;
    let remove = move || {
        for path in leftovers.iter().map(std::fs::DirEntry::path) {
            let removed = if path.is_dir() && !path.is_symlink() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            };
            if let Err(error) = removed {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "failed to remove temporary files of an earlier manager process"
                );
            }
        }
    };
    tasks.spawn("temporary file cleanup", async move {
        // Failures are already logged.
        let _ignored = compute(remove).await;
    });
    Ok(())
}

/// Creates the directory for uploads in progress. Only the manager's account can enter it, also after an upgrade.
pub(crate) fn create_uploads_dir(data_dir: &Path) -> anyhow::Result<std::path::PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let dir = data_dir.join("uploads");
    let create = || {
        std::fs::create_dir_all(&dir)?;
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))
    };
    create().with_context(|| format!("create {}", dir.display()))?;
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cleanup_removes_leftovers_and_keeps_new_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("old/unpacked")).unwrap();
        std::fs::write(dir.path().join("note"), "").unwrap();
        let tasks = Tasks::new("test");
        remove_leftovers(dir.path(), &tasks).unwrap();
        std::fs::create_dir(dir.path().join("new")).unwrap();
        tasks.stop(std::time::Duration::from_secs(10)).await;
        let names = std::fs::read_dir(dir.path()).unwrap().flatten();
        let names: Vec<_> = names.map(|entry| entry.file_name()).collect();
        assert_eq!(names, ["new"]);
    }

    #[test]
    fn data_dir_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDirectoryLock::acquire(dir.path()).unwrap();
        let rejected = DataDirectoryLock::acquire(dir.path()).unwrap_err().to_string();
        let expected = format!("in use by another manager (process {})", std::process::id());
        assert!(rejected.contains(&expected), "{rejected}");
        let _inherited_by_child = first.lock.try_clone().unwrap();
        drop(first);
        DataDirectoryLock::acquire(dir.path()).unwrap();
    }

    #[test]
    fn error_names_the_dir_that_server_accounts_cannot_enter() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let inaccessible = dir.path().join("closed");
        let data = dir.path().join("closed/data");
        std::fs::create_dir_all(&data).unwrap();
        let text = format!("node: {{name: a, address: 127.0.0.1}}\ndata_dir: {}\n", data.display());
        let config = conclave_config::from_text(&text, Path::new("node.yaml")).unwrap();
        let set_mode = |dir: &Path, mode| std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode)).unwrap();
        set_mode(dir.path(), 0o755);
        set_mode(&inaccessible, 0o700);
        // The servers only run under other accounts if the manager runs as root.
        let as_root = Account::for_children("postgres").is_ok_and(|account| account.ids().is_some());
        match check_data_dir_access(&config) {
            Err(rejected) => {
                let expected = format!("postgres (accounts.postgres) cannot enter {},", inaccessible.display());
                assert!(rejected.to_string().contains(&expected), "{rejected}");
            }
            Ok(()) => assert!(!as_root),
        }
        set_mode(&inaccessible, 0o711);
        check_data_dir_access(&config).unwrap();
    }

    #[test]
    fn only_the_shared_directories_stay_open_to_other_accounts() {
        let data_dir = tempfile::tempdir().unwrap();
        let expected = [("added-later", 0o700), ("python", 0o755)];
        for (name, _) in expected {
            std::fs::create_dir(data_dir.path().join(name)).unwrap();
            std::fs::set_permissions(data_dir.path().join(name), Permissions::from_mode(0o755)).unwrap();
        }
        let _lock = DataDirectoryLock::acquire(data_dir.path()).unwrap();
        for (name, mode) in expected {
            assert_eq!(
                data_dir.path().join(name).metadata().unwrap().permissions().mode() & 0o777,
                mode
            );
        }
    }
}
