//! Lists the files that hold InfluxDB's points, so that a later start can tell which of them were lost or changed. The
//! server itself keeps no such list. All functions that take a path block.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use conclave_runtime::durable;
use serde::{Deserialize, Serialize};

use crate::damage::{entries, is_point_file, wal_segment_number};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The files of all shards at one time.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FileListing {
    boot_id: String,
    /// The shards of each database, by the names of their directories.
    databases: BTreeMap<String, BTreeMap<String, Shard>>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Shard {
    /// The time of each file's last change, in seconds and nanoseconds.
    point_files: BTreeMap<String, (i64, i64)>,
    /// The length of each segment of the write-ahead log that is not empty.
    wal_segments: BTreeMap<String, u64>,
}

impl FileListing {
    /// Lists the files. The server may be running.
    pub(crate) fn read(server_dir: &Path) -> io::Result<Self> {
        let mut listing = Self {
            boot_id: std::fs::read_to_string(BOOT_ID)?,
            databases: BTreeMap::new(),
        };
        for root in ["data", "wal"] {
            for database in entries(&server_dir.join(root))? {
                let shards = listing.databases.entry(name_of(&database)).or_default();
                for shard in entries(&database.join("autogen"))? {
                    shards.entry(name_of(&shard)).or_default().add_files(&shard)?;
                }
            }
        }
        Ok(listing)
    }

    /// Reads a stored listing. One that is missing or damaged counts as empty.
    pub(crate) fn load(file: &Path) -> io::Result<Self> {
        let content = match std::fs::read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            content => content?,
        };
        Ok(serde_json::from_slice(&content).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to parse the list of InfluxDB's files; missing files will not be noticed");
            Self::default()
        }))
    }

    pub(crate) fn store(&self, file: &Path) -> io::Result<()> {
        durable::write(file, &serde_json::to_vec(self)?, 0o600)
    }

    /// Returns the number of shards that have lost a file, or the end of one, since an earlier listing.
    pub(crate) fn count_shards_with_losses(&self, earlier: &Self) -> usize {
        let mut count = 0;
        for (database, earlier_shards) in &earlier.databases {
            let shards = self.databases.get(database);
            for (name, earlier_shard) in earlier_shards {
                let has_loss = match shards {
                    // The server deletes both directories of an expired shard, and keeps those of its database.
                    Some(shards) => shards.get(name).is_some_and(|shard| shard.has_loss(earlier_shard)),
                    None => Shard::default().has_loss(earlier_shard),
                };
                count += usize::from(has_loss);
            }
        }
        count
    }

    /// Returns the files of points whose content must be checked, relative to the server's directory. Reading all of
    /// them can take minutes, so this happens only after a boot, which may have followed a power cut.
    pub(crate) fn files_to_check(&self, earlier: &Self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        for (database, shards) in &self.databases {
            for (shard_name, shard) in shards {
                let earlier_shard = earlier
                    .databases
                    .get(database)
                    .and_then(|shards| shards.get(shard_name));
                for (name, changed_at) in &shard.point_files {
                    let earlier_change = earlier_shard.and_then(|shard| shard.point_files.get(name));
                    if self.boot_id != earlier.boot_id || earlier_change != Some(changed_at) {
                        files.push(PathBuf::from_iter(["data", database, "autogen", shard_name, name]));
                    }
                }
            }
        }
        files
    }
}

impl Shard {
    fn add_files(&mut self, dir: &Path) -> io::Result<()> {
        for file in entries(dir)? {
            let metadata = match file.symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            if metadata.is_file() && is_point_file(&file) {
                let changed_at = (metadata.mtime(), metadata.mtime_nsec());
                self.point_files.insert(name_of(&file), changed_at);
            } else if wal_segment_number(&file).is_some() && metadata.len() > 0 {
                self.wal_segments.insert(name_of(&file), metadata.len());
            }
        }
        Ok(())
    }

    /// Nothing deletes single points, so the server removes a file only after it has written a new file of points.
    fn has_loss(&self, earlier: &Self) -> bool {
        let has_new_file = self
            .point_files
            .keys()
            .any(|name| !earlier.point_files.contains_key(name));
        let lacks_points = earlier
            .point_files
            .keys()
            .any(|name| !self.point_files.contains_key(name));
        let is_shorter = |(name, length): (&String, &u64)| self.wal_segments.get(name).unwrap_or(&0) < length;
        let lacks_log = earlier.wal_segments.iter().any(is_shorter);
        (lacks_points || lacks_log) && !has_new_file
    }
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const POINTS: &str = "data/t/autogen/1/000000001-000000001.tsm";
    const NEW_POINTS: &str = "data/t/autogen/1/000000002-000000002.tsm";
    const LOG: &str = "wal/t/autogen/1/_00001.wal";
    const EMPTY_LOG: &str = "wal/t/autogen/1/_00002.wal";

    fn write(dir: &Path, file: &str, content: &str) {
        let path = dir.join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    fn create_shard() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (file, content) in [(POINTS, "points"), (LOG, "log"), (EMPTY_LOG, "")] {
            write(dir.path(), file, content);
        }
        dir
    }

    #[expect(clippy::disallowed_methods, reason = "the test deletes its own files")]
    fn is_loss(removed: &[&str], written: &[(&str, &str)]) -> bool {
        let dir = create_shard();
        let earlier = FileListing::read(dir.path()).unwrap();
        for path in removed {
            conclave_runtime::remove_tree(&dir.path().join(path)).unwrap();
        }
        for (file, content) in written {
            write(dir.path(), file, content);
        }
        FileListing::read(dir.path())
            .unwrap()
            .count_shards_with_losses(&earlier)
            > 0
    }

    #[test]
    fn a_missing_or_shortened_file_is_a_loss() {
        for path in [POINTS, LOG, "data/t/autogen/1", "wal/t/autogen/1", "data", "wal"] {
            assert!(is_loss(&[path], &[]), "{path}");
        }
        assert!(is_loss(&["data/t", "wal/t"], &[]));
        assert!(is_loss(&[], &[(LOG, "lo")]));
        assert!(is_loss(&[], &[(LOG, "")]));
    }

    #[test]
    fn writes_compactions_and_expiry_are_no_loss() {
        assert!(!is_loss(&[], &[]));
        assert!(!is_loss(&[EMPTY_LOG], &[(LOG, "log and more")]));
        assert!(!is_loss(&[POINTS, LOG], &[(NEW_POINTS, "all points")]));
        assert!(!is_loss(&["data/t/autogen/1", "wal/t/autogen/1"], &[]));
    }

    #[test]
    fn new_and_changed_files_are_checked_and_after_a_boot_all_are() {
        let dir = create_shard();
        let files_to_check = |earlier: &FileListing| FileListing::read(dir.path()).unwrap().files_to_check(earlier);
        let mut earlier = FileListing::read(dir.path()).unwrap();
        write(dir.path(), NEW_POINTS, "more");
        assert_eq!(files_to_check(&earlier), [Path::new(NEW_POINTS)]);

        earlier = FileListing::read(dir.path()).unwrap();
        let file = std::fs::File::open(dir.path().join(POINTS)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(files_to_check(&earlier), [Path::new(POINTS)]);

        earlier = FileListing::read(dir.path()).unwrap();
        earlier.boot_id = "another".into();
        assert_eq!(files_to_check(&earlier), [Path::new(POINTS), Path::new(NEW_POINTS)]);
    }
}
