//! Checks and repairs InfluxDB's files of points (TSM). All functions block.
//!
//! Such a file has a header, blocks that each begin with their checksum, an index of the blocks, and the index's
//! offset. InfluxDB 1.6 never compares the checksums, and its queries skip a damaged block without an error.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use conclave_runtime::durable::{self, Durability};

const HEADER: [u8; 5] = [0x16, 0xd1, 0x16, 0xd1, 1];
/// Linux's error number for a failed read from a disk.
const EIO: i32 = 5;
const FOOTER_BYTES: u64 = 8;
/// An entry of the index has a block's first time, last time, offset and length.
const ENTRY_BYTES: usize = 28;

/// The condition of a file of points.
pub(crate) enum Verdict {
    Intact,
    /// The header or the index is damaged, no block is intact, or the disk cannot read the file.
    Unreadable,
    DamagedBlocks(Repair),
}

/// An index that lists only the intact blocks of a file.
pub(crate) struct Repair {
    index_offset: u64,
    index: Vec<u8>,
}

/// The part of the index that describes one series.
struct Series<'a> {
    /// The length of the key, the key and the type of the values.
    head: &'a [u8],
    entries: &'a [[u8; ENTRY_BYTES]],
}

/// Reads a whole file, and compares each block with its checksum.
pub(crate) fn check(path: &Path) -> io::Result<Verdict> {
    check_blocks(path).or_else(verdict_of_error)
}

/// A bad sector fails every read, and would prevent every start. Other errors say nothing about the file.
fn verdict_of_error(error: io::Error) -> io::Result<Verdict> {
    match error.raw_os_error() {
        Some(EIO) => Ok(Verdict::Unreadable),
        _ => Err(error),
    }
}

fn check_blocks(path: &Path) -> io::Result<Verdict> {
    let file = File::open(path)?;
    let Some((index_offset, index)) = read_index(&file)? else {
        return Ok(Verdict::Unreadable);
    };
    let mut intact_index = Vec::new();
    let mut remaining = index.as_slice();
    while !remaining.is_empty() {
        let Some(series) = take_series(&mut remaining) else {
            return Ok(Verdict::Unreadable);
        };
        let mut intact_entries: Vec<u8> = Vec::new();
        let mut intact_count = 0u16;
        for entry in series.entries {
            if is_intact_block(&file, entry, index_offset)? {
                intact_entries.extend(entry);
                intact_count += 1;
            }
        }
        if intact_count > 0 {
            intact_index.extend(series.head);
            intact_index.extend(intact_count.to_be_bytes());
            intact_index.extend(intact_entries);
        }
    }
    if intact_index.is_empty() {
        return Ok(Verdict::Unreadable);
    }
    if intact_index == index {
        return Ok(Verdict::Intact);
    }
    Ok(Verdict::DamagedBlocks(Repair {
        index_offset,
        index: intact_index,
    }))
}

impl Repair {
    /// Replaces the file with one that has the same blocks and the new index.
    pub(crate) fn apply(&self, path: &Path) -> io::Result<()> {
        let original = File::open(path)?;
        let metadata = original.metadata()?;
        let dir = path.parent().unwrap_or(path);
        // The server deletes what a crash leaves under this extension.
        let mut staged = tempfile::Builder::new().suffix(".tmp").tempfile_in(dir)?;
        std::os::unix::fs::fchown(staged.as_file(), Some(metadata.uid()), Some(metadata.gid()))?;
        io::copy(&mut original.take(self.index_offset), &mut staged)?;
        staged.write_all(&self.index)?;
        staged.write_all(&self.index_offset.to_be_bytes())?;
        durable::publish(staged.path(), path, Durability::Synced)
    }
}

/// Returns the offset of the index and its content, or `None` if the header or the footer is damaged.
fn read_index(mut file: &File) -> io::Result<Option<(u64, Vec<u8>)>> {
    let first_block = HEADER.len() as u64;
    let footer_offset = file.metadata()?.len().saturating_sub(FOOTER_BYTES);
    if footer_offset <= first_block {
        return Ok(None);
    }
    let mut header = [0; HEADER.len()];
    file.read_exact_at(&mut header, 0)?;
    let mut footer = [0; FOOTER_BYTES as usize];
    file.read_exact_at(&mut footer, footer_offset)?;
    let index_offset = u64::from_be_bytes(footer);
    if header != HEADER || !(first_block..footer_offset).contains(&index_offset) {
        return Ok(None);
    }
    let mut index = Vec::new();
    file.seek(io::SeekFrom::Start(index_offset))?;
    file.take(footer_offset - index_offset).read_to_end(&mut index)?;
    Ok(Some((index_offset, index)))
}

