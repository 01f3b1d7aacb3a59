//! Large files, written and removed so that nobody else waits for them.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use tempfile::TempDir;

/// What files leave of a node's disk: Raft and the database stop when it is full.
pub const RESERVE_BYTES: u64 = 256 << 20;
/// So much of a file may wait in memory: most files are smaller, and many are removed before the disk has seen them.
const UNSYNCED_BYTES: u64 = 256 << 20;
/// The rest goes to the disk in pieces of this.
const PIECE_BYTES: u64 = 8 << 20;

/// What accounts other than root's may still fill of the disk of a folder. It blocks.
///
/// # Errors
/// When the folder is not there, or its disk does not say.
pub fn free_bytes(folder: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(folder)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// When a file that grows is to be synced. Gigabytes that the system writes out at once hold up every commit on that disk for seconds.
#[derive(Debug, Default)]
pub struct Pace {
    written: u64,
    synced: u64,
}

impl Pace {
    /// Counts bytes that were written: whether to sync now.
    pub fn is_due_after(&mut self, bytes: usize) -> bool {
        self.written += bytes as u64;
        let is_due = self.written >= UNSYNCED_BYTES && self.written - self.synced >= PIECE_BYTES;
        if is_due {
            self.synced = self.written;
        }
        is_due
    }
}

/// Writes a file at its [`Pace`]. It blocks.
#[derive(Debug)]
pub struct Paced<'a> {
    file: &'a File,
    pace: Pace,
}

impl<'a> Paced<'a> {
    /// For a file that is new.
    pub fn new(file: &'a File) -> Self {
        let pace = Pace::default();
        Self { file, pace }
    }
}

impl Write for Paced<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        if self.pace.is_due_after(written) {
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A folder that is removed soon after it is dropped, on a thread that serves nobody: a gigabyte takes a second.
#[derive(Debug)]
pub struct WorkFolder(Option<TempDir>);

impl WorkFolder {
    /// A new one, within `folder`.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn new(folder: &Path) -> io::Result<Self> {
        Ok(Self(Some(tempfile::tempdir_in(folder)?)))
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.0.as_ref().expect("only `drop` takes it").path()
    }
}

impl Drop for WorkFolder {
    fn drop(&mut self) {
        let Some(folder) = self.0.take() else { return };
        let remove = move || {
            if let Err(error) = folder.close() {
                tracing::warn!(%error, "failed to remove a temporary directory");
            }
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_outside) => remove(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rest_of_a_large_file_is_synced_piece_by_piece() {
        let mut pace = Pace::default();
        let due: Vec<u32> = (1..=275).filter(|_| pace.is_due_after(1 << 20)).collect();
        assert_eq!(due, [256, 264, 272]);
    }

    #[test]
    fn a_work_folder_goes_with_a_runtime_and_without() {
        let dir = tempfile::tempdir().unwrap();
        let fill = || std::fs::write(WorkFolder::new(dir.path()).unwrap().path().join("file"), "text").unwrap();
        fill();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { fill() });
        drop(runtime);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
