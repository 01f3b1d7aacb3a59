//! Finds the damage to InfluxDB's files that makes no start fail with an error. All functions block.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

const SEGMENT_MAGIC: &[u8] = b"SSEG";
const HASH_INDEX_MAGIC: &[u8] = b"SIDX";
const ZEROED_SECTOR: [u8; 512] = [0; 512];

/// Removes each database's index if one of its files lacks its header. The server rebuilds it from its points.
///
/// InfluxDB 1.6 does not sync these files, so a power cut can zero them. The server then deadlocks during its start,
/// and logs nothing.
#[expect(clippy::disallowed_methods, reason = "the server rebuilds the index")]
pub(crate) fn remove_damaged_indexes(server_dir: &Path) -> io::Result<()> {
    for database in entries(&server_dir.join("data"))? {
        let index = database.join("_series");
        if is_damaged(&index)? {
            tracing::warn!(path = %index.display(), "found a damaged series index; InfluxDB will rebuild it");
            conclave_runtime::remove_tree(&index)?;
        }
    }
    Ok(())
}

fn is_damaged(index: &Path) -> io::Result<bool> {
    for partition in entries(index)? {
        // A file with an extension is temporary, and the server ignores it.
        for file in entries(&partition)?.iter().filter(|file| file.extension().is_none()) {
            let mut magic = Vec::new();
            File::open(file)?.take(4).read_to_end(&mut magic)?;
            if magic != SEGMENT_MAGIC && magic != HASH_INDEX_MAGIC {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Makes the server write to a new segment of each shard's write-ahead log, by adding an empty one.
///
/// InfluxDB 1.6 seeks to the end of the last segment before it truncates that segment's damaged end. Its next write
/// then leaves a gap, and each later start discards all points after the gap.
pub(crate) fn start_new_wal_segments(server_dir: &Path) -> io::Result<()> {
    for shard in shards(&server_dir.join("wal"))? {
        let files = entries(&shard)?;
        let segments = files.iter().filter_map(|file| Some((wal_segment_number(file)?, file)));
        // An empty segment remains after a start that has failed. The server removes only the last one.
        if let Some((number, last)) = segments.max()
            && last.symlink_metadata()?.len() > 0
        {
            File::create_new(shard.join(format!("_{:05}.wal", number + 1)))?;
        }
    }
    Ok(())
}

/// Returns the segments of the write-ahead logs that have a zeroed part, with the length that precedes it. The server
/// would discard the rest, and report that only at a log level that includes the tenants' queries.
pub(crate) fn zeroed_wal_segments(server_dir: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut zeroed = Vec::new();
    for shard in shards(&server_dir.join("wal"))? {
        for file in entries(&shard)? {
            let is_segment = wal_segment_number(&file).is_some() && file.symlink_metadata()?.is_file();
            if is_segment && let Some(offset) = first_zeroed_offset(&std::fs::read(&file)?) {
                zeroed.push((file, offset as u64));
            }
        }
    }
    Ok(zeroed)
}

/// An entry begins with its type, which is never 0. Its content is compressed, so it has no long run of zeros.
fn first_zeroed_offset(segment: &[u8]) -> Option<usize> {
    if segment.first() == Some(&0) {
        return Some(0);
    }
    let mut sectors = segment.chunks(ZEROED_SECTOR.len());
    let sector = sectors.position(|sector| sector == ZEROED_SECTOR)?;
    Some(sector * ZEROED_SECTOR.len())
}

pub(crate) fn is_point_file(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "tsm")
}

pub(crate) fn wal_segment_number(file: &Path) -> Option<u64> {
    let name = file.file_name()?.to_str()?;
    let digits = name.strip_prefix('_')?.strip_suffix(".wal")?;
    digits.parse::<u32>().ok().map(u64::from)
}

/// Returns whether there are shards without the catalog that assigns them to databases. The server would number new
/// shards from 1 again, and so give one tenant the shard of another.
pub(crate) fn lacks_catalog(server_dir: &Path) -> io::Result<bool> {
    Ok(!server_dir.join("meta/meta.db").try_exists()? && !shards(&server_dir.join("data"))?.is_empty())
}

/// Returns the files of points that the server has found unreadable during a start. It runs without them.
pub(crate) fn rejected_point_files(server_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut rejected = Vec::new();
    for shard in shards(&server_dir.join("data"))? {
        let files = entries(&shard)?.into_iter();
        rejected.extend(files.filter(|file| file.extension().is_some_and(|extension| extension == "bad")));
    }
    Ok(rejected)
}

/// Returns the shards' directories under the server's directory `data` or `wal`.
fn shards(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut shards = Vec::new();
    for database in entries(root)? {
        shards.extend(entries(&database.join("autogen"))?);
    }
    Ok(shards)
}

/// Lists a directory. A missing one, a file and a symbolic link have no entries.
pub(crate) fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match dir.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => dir.read_dir()?.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Err(error),
        _ => Ok(Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::first_zeroed_offset;

    #[test]
    fn zeroed_sectors_are_damage_but_an_empty_segment_or_a_few_zeros_are_not() {
        let intact = [1, 0, 0, 0, 3, 9, 9, 0].repeat(256);
        assert_eq!(first_zeroed_offset(&[]), None);
        assert_eq!(first_zeroed_offset(&intact), None);
        assert_eq!(first_zeroed_offset(&[&intact[..], &[0]].concat()), None);
        assert_eq!(first_zeroed_offset(&[0; 40]), Some(0));
        for start in [0, 512, 1536] {
            let mut damaged = intact.clone();
            damaged[start..start + 512].fill(0);
            assert_eq!(first_zeroed_offset(&damaged), Some(start));
        }
    }
}
