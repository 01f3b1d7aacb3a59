//! Tracks large files that are visible in the tree but not yet durable.
//!
//! Syncing such a file takes as long as writing it. No acknowledged write depends on the sync, because the chunks are
//! durable on a majority and on this node. However, after a machine crash the file may have the right name, size and
//! modification time but not the right content. Its path is therefore recorded in a log before the file becomes
//! visible, and the node verifies the recorded files when it starts after a machine crash. If only the manager process
//! was killed, nothing is lost: the data is still in the page cache and is synced at startup.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use conclave_cluster_state::files::FilePath;

use crate::FileSyncError;

/// The file with the kernel's boot ID, which changes at every boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Separator between the boot ID and the path in a record. Neither can contain this byte.
const SEPARATOR: u8 = 0;
/// Terminator of a record. It also works for a record that follows one that a full disk truncated.
const TERMINATOR: [u8; 2] = [0, 0];

/// The log of unsynced paths, and the open files that are waiting to be synced.
pub(crate) struct UnsyncedLog {
    log_file: File,
    path: PathBuf,
    boot_id: Vec<u8>,
    files: Vec<(FilePath, File)>,
    has_records: bool,
}

/// The files that were not synced when this node stopped.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LeftoverFiles {
    /// Files written since the last boot, whose data the kernel still has.
    pub(crate) same_boot: Vec<FilePath>,
    /// Files written before the last boot, whose data may not have reached the disk.
    pub(crate) doubtful: Vec<FilePath>,
}

impl UnsyncedLog {
    /// Opens the log and reads its records. They stay in the log until [`Self::clear`] is called.
    pub(crate) fn open(path: PathBuf) -> Result<(Self, LeftoverFiles), FileSyncError> {
        let boot_id = std::fs::read(BOOT_ID).map_err(FileSyncError::system("read", BOOT_ID))?;
        Self::open_with_boot_id(path, boot_id.trim_ascii().to_vec())
    }

    fn open_with_boot_id(path: PathBuf, boot_id: Vec<u8>) -> Result<(Self, LeftoverFiles), FileSyncError> {
        let open = || {
            let log_file = File::options().append(true).create(true).open(&path)?;
            if let Some(dir) = path.parent() {
                File::open(dir)?.sync_all()?;
            }
            Ok((log_file, std::fs::read(&path)?))
        };
        let (log_file, text) = open().map_err(FileSyncError::system("open", &path))?;
        let unsynced = Self {
            log_file,
            path,
            files: Vec::new(),
            has_records: !text.is_empty(),
            boot_id,
        };
        let leftover = parse_log(&text, &unsynced.boot_id);
        Ok((unsynced, leftover))
    }

    pub(crate) fn has_records(&self) -> bool {
        self.has_records
    }

    /// Durably records a path. Call this before the file becomes visible.
    pub(crate) fn record(&mut self, path: &FilePath) -> io::Result<()> {
        let record = [&self.boot_id, [SEPARATOR].as_slice(), path.as_bytes(), &TERMINATOR].concat();
        self.has_records = true;
        self.log_file.write_all(&record)?;
        self.log_file.sync_data()
    }

    /// Queues a written file for syncing. The file is visible or is about to be.
    pub(crate) fn add(&mut self, path: FilePath, file: File) {
        self.files.push((path, file));
    }

    /// Syncs the queued files and returns the failures. A file that failed must be rewritten, because a second sync
    /// would report success without writing the data.
    pub(crate) fn sync(&mut self) -> Result<Vec<(FilePath, io::Error)>, FileSyncError> {
        let mut failed = Vec::new();
        for (path, file) in std::mem::take(&mut self.files) {
            if let Err(error) = file.sync_data() {
                failed.push((path, error));
            }
        }
        if self.has_records && failed.is_empty() {
            self.clear()?;
        }
        Ok(failed)
    }

    /// Empties the log. Every recorded file must be durable or scheduled to be rewritten.
    pub(crate) fn clear(&mut self) -> Result<(), FileSyncError> {
        self.log_file
            .set_len(0)
            .map_err(FileSyncError::system("empty", &self.path))?;
        self.has_records = false;
        Ok(())
    }
}