/// Removes the first series from an index. Returns `None` if it is malformed.
fn take_series<'a>(index: &mut &'a [u8]) -> Option<Series<'a>> {
    let key_length = usize::from(u16::from_be_bytes(*index.first_chunk()?));
    let (head, rest) = index.split_at_checked(2 + key_length + 1)?;
    let (count, rest) = rest.split_first_chunk()?;
    let count = usize::from(u16::from_be_bytes(*count));
    let (entries, rest) = rest.split_at_checked(count * ENTRY_BYTES)?;
    *index = rest;
    let (entries, _) = entries.as_chunks();
    // No key contains a zero byte, and the server writes no series without blocks.
    let key = &head[2..2 + key_length];
    let is_valid = !key.is_empty() && !key.contains(&0) && count > 0;
    is_valid.then_some(Series { head, entries })
}

fn is_intact_block(file: &File, entry: &[u8; ENTRY_BYTES], index_offset: u64) -> io::Result<bool> {
    let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let offset = number(&entry[16..24]);
    let length = number(&entry[24..]);
    if offset.saturating_add(length) > index_offset {
        return Ok(false);
    }
    let mut block = vec![0; length as usize];
    file.read_exact_at(&mut block, offset)?;
    let Some((checksum, content)) = block.split_first_chunk() else {
        return Ok(false);
    };
    Ok(u32::from_be_bytes(*checksum) == crc32fast::hash(content))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BLOCK_BYTES: usize = 20;

    /// Returns a file with the series `a` and `b`, which have two blocks each.
    fn sample() -> Vec<u8> {
        let mut file = HEADER.to_vec();
        let mut index = Vec::new();
        for key in [b'a', b'b'] {
            index.extend([0, 1, key, 0, 0, 2]);
            for number in 1..=2 {
                let content = [key + number; BLOCK_BYTES - 4];
                index.extend([number; 16]);
                index.extend((file.len() as u64).to_be_bytes());
                index.extend((BLOCK_BYTES as u32).to_be_bytes());
                file.extend(crc32fast::hash(&content).to_be_bytes());
                file.extend(content);
            }
        }
        let index_offset = file.len() as u64;
        [file, index, index_offset.to_be_bytes().to_vec()].concat()
    }

    /// Returns the key and the number of blocks of each series after a repair, or `None` for an unreadable file.
    fn repair(content: &[u8]) -> Option<Vec<(u8, usize)>> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("1-1.tsm");
        std::fs::write(&path, content).unwrap();
        match check(&path).unwrap() {
            Verdict::Unreadable => return None,
            Verdict::DamagedBlocks(repair) => repair.apply(&path).unwrap(),
            Verdict::Intact => {}
        }
        assert!(matches!(check(&path).unwrap(), Verdict::Intact));
        let (_, index) = read_index(&File::open(&path).unwrap()).unwrap().unwrap();
        let mut remaining = index.as_slice();
        let all_series = std::iter::from_fn(|| take_series(&mut remaining));
        Some(
            all_series
                .map(|series| (series.head[2], series.entries.len()))
                .collect(),
        )
    }

    fn zeroed(start: usize, length: usize) -> Vec<u8> {
        let mut content = sample();
        content[start..start + length].fill(0);
        content
    }

    #[test]
    fn a_repair_keeps_the_intact_blocks() {
        assert_eq!(repair(&sample()), Some(vec![(b'a', 2), (b'b', 2)]));
        assert_eq!(repair(&zeroed(10, 1)), Some(vec![(b'a', 1), (b'b', 2)]));
        assert_eq!(repair(&zeroed(5, 2 * BLOCK_BYTES)), Some(vec![(b'b', 2)]));
    }

    #[test]
    fn a_file_without_a_header_an_index_or_any_intact_block_is_unreadable() {
        let length = sample().len();
        let index_offset = HEADER.len() + 4 * BLOCK_BYTES;
        for (start, count) in [(0, 5), (5, 4 * BLOCK_BYTES), (index_offset, 30), (length - 8, 8)] {
            assert_eq!(repair(&zeroed(start, count)), None, "{start}");
        }
        for end in 0..length {
            assert_eq!(repair(&sample()[..end]), None, "{end}");
        }
    }

    #[test]
    fn a_bad_sector_makes_a_file_unreadable_but_other_errors_do_not() {
        let bad_sector = io::Error::from_raw_os_error(EIO);
        assert!(matches!(verdict_of_error(bad_sector), Ok(Verdict::Unreadable)));
        assert!(verdict_of_error(io::ErrorKind::OutOfMemory.into()).is_err());
    }

    proptest! {
        #[test]
        fn any_changed_file_is_unreadable_or_intact_after_its_repair(position in 0..sample().len(), byte: u8) {
            let mut content = sample();
            content[position] = byte;
            let blocks: usize = repair(&content).iter().flatten().map(|(_, count)| count).sum();
            prop_assert!(blocks <= 4);
        }
    }
}
