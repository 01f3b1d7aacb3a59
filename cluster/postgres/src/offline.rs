//! Offline operations on the database of a stopped node. The database is replaced completely or not at all.

use std::path::{Path, PathBuf};

use conclave_runtime::account::Account;
use conclave_status::details::WalPosition;
use conclave_types::Credential;

use crate::DatabaseError;
use crate::driver::{Layout, Programs, kept_data};

/// The database of a stopped node.
pub struct StoppedDatabase {
    programs: Programs,
}

/// An upgraded copy of the database, stored next to the current one. It is on timeline 1.
#[derive(Debug)]
pub struct Upgraded {
    /// The copy's data directory.
    pub data: PathBuf,
    /// The copy's major version.
    pub version: u32,
    /// The copy's system identifier, which differs from that of every other database, including the current one.
    pub system_id: String,
}

/// The WAL of a stopped database.
#[derive(Debug)]
pub struct StoppedWal {
    pub system_id: String,
    /// The directory `pg_wal`.
    pub directory: PathBuf,
    /// The position at which the latest timeline and each of its ancestors begins, oldest first.
    pub timeline_starts: Vec<WalPosition>,
    /// The name of the segment in which a recovery would start. Earlier segments may have been recycled.
    pub redo_segment: String,
}

impl StoppedDatabase {
    /// Locates the database and creates its directories if they are missing.
    ///
    /// # Errors
    /// Fails if PostgreSQL is not installed, the directories cannot be created, or the server is running.
    pub fn open(data_dir: &Path, bin: Option<&Path>, account: Account) -> Result<Self, DatabaseError> {
        let programs = Programs {
            layout: Layout::prepare(data_dir, bin, &account)?,
            account,
            archive_timeout: None.into(),
            password: Credential::default(),
            replication_password: Credential::default(),
        };
        if let Some(server) = programs.postmaster() {
            return Err(DatabaseError::Unexpected(format!(
                "PostgreSQL is running on {} (process {}): stop this node's manager first",
                programs.layout.data.display(),
                server.pid
            )));
        }
        Ok(Self { programs })
    }

    /// Returns whether a database exists.
    pub fn has_data(&self) -> bool {
        self.programs.layout.has_data()
    }

    /// Returns the system identifier of the database, and its latest timeline.
    ///
    /// # Errors
    /// Fails if its control file or its WAL directory cannot be read.
    pub async fn identity(&self) -> Result<(String, u32), DatabaseError> {
        let system_id = self.programs.control_data().await?.system_id;
        Ok((system_id, self.programs.latest_timeline()?))
    }

    /// Describes the WAL, or returns `None` if there is no database.
    ///
    /// # Errors
    /// Fails if its control file or its WAL directory cannot be read.
    pub async fn wal(&self) -> Result<Option<StoppedWal>, DatabaseError> {
        if !self.has_data() {
            return Ok(None);
        }
        let control = self.programs.control_data().await?;
        Ok(Some(StoppedWal {
            system_id: control.system_id,
            directory: self.programs.layout.data.join("pg_wal"),
            timeline_starts: self.programs.latest_timeline_starts()?,
            redo_segment: control.redo_segment,
        }))
    }

    /// Returns whether an earlier restore began to replace the database and did not finish.
    pub fn is_being_replaced(&self) -> bool {
        self.programs.layout.restore_marker().exists()
    }

    /// Returns a directory for sockets that only the server's account can access.
    pub fn socket_dir(&self) -> &Path {
        &self.programs.layout.socket_dir
    }

    /// Returns a directory on the same file system in which to prepare the replacement database.
    pub fn work_dir(&self) -> PathBuf {
        self.programs.layout.base.join("restore")
    }

    /// Returns whether a PostgreSQL is installed that is newer than the database.
    pub fn has_newer_version(&self) -> bool {
        let layout = &self.programs.layout;
        layout.installed.newer_version(&layout.data).is_some()
    }

    /// Copies the database and upgrades the copy to the newest installed version. `password` is the superuser's
    /// password.
    ///
    /// # Errors
    /// Fails if no newer version is installed or `pg_upgrade` fails. The contents of the current database are
    /// unchanged.
    pub async fn upgrade(&mut self, password: String) -> Result<Upgraded, DatabaseError> {
        self.programs.password = password.into();
        let old = &self.programs;
        let version = old.layout.installed.newer_version(&old.layout.data).ok_or_else(|| {
            DatabaseError::Unexpected(
                "no newer PostgreSQL was found: install one, or add it to postgres_bin_dir".into(),
            )
        })?;
        let new = old.create_upgraded_copy(version).await?;
        let system_id = new.control_data().await?.system_id;
        Ok(Upgraded {
            data: new.layout.data,
            version,
            system_id,
        })
    }

    /// Records on disk that the database is being replaced. The node does not start until [`Self::replace`] has
    /// finished.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written.
    pub fn begin_replacing(&self) -> Result<(), DatabaseError> {
        let marker = self.programs.layout.restore_marker();
        let write = || {
            std::fs::File::create(&marker)?.sync_all()?;
            std::fs::File::open(&self.programs.layout.base)?.sync_all()
        };
        write().map_err(DatabaseError::file("write", &marker))
    }

    /// Replaces the data directory with a complete new one and keeps the old one as `data.old`. The node's epoch
    /// promise and its acknowledged position applied to the old database, and are deleted.
    ///
    /// # Errors
    /// Fails if a file operation fails. The node then does not start, and the call can be retried.
    pub fn replace(&self, data: &Path) -> Result<(), DatabaseError> {
        self.swap(data, kept_data::reusable_name(&self.programs.layout.base))
    }

    /// Returns the first of the names `data.old`, `data.old.2` and so on that no kept database has.
    pub fn unused_kept_name(&self) -> String {
        kept_data::unused_name(&self.programs.layout.base)
    }

    /// Like [`Self::replace`], but keeps the old data directory under the name `kept` until the operator deletes it.
    ///
    /// # Errors
    /// The same as [`Self::replace`].
    pub fn replace_keeping(&self, data: &Path, kept: &str) -> Result<(), DatabaseError> {
        kept_data::protect(&self.programs.layout.data)?;
        self.swap(data, kept)
    }

    fn swap(&self, data: &Path, kept: &str) -> Result<(), DatabaseError> {
        let layout = &self.programs.layout;
        self.programs.swap_data_dir(data, kept)?;
        for path in [
            layout.epoch_promise_file(),
            layout.acknowledged_file(),
            layout.restore_marker(),
        ] {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(DatabaseError::file("remove", &path)(error));
                }
                _ => {}
            }
        }
        self.programs.remove_upgrade_dir()
    }
}
