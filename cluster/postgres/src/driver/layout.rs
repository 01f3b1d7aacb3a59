//! File system layout of this node's PostgreSQL.

use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use conclave_runtime::account::Account;
use conclave_runtime::process::Process;

use super::installed::InstalledVersions;
use crate::DatabaseError;

/// Unix socket paths are limited to 107 bytes, and the longest file name in the directory takes 22.
const MAX_SOCKET_DIR_BYTES: usize = 80;
/// Port number in the name of the server's own socket.
pub(crate) const LOCAL_PORT: u16 = 5432;
/// Port number in the name of the socket that forwards to the current primary. Only the local server connects to it, so
/// a connection shows that the server has replayed all of its local WAL.
pub(crate) const UPSTREAM_PORT: u16 = 5433;
/// Port number of a second socket to the primary, used for base backups, rewinds and the driver's queries.
pub(crate) const COPY_PORT: u16 = 5434;

/// The paths of one node's PostgreSQL.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    pub(crate) base: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) socket_dir: PathBuf,
    pub(crate) installed: InstalledVersions,
}

impl Layout {
    /// Creates the directories and makes `account` their owner. Sockets and secrets stay outside the data directory,
    /// because `pg_rewind` and base backups overwrite its contents.
    pub(crate) fn prepare(data_dir: &Path, bin: Option<&Path>, account: &Account) -> Result<Self, DatabaseError> {
        let base = data_dir.join("postgres");
        let mut socket_dir = base.join("run");
        if socket_dir.as_os_str().len() > MAX_SOCKET_DIR_BYTES {
            let name: u64 = base
                .as_os_str()
                .as_encoded_bytes()
                .iter()
                .fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
                    (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
                });
            socket_dir = PathBuf::from(format!("/tmp/conclave-{name:016x}"));
            create_in_shared_dir(&socket_dir, account).map_err(DatabaseError::file("create", &socket_dir))?;
        }
        for dir in [&base, &socket_dir] {
            std::fs::create_dir_all(dir).map_err(DatabaseError::file("create", dir))?;
            std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))
                .map_err(DatabaseError::file("protect", dir))?;
            account.chown(dir)?;
        }
        Ok(Self {
            data: base.join("data"),
            base,
            socket_dir,
            installed: InstalledVersions::find(bin)?,
        })
    }

    /// Returns the directory of the PostgreSQL binaries.
    pub(crate) fn bin(&self) -> &Path {
        self.installed.bin_dir_for_data(&self.data)
    }

    /// Returns the running postmaster of this data directory.
    pub(crate) fn postmaster(&self) -> Option<Process> {
        let text = std::fs::read_to_string(self.data.join("postmaster.pid")).ok()?;
        let pid = text.lines().next()?.trim().parse().ok()?;
        // The process ID in a stale file may have been reused by an unrelated process.
        Process::running(pid).filter(|process| process.command_line_contains(&self.data))
    }

    pub(crate) fn local_socket(&self) -> PathBuf {
        self.socket_dir.join(format!(".s.PGSQL.{LOCAL_PORT}"))
    }

    pub(crate) fn upstream_socket(&self) -> PathBuf {
        self.socket_dir.join(format!(".s.PGSQL.{UPSTREAM_PORT}"))
    }

    pub(crate) fn copy_socket(&self) -> PathBuf {
        self.socket_dir.join(format!(".s.PGSQL.{COPY_PORT}"))
    }

    pub(crate) fn passfile(&self) -> PathBuf {
        self.base.join("passfile")
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.base.join("postgres.log")
    }

    pub(crate) fn epoch_promise_file(&self) -> PathBuf {
        self.base.join("pledge.json")
    }

    pub(crate) fn acknowledged_file(&self) -> PathBuf {
        self.base.join("acknowledged.json")
    }

    pub(crate) fn checksums_file(&self) -> PathBuf {
        self.base.join("checksums.json")
    }

    pub(crate) fn standby_signal(&self) -> PathBuf {
        self.data.join("standby.signal")
    }

    /// Returns the path of the marker file that exists during a rewind and after an interrupted one.
    pub(crate) fn rewind_marker(&self) -> PathBuf {
        self.base.join("rewinding")
    }

    /// Returns the path of the marker file that exists while a restore replaces the database. During that time, the
    /// replicated state and the data directory may describe different databases.
    pub(crate) fn restore_marker(&self) -> PathBuf {
        self.base.join("restoring")
    }

    /// Returns whether a completely initialized or copied data directory exists.
    pub(crate) fn has_data(&self) -> bool {
        self.data.join("PG_VERSION").exists()
    }
}

/// Creates a private directory where every account can write, and rejects an entry that another account has put there.
fn create_in_shared_dir(path: &Path, account: &Account) -> std::io::Result<()> {
    match std::fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
        result => return result,
    }
    let metadata = path.symlink_metadata()?;
    let owner = Some(metadata.uid());
    let is_own = owner == Some(nix::unistd::geteuid().as_raw()) || owner == account.ids().map(|(uid, _)| uid);
    if metadata.is_dir() && is_own {
        return Ok(());
    }
    Err(std::io::Error::other(
        "it is a link or belongs to another account; remove it, or use a shorter `data_dir`",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_not_accepted_as_the_socket_directory() {
        let shared = tempfile::tempdir().unwrap();
        let account = Account::for_children("nobody").unwrap();
        let sockets = shared.path().join("sockets");
        let link = shared.path().join("link");
        for _ in 0..2 {
            create_in_shared_dir(&sockets, &account).unwrap();
        }
        std::os::unix::fs::symlink(&sockets, &link).unwrap();
        let error = create_in_shared_dir(&link, &account).unwrap_err();
        assert!(error.to_string().contains("it is a link"), "{error}");
    }
}
