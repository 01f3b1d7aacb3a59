//! A data folder belongs to one process at a time, and to the node that was founded or has joined with it.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use conclave_catalog::ClusterState;
use conclave_config::NodeConfig;
use conclave_net::NodeIdentity;
use conclave_runtime::account::Account;
use conclave_runtime::{Tasks, compute};

const FILE: &str = "manager.lock";
/// Holds the version of all that the manager itself keeps in the folder; 1 where it is missing. Whoever changes a format there raises
/// [`FORMAT`], and migrates in [`check_format`] before the file says so.
const FORMAT_FILE: &str = "format";
const FORMAT: u32 = 1;

/// The right to a data folder, for as long as it lives: two managers on one folder would ruin the replicated log.
#[derive(Debug)]
pub struct DataFolder {
    lock: File,
}

impl Drop for DataFolder {
    /// Closing is not enough: a child that has not begun its own program yet shares the lock.
    fn drop(&mut self) {
        if let Err(error) = self.lock.unlock() {
            tracing::warn!(%error, "the data directory stays locked until this process exits");
        }
    }
}

impl DataFolder {
    /// Takes the folder for this process.
    ///
    /// # Errors
    /// When another one has it, a newer program has written it, or the lock cannot be made.
    pub fn take(data_dir: &Path) -> Result<Self> {
        let path = data_dir.join(FILE);
        let open = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&path);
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
        // Only the message above needs it: on a full disk the manager starts all the same.
        if let Err(error) = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())) {
            tracing::warn!(file = %path.display(), %error, "failed to write the process ID to the lock file");
        }
        check_format(data_dir)?;
        Ok(Self { lock: file })
    }
}

/// What a newer program has written must not be taken for damaged, and healed.
fn check_format(data_dir: &Path) -> Result<()> {
    let path = data_dir.join(FORMAT_FILE);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let format: u32 = text
        .trim()
        .parse()
        .with_context(|| format!("{} does not contain a number", path.display()))?;
    if format > FORMAT {
        bail!(
            "{} was written by a newer conclave (format {format}; this program reads up to {FORMAT}) and was not \
             changed: start the newer version",
            data_dir.display()
        );
    }
    Ok(())
}

/// Refuses a configuration that was written for another node, as a copied file is.
///
/// # Errors
/// Whose data the folder holds.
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

/// The same for its address, once the cluster's state is there: the other nodes would not find this one.
pub(crate) fn check_address(config: &NodeConfig, identity: &NodeIdentity, state: &ClusterState) -> Result<()> {
    let known = state.nodes().get(&conclave_catalog::NodeId(identity.node_id));
    if let Some(known) = known.filter(|known| known.address != config.node.address.to_string()) {
        bail!(
            "the cluster knows {} at {}, but node.address is {}: correct node.address, or remove this node and \
             join it again",
            identity.name,
            known.address,
            config.node.address
        );
    }
    Ok(())
}

/// Refuses a folder that the accounts of PostgreSQL and RabbitMQ can't enter, as those below `/root` are. The system is asked, for a mode is
/// not all that decides.
///
/// # Errors
/// Which folder is closed, and to whom.
pub fn check_way(config: &NodeConfig) -> Result<()> {
    let accounts = [
        ("accounts.postgres", &config.accounts.postgres),
        ("accounts.rabbitmq", &config.accounts.rabbitmq),
    ];
    for (key, name) in accounts {
        // One that is missing is named where it is needed.
        let Ok(account) = Account::for_children(name) else {
            continue;
        };
        if enters(&account, &config.data_dir) {
            continue;
        }
        let mut way: Vec<&Path> = config.data_dir.ancestors().collect();
        way.reverse();
        let closed = way.into_iter().find(|folder| !enters(&account, folder));
        let closed = closed.unwrap_or(&config.data_dir).display();
        bail!(
            "data_dir: account {name} ({key}) cannot enter {closed}, but its server stores data below {}: run \
             `chmod o+x {closed}`, or choose another directory",
            config.data_dir.display()
        );
    }
    Ok(())
}

fn enters(account: &Account, folder: &Path) -> bool {
    let Some((user, group)) = account.ids() else {
        return true;
    };
    let trial = Command::new("true").uid(user).gid(group).current_dir(folder).output();
    !matches!(trial, Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied)
}
/// Removes what a manager that was killed has left in a folder of its own: what is there now, while new things come.
pub(crate) fn clear(folder: &Path, tasks: &Tasks) -> Result<()> {
    let left = std::fs::read_dir(folder).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let left = left.with_context(|| format!("list {}", folder.display()))?;
    let remove = move || {
        for path in left.iter().map(std::fs::DirEntry::path) {
            let removed = if path.is_dir() && !path.is_symlink() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            };
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, "failed to remove temporary files of an earlier manager process");
            }
        }
    };
    tasks.spawn("temporary file cleanup", async move {
        // The log says what has happened when it failed.
        let _done = compute(remove).await;
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_was_left_goes_and_what_comes_stays() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("old/unpacked")).unwrap();
        std::fs::write(dir.path().join("note"), "").unwrap();
        let tasks = Tasks::new("test");
        clear(dir.path(), &tasks).unwrap();
        std::fs::create_dir(dir.path().join("new")).unwrap();
        tasks.stop(std::time::Duration::from_secs(10)).await;
        let names = std::fs::read_dir(dir.path()).unwrap().flatten();
        let names: Vec<_> = names.map(|entry| entry.file_name()).collect();
        assert_eq!(names, ["new"]);
    }

    #[test]
    fn a_folder_has_one_manager_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataFolder::take(dir.path()).unwrap();
        let refused = DataFolder::take(dir.path()).unwrap_err().to_string();
        let own = format!("in use by another manager (process {})", std::process::id());
        assert!(refused.contains(&own), "{refused}");
        let _of_a_child = first.lock.try_clone().unwrap();
        drop(first);
        DataFolder::take(dir.path()).unwrap();
    }

    #[test]
    fn a_folder_that_is_closed_to_the_servers_is_named() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let (closed, data) = (dir.path().join("closed"), dir.path().join("closed/data"));
        std::fs::create_dir_all(&data).unwrap();
        let text = format!("node: {{name: a, address: 127.0.0.1}}\ndata_dir: {}\n", data.display());
        let config = conclave_config::from_text(&text, Path::new("node.yaml")).unwrap();
        let open =
            |folder: &Path, mode| std::fs::set_permissions(folder, std::fs::Permissions::from_mode(mode)).unwrap();
        open(dir.path(), 0o755);
        open(&closed, 0o700);
        // Only root starts servers under other accounts.
        let as_root = Account::for_children("postgres").is_ok_and(|account| account.ids().is_some());
        match check_way(&config) {
            Err(refused) => {
                let said = format!("postgres (accounts.postgres) cannot enter {},", closed.display());
                assert!(refused.to_string().contains(&said), "{refused}");
            }
            Ok(()) => assert!(!as_root),
        }
        open(&closed, 0o711);
        check_way(&config).unwrap();
    }
}
