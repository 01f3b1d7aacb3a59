//! Writes and deletes large files without stalling other users of the disk.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use tempfile::TempDir;

/// Disk space that file writes must leave free. Raft and the database stop when the disk is full.
pub const RESERVE_BYTES: u64 = 256 << 20;
/// Inodes that file writes must leave free, unless that is more than 5 % of all inodes.
const RESERVE_INODES: u64 = 2048;
/// Number of bytes that are written before the first sync. Most files are smaller, and many are deleted before they
/// reach the disk.
const FIRST_SYNC_BYTES: u64 = 256 << 20;
/// Number of bytes between syncs after that.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// The inodes of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Inodes {
    pub free: u64,
    pub total: u64,
}

impl Inodes {
    /// Counts the inodes on the file system of `dir`. It returns `None` if they are unlimited, as on Btrfs. This
    /// function blocks.
    ///
    /// # Errors
    /// Fails if the directory does not exist or `statvfs` fails.
    pub fn of(dir: &Path) -> io::Result<Option<Self>> {
        Ok(Self::from_stats(&rustix::fs::statvfs(dir)?))
    }

    fn from_stats(disk: &rustix::fs::StatVfs) -> Option<Self> {
        // Network and FUSE file systems without a limit report 0 or -1.
        let is_limited = disk.f_files > 0 && disk.f_favail <= disk.f_files;
        is_limited.then_some(Self {
            free: disk.f_favail,
            total: disk.f_files,
        })
    }

    /// Returns the number of inodes that are reserved for Raft and the database.
    pub fn reserved(self) -> u64 {
        RESERVE_INODES.min(self.total / 20)
    }

    /// Returns the number of files that other components may still create.
    pub fn available(self) -> u64 {
        self.free.saturating_sub(self.reserved())
    }
}

/// Returns the space that non-root accounts can use for new files on the file system of `dir`. That space is zero if
/// only the reserved inodes are free. This function blocks.
///
/// # Errors
/// Fails if the directory does not exist or `statvfs` fails.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    if Inodes::from_stats(&disk).is_some_and(|inodes| inodes.available() == 0) {
        return Ok(0);
    }
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Deletes a directory tree that an untrusted account has written, if it exists. This function blocks and does not
/// follow symbolic links.
///
/// The standard library's function is recursive, so a deep tree would overflow the stack.
///
/// # Errors
/// Fails if an entry cannot be deleted.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let output = std::process::Command::new("rm")
        .args(["-rf", "--"])
        .arg(path)
        .output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}

/// Decides when to sync a growing file. If the kernel writes back gigabytes in one burst, every commit on that disk
/// stalls for seconds.
#[derive(Debug, Default)]
pub struct SyncPacer {
    written: u64,
    synced: u64,
}

impl SyncPacer {
    /// Records that `bytes` were written, and returns whether to sync now.
    pub fn should_sync_after(&mut self, bytes: usize) -> bool {
        self.written += bytes as u64;
        let is_due = self.written >= FIRST_SYNC_BYTES && self.written - self.synced >= SYNC_INTERVAL_BYTES;
        if is_due {
            self.synced = self.written;
        }
        is_due
    }
}

/// A blocking file writer that syncs periodically, as scheduled by [`SyncPacer`].
#[derive(Debug)]
pub struct PacedWriter<'a> {
    file: &'a File,
    pacer: SyncPacer,
}

impl<'a> PacedWriter<'a> {
    /// Creates a writer for a new file.
    pub fn new(file: &'a File) -> Self {
        let pacer = SyncPacer::default();
        Self { file, pacer }
    }
}

impl Write for PacedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        if self.pacer.should_sync_after(written) {
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A temporary directory that is deleted on the blocking thread pool after it is dropped, because deleting a gigabyte
/// takes about a second.
#[derive(Debug)]
pub struct TempWorkDir(Option<TempDir>);

impl TempWorkDir {
    /// Creates a temporary directory inside `dir`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self(Some(tempfile::tempdir_in(dir)?)))
    }

    pub fn path(&self) -> &Path {
        self.0.as_ref().expect("only `drop` takes it").path()
    }
}

impl Drop for TempWorkDir {
    fn drop(&mut self) {
        let Some(dir) = self.0.take() else { return };
        let remove = move || {
            if let Err(error) = dir.close() {
                tracing::warn!(%error, "failed to remove a temporary directory");
            }
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_no_runtime) => remove(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_file_is_synced_periodically_after_threshold() {
        let mut pacer = SyncPacer::default();
        let due: Vec<u32> = (1..=275).filter(|_| pacer.should_sync_after(1 << 20)).collect();
        assert_eq!(due, [256, 264, 272]);
    }

    #[test]
    fn work_dir_is_deleted_with_and_without_runtime() {
        let dir = tempfile::tempdir().unwrap();
        let fill = || std::fs::write(TempWorkDir::new(dir.path()).unwrap().path().join("file"), "text").unwrap();
        fill();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { fill() });
        drop(runtime);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
