//! Replaces a standby's data directory with a copy of the primary's.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::FailureTimeout;

use super::programs::ShutdownMode;
use super::rebuild;
use super::server_settings::SyncQuorum;
use super::session::{CopySource, Session};
use super::task::DriverTask;
use crate::DatabaseError;

/// Timeout for preparing the upstream as a copy source, which may include a checkpoint.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The name under which a rebuild keeps the old data directory, until the next rebuild.
const KEPT_BY_REBUILD: &str = "data.before-rebuild";
/// Interval at which a rebuild checks that the cluster still works without this standby.
const SPARE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SPARE_CHECK_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// The number of consecutive failed checks that interrupts a rebuild.
const MAX_FAILED_CHECKS: u32 = 2;
/// The space that must stay free beside a copy, for its WAL and for Raft.
const SPARE_BYTES: u64 = 128 << 20;

impl DriverTask {
    /// Returns the upstream if it is a primary that can be copied from. It also makes sure that the upstream's control
    /// file records its timeline, because `pg_rewind` uses only that to decide whether there is anything to do.
    pub(super) async fn prepare_source(&self) -> Option<CopySource> {
        let probe = async {
            let (source, connection_closed) = {
                let programs = &self.programs;
                Session::connect_upstream(&programs.layout, programs.password.expose(), "postgres").await?
            };
            tokio::select! {
                prepared = source.prepare_as_source() => prepared,
                () = connection_closed => Err(DatabaseError::Timeout("querying the upstream server")),
            }
        };
        match tokio::time::timeout(SOURCE_TIMEOUT, probe).await {
            Ok(Ok(ready)) => ready,
            Ok(Err(error)) => {
                tracing::debug!(%error, "the upstream server cannot be cloned now");
                None
            }
            Err(_) => None,
        }
    }

    /// Returns whether `source` can acknowledge commits without this standby.
    pub(super) fn is_spare(&self, source: &CopySource) -> bool {
        let state = Arc::clone(&self.shared.state.borrow());
        let is_streaming = |id| {
            let node = state.nodes().get(&id);
            node.is_some_and(|node| source.standbys.contains(&node.name))
        };
        rebuild::is_spare(self.shared.me, state.database(), is_streaming)
    }

    /// Re-clones the data directory from the primary. The existing directory stays in use until the copy is complete,
    /// because it may be needed in the meantime.
    pub(super) async fn clone_primary(&mut self, source: Option<CopySource>) -> Result<(), DatabaseError> {
        let copy = self.copy(source).await?;
        self.start_with(&copy).await
    }

    async fn copy(&self, source: Option<CopySource>) -> Result<std::path::PathBuf, DatabaseError> {
        let source = source.ok_or(DatabaseError::Timeout("querying the upstream server"))?;
        tracing::info!("cloning the primary");
        self.programs.base_backup(source.version).await
    }

    async fn start_with(&mut self, copy: &Path) -> Result<(), DatabaseError> {
        self.session = None;
        self.stop(ShutdownMode::Immediate, Duration::from_secs(5)).await?;
        let state = Arc::clone(&self.shared.state.borrow());
        let integrity = &self.shared.integrity;
        if integrity.needs_rebuild(&state, self.shared.me) {
            self.programs.replace_data_dir_keeping(copy, KEPT_BY_REBUILD)?;
        } else {
            self.programs.replace_data_dir(copy)?;
        }
        integrity.record_replaced(integrity.pending_request(&state, self.shared.me))?;
        self.driver_state.reset_recovery();
        self.start(&SyncQuorum::unsatisfiable()).await
    }

    /// Stops the server, unless the disk has no room for a copy.
    pub(super) async fn stop_for_rebuild(&mut self) -> Result<(), DatabaseError> {
        let room = self
            .programs
            .reset_staging_dir("basebackup")
            .and_then(|_| check_room(&self.programs.layout.data));
        if room.is_err() {
            return self.record_rebuild(room);
        }
        self.stop_standby("it must be rebuilt").await
    }

    /// Clones the primary while the server is stopped. After a failure, the server starts again with its old data.
    pub(super) async fn rebuild(&mut self, source: Option<CopySource>) -> Result<(), DatabaseError> {
        let copied = tokio::select! {
            copied = self.copy(source) => copied,
            () = self.until_needed() => {
                let reason = "the copy was interrupted, because the primary or another standby stopped responding";
                Err(DatabaseError::Unexpected(reason.into()))
            }
        };
        let result = match copied {
            Ok(copy) => self.start_with(&copy).await,
            Err(error) => {
                if let Err(error) = self.programs.reset_staging_dir("basebackup") {
                    tracing::warn!(%error, "failed to remove an incomplete copy of the database");
                }
                Err(error)
            }
        };
        self.record_rebuild(result)
    }

    /// Returns when commits or a failover need this standby. Its old data serves both.
    async fn until_needed(&self) {
        let mut failed_checks = 0;
        while failed_checks < MAX_FAILED_CHECKS {
            tokio::time::sleep(SPARE_CHECK_INTERVAL).await;
            let source = tokio::time::timeout(SPARE_CHECK_TIMEOUT.get(), self.prepare_source()).await;
            let is_spare = source.ok().flatten().is_some_and(|source| self.is_spare(&source));
            failed_checks = if is_spare { 0 } else { failed_checks + 1 };
        }
    }

    fn record_rebuild(&mut self, result: Result<(), DatabaseError>) -> Result<(), DatabaseError> {
        let now = self.started.elapsed();
        self.driver_state.rebuild.record_attempt(now, result.is_err());
        result.inspect_err(|error| self.shared.integrity.record_rebuild_failure(error))
    }
}

/// Fails unless the disk has room for a second copy of the tables in the data directory `data`.
fn check_room(data: &Path) -> Result<(), DatabaseError> {
    let disk = nix::sys::statvfs::statvfs(data).map_err(std::io::Error::from);
    let disk = disk.map_err(DatabaseError::file("read the free space of", data))?;
    let free = disk.blocks_available() * disk.fragment_size();
    let needed = size_of_files(&data.join("base")) + SPARE_BYTES;
    if free < needed {
        let needed = needed >> 20;
        let free = free >> 20;
        let reason = format!("the copy needs {needed} MiB, but the disk has only {free} MiB free");
        return Err(DatabaseError::Unexpected(reason));
    }
    Ok(())
}

/// Returns the size of the files below `dir`. It skips those that cannot be read, since the directory may be damaged.
fn size_of_files(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_of_files(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_needs_room_for_a_second_copy() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(data.path().join("base/5")).unwrap();
        check_room(data.path()).unwrap();
        let sparse_table = std::fs::File::create(data.path().join("base/5/1259")).unwrap();
        sparse_table.set_len(15 << 40).unwrap();
        let error = check_room(data.path()).unwrap_err().to_string();
        assert!(error.contains("the copy needs 15728768 MiB"), "{error}");
    }
}
