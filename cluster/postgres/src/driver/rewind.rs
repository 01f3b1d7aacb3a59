//! Prepares a rewind: checks that the disk has room for it, and keeps the WAL that may have been acknowledged.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use conclave_runtime::durable::{self, Durability};
use conclave_status::details::WalPosition;

use super::layout::Layout;
use super::repair_steps::{require_free_space, size_of_files};
use super::session::CopySource;
use crate::{DatabaseError, SegmentSize};

/// The beginning of the name of the directory with the kept WAL. The end of that WAL follows.
const KEPT_PREFIX: &str = "uncertain-wal-";
const STAGING_NAME: &str = "kept-wal.part";
/// The space for the pages that the primary has added to existing files, and for Raft.
const SPARE_BYTES: u64 = 32 << 20;

/// Fails unless the disk has room for what `pg_rewind` adds. It copies the primary's files before it removes any, and
/// leaves an unusable directory if it fails.
pub(super) fn check_room(data: &Path, source: &CopySource) -> Result<(), DatabaseError> {
    let wal = data.join("pg_wal");
    let new_segments = source.segment_names().filter(|name| !wal.join(name).exists());
    let wal_bytes = new_segments.count() as u64 * source.segment_size.bytes();
    let table_bytes = source.table_bytes.saturating_sub(size_of_files(&data.join("base")));
    require_free_space(data, "rewind", wal_bytes + table_bytes + SPARE_BYTES)
}

/// Copies the segments with the WAL from `from` to `end` into a directory, which replaces the one of an earlier rewind.
/// Returns the directory's name.
#[expect(clippy::disallowed_methods, reason = "this is part of the step `DatabaseRewound`")]
pub(super) fn keep_wal(
    layout: &Layout,
    size: SegmentSize,
    from: Option<WalPosition>,
    end: WalPosition,
) -> std::io::Result<String> {
    let name = format!("{KEPT_PREFIX}{}-{:X}", end.timeline, end.lsn.0);
    let kept = layout.base.join(&name);
    if !kept.exists() {
        let first = from.map_or((0, 0), |from| (from.timeline, size.number_at(from.lsn)));
        let is_needed =
            |(timeline, number)| timeline >= first.0 && (first.1..=size.number_at(end.lsn)).contains(&number);
        let staging = layout.base.join(STAGING_NAME);
        if staging.exists() {
            std::fs::remove_dir_all(&staging)?;
        }
        std::fs::DirBuilder::new().mode(0o700).create(&staging)?;
        for entry in layout.data.join("pg_wal").read_dir()? {
            let entry = entry?;
            if size
                .parse_file_name(&entry.file_name().to_string_lossy())
                .is_some_and(is_needed)
            {
                let copy = staging.join(entry.file_name());
                std::fs::copy(entry.path(), &copy)?;
                std::fs::File::open(copy)?.sync_all()?;
            }
        }
        durable::publish(&staging, &kept, Durability::Synced)?;
    }
    for earlier in kept_directories(&layout.base)? {
        if earlier != kept {
            std::fs::remove_dir_all(earlier)?;
        }
    }
    Ok(name)
}

/// Returns the name of the directory with the WAL that the last such rewind has kept.
pub(super) fn kept_wal(layout: &Layout) -> std::io::Result<Option<String>> {
    let directory = kept_directories(&layout.base)?.pop();
    Ok(directory.and_then(|path| Some(path.file_name()?.to_str()?.to_owned())))
}

fn kept_directories(base: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut directories = Vec::new();
    for entry in base.read_dir()? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(KEPT_PREFIX) {
            directories.push(entry.path());
        }
    }
    Ok(directories)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewind_needs_room_only_for_what_the_standby_lacks() {
        const HUGE: u64 = 15 << 40;
        let data = tempfile::tempdir().unwrap();
        let source = CopySource {
            timeline: 2,
            version: 15,
            standbys: [].into(),
            segments: vec![(2, 1)],
            segment_size: SegmentSize::LARGE,
            table_bytes: HUGE,
        };
        let error = check_room(data.path(), &source).unwrap_err().to_string();
        assert!(error.contains("the rewind needs 15728688 MiB"), "{error}");
        std::fs::create_dir(data.path().join("base")).unwrap();
        let sparse_table = std::fs::File::create(data.path().join("base/1259")).unwrap();
        sparse_table.set_len(HUGE).unwrap();
        check_room(data.path(), &source).unwrap();
    }
}