/// Parses the log. A truncated record is ignored, because its file never became visible. At worst, it causes the
/// complete record after it to be treated as doubtful.
fn parse_log(text: &[u8], boot_id: &[u8]) -> LeftoverFiles {
    let mut leftover = LeftoverFiles::default();
    let mut rest = text;
    while let Some(end) = rest.windows(TERMINATOR.len()).position(|bytes| bytes == TERMINATOR) {
        let record = &rest[..end];
        let after = &rest[end + TERMINATOR.len()..];
        rest = after;
        let mut parts = record.rsplit(|byte| *byte == SEPARATOR);
        let (Some(path), Some(record_boot_id)) = (parts.next(), parts.next()) else {
            continue;
        };
        let Ok(path) = FilePath::new(path) else { continue };
        let list = if record_boot_id == boot_id {
            &mut leftover.same_boot
        } else {
            &mut leftover.doubtful
        };
        if !list.contains(&path) {
            list.push(path);
        }
    }
    leftover
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn open(path: &Path, boot_id: &str) -> (UnsyncedLog, LeftoverFiles) {
        UnsyncedLog::open_with_boot_id(path.to_owned(), boot_id.into()).unwrap()
    }

    fn paths(texts: &[&str]) -> Vec<FilePath> {
        texts.iter().map(|text| FilePath::new(text).unwrap()).collect()
    }

    #[test]
    fn recorded_paths_stay_in_the_log_until_synced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("unsynced");
        let [one, two] = [0, 1].map(|number| paths(&["plugins/one", "plugins/two\n"])[number].clone());
        let (mut unsynced, leftover) = open(&path, "first");
        assert_eq!(leftover, LeftoverFiles::default());
        unsynced.record(&one).unwrap();
        unsynced.record(&one).unwrap();
        let (mut unsynced, leftover) = open(&path, "first");
        assert_eq!((leftover.same_boot, leftover.doubtful), (vec![one.clone()], vec![]));
        unsynced.record(&two).unwrap();
        let (_, leftover) = open(&path, "second");
        assert_eq!(
            (leftover.same_boot, leftover.doubtful),
            (vec![], vec![one, two.clone()])
        );
        unsynced.add(two, tempfile::tempfile().unwrap());
        assert!(unsynced.sync().unwrap().is_empty());
        assert_eq!(open(&path, "first").1, LeftoverFiles::default());
    }

    #[test]
    fn truncated_record_is_ignored() {
        let one = b"boot\0plugins/one\0\0";
        let two = b"boot\0plugins/two\0\0";
        for length in 0..two.len() {
            let truncated = [one.as_slice(), &two[..length]].concat();
            assert_eq!(
                parse_log(&truncated, b"boot").same_boot,
                paths(&["plugins/one"]),
                "{length} bytes"
            );
            // A full disk truncated one record, and another was appended later.
            let continued = parse_log(&[&two[..length], one.as_slice()].concat(), b"boot");
            let all = [continued.same_boot, continued.doubtful].concat();
            assert_eq!(all, paths(&["plugins/one"]), "after {length} bytes");
        }
        let both = parse_log(&[one.as_slice(), two].concat(), b"boot");
        assert_eq!(both.same_boot, paths(&["plugins/one", "plugins/two"]));
    }

    #[test]
    fn failed_sync_is_reported_and_stays_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("unsynced");
        let (mut unsynced, _) = open(&path, "boot");
        let one = paths(&["plugins/one"]);
        unsynced.record(&one[0]).unwrap();
        // Syncing a socket always fails.
        let socket = std::os::unix::net::UnixDatagram::unbound().unwrap();
        unsynced.add(one[0].clone(), File::from(std::os::fd::OwnedFd::from(socket)));
        let failed = unsynced.sync().unwrap();
        assert_eq!(failed.into_iter().map(|(path, _)| path).collect::<Vec<_>>(), one);
        assert_eq!(open(&path, "boot").1.same_boot, one);
    }
}
