//! Splits files into chunks, and encodes the chunk list of a file.
//!
//! Chunk boundaries are content-defined (FastCDC), so inserting bytes into a file changes only the chunk around them.
//! The chunk sizes are part of the format: other sizes would produce other lists, and therefore other hashes for the
//! same content (docs/development/decisions/0024).
//!
//! A list that exceeds the store's size limit is split into several lists. A list of those lists then identifies the
//! content.

use std::io::Read;
use std::sync::LazyLock;

use bytes::Bytes;
use conclave_cluster_state::files::{ContentHash, Layout};
use fastcdc::v2020::{FastCDC, Normalization};

/// Minimum chunk size. A file up to this size is a single chunk.
pub(crate) const CHUNK_BYTES_MIN: usize = 64 << 10;
const CHUNK_BYTES_AVERAGE: usize = 256 << 10;
pub(crate) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Maximum size of an object in the store or in one message. Only chunk lists get this large.
pub(crate) const STORED_BYTES_MAX: usize = 4 << 20;
/// Size of the read buffer for large files.
const BUFFER_BYTES: usize = 4 << 20;
const LIST_MAGIC: &[u8; 4] = b"CCL1";
const LISTS_MAGIC: &[u8; 4] = b"CCL2";
const CHUNK_REF_BYTES: usize = 36;
/// Maximum number of chunks in one list. That covers 28 GiB of typical content, and at least 7 GiB of any content.
const LISTED_MAX: usize = (STORED_BYTES_MAX - LIST_MAGIC.len()) / CHUNK_REF_BYTES;
/// Maximum number of lists for one file. That covers 1.8 TiB of typical content, and at least 455 GiB of any content.
const LISTS_MAX: usize = 64;

/// The bytes of a chunk and their hash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub(crate) hash: ContentHash,
    pub(crate) bytes: Bytes,
}

impl Chunk {
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self {
            hash: hash_of(&bytes),
            bytes,
        }
    }
}

pub(crate) fn hash_of(bytes: &[u8]) -> ContentHash {
    ContentHash(*blake3::hash(bytes).as_bytes())
}

/// Returns the hash and the bytes of the chunk that a long run of zeros consists of.
pub fn zero_chunk() -> &'static (ContentHash, Bytes) {
    static CHUNK: LazyLock<(ContentHash, Bytes)> = LazyLock::new(|| {
        let zeros = Bytes::from(vec![0; CHUNK_BYTES_MAX]);
        (hash_of(&zeros), zeros)
    });
    &CHUNK
}

/// An entry of a chunk list: the hash and size of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkRef {
    pub(crate) hash: ContentHash,
    pub(crate) bytes: u32,
}

/// A decoded chunk list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChunkList {
    /// The chunks of the file, in order.
    Chunks(Vec<ChunkRef>),
    /// Further lists, which contain the chunks of the file in this order.
    Lists(Vec<ChunkRef>),
}

/// The content hash, layout and size of a file that has been split into chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkedContent {
    pub(crate) content: ContentHash,
    pub(crate) layout: Layout,
    pub(crate) size: u64,
}

/// An error while splitting a file into chunks.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChunkingError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error("it has more than {LISTS_MAX} times {LISTED_MAX} chunks")]
    TooLarge,
    /// The consumer stopped accepting chunks.
    #[error("the transfer was cancelled")]
    Cancelled,
}

/// Splits `source` into chunks and passes each one to `emit` in order, followed by the chunk list. Stops if `emit`
/// returns `false`. Memory use is bounded for any file size.
pub(crate) fn split_into_chunks(
    source: impl Read,
    emit: impl FnMut(Chunk) -> bool,
) -> Result<ChunkedContent, ChunkingError> {
    split_with_list_limit(source, LISTED_MAX, emit)
}

/// Implements [`split_into_chunks`] with a configurable maximum number of chunks per list.
fn split_with_list_limit(
    mut source: impl Read,
    max_list_len: usize,
    mut emit: impl FnMut(Chunk) -> bool,
) -> Result<ChunkedContent, ChunkingError> {
    // Most files are tiny, and clearing a large buffer would cost more than reading them.
    let mut larger_sizes = [2 * CHUNK_BYTES_MIN, BUFFER_BYTES].into_iter();
    let mut buffer = vec![0; 4096];
    let mut filled = 0;
    let mut at_eof = false;
    let mut size = 0u64;
    let mut list = Vec::<ChunkRef>::new();
    let mut lists = Vec::new();
    loop {
        while !at_eof && filled < buffer.len() {
            match source.read(&mut buffer[filled..]) {
                Ok(0) => at_eof = true,
                Ok(read) => filled += read,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
        if !at_eof && let Some(larger) = larger_sizes.next() {
            // The file is not small. A larger buffer avoids moving the remaining bytes after every chunk.
            buffer.resize(larger, 0);
            continue;
        }
        let mut start = 0;
        let chunker = FastCDC::with_level(
            &buffer[..filled],
            CHUNK_BYTES_MIN,
            CHUNK_BYTES_AVERAGE,
            CHUNK_BYTES_MAX,
            // This level keeps chunk sizes close to the average. A chunk's size bounds the transfer that a one-byte
            // change in it causes.
            Normalization::Level3,
        );
        // Finding a boundary needs a lookahead of the maximum chunk size.
        while filled - start >= CHUNK_BYTES_MAX || (at_eof && (filled > start || list.is_empty())) {
            // Zeros contain no boundary, so the holes of a sparse file need neither a search nor hashing.
            let (zero_hash, zeros) = zero_chunk();
            let chunk = if buffer[start..filled].starts_with(zeros) {
                Chunk {
                    hash: *zero_hash,
                    bytes: zeros.clone(),
                }
            } else {
                let (_, end) = chunker.cut(start, filled - start);
                let end = if end <= start { filled } else { end };
                Chunk::new(Bytes::copy_from_slice(&buffer[start..end]))
            };
            let end = start + chunk.bytes.len();
            if list.len() == max_list_len {
                if lists.len() + 1 == LISTS_MAX {
                    return Err(ChunkingError::TooLarge);
                }
                lists.push(emit_list(LIST_MAGIC, &std::mem::take(&mut list), &mut emit)?);
            }
            let bytes = u32::try_from(end - start).map_err(|_| ChunkingError::TooLarge)?;
            list.push(ChunkRef {
                hash: chunk.hash,
                bytes,
            });
            size += u64::from(bytes);
            if !emit(chunk) {
                return Err(ChunkingError::Cancelled);
            }
            start = end;
        }
        if at_eof {
            break;
        }
        buffer.copy_within(start..filled, 0);
        filled -= start;
    }
    if let ([only], []) = (&list[..], &lists[..]) {
        let content = only.hash;
        let layout = Layout::Whole;
        return Ok(ChunkedContent { content, layout, size });
    }
    let mut last = emit_list(LIST_MAGIC, &list, &mut emit)?;
    if !lists.is_empty() {
        lists.push(last);
        last = emit_list(LISTS_MAGIC, &lists, &mut emit)?;
    }
    Ok(ChunkedContent {
        content: last.hash,
        layout: Layout::Listed,
        size,
    })
}

/// Encodes a list and passes it to `emit` as a chunk.
fn emit_list(
    magic: &[u8; 4],
    list: &[ChunkRef],
    emit: &mut impl FnMut(Chunk) -> bool,
) -> Result<ChunkRef, ChunkingError> {
    let mut bytes = Vec::with_capacity(magic.len() + list.len() * CHUNK_REF_BYTES);
    bytes.extend_from_slice(magic);
    for chunk_ref in list {
        bytes.extend_from_slice(&chunk_ref.hash.0);
        bytes.extend_from_slice(&chunk_ref.bytes.to_le_bytes());
    }
    let chunk = Chunk::new(bytes.into());
    let chunk_ref = ChunkRef {
        hash: chunk.hash,
        bytes: u32::try_from(chunk.bytes.len()).map_err(|_| ChunkingError::TooLarge)?,
    };
    if emit(chunk) {
        Ok(chunk_ref)
    } else {
        Err(ChunkingError::Cancelled)
    }
}

/// Decodes a list of chunks or a list of lists. Returns `None` if the bytes are neither.
pub(crate) fn decode_any_list(bytes: &[u8]) -> Option<ChunkList> {
    match bytes.strip_prefix(LISTS_MAGIC) {
        Some(lists) => decode_items(lists).map(ChunkList::Lists),
        None => decode_chunk_list(bytes).map(ChunkList::Chunks),
    }
}

/// Decodes a list of chunks. Returns `None` if the bytes are anything else.
pub(crate) fn decode_chunk_list(bytes: &[u8]) -> Option<Vec<ChunkRef>> {
    decode_items(bytes.strip_prefix(LIST_MAGIC)?)
}

fn decode_items(bytes: &[u8]) -> Option<Vec<ChunkRef>> {
    let items = bytes.chunks_exact(CHUNK_REF_BYTES);
    if !items.remainder().is_empty() {
        return None;
    }
    let read = |item: &[u8]| {
        let (hash, bytes) = item.split_first_chunk::<32>()?;
        Some(ChunkRef {
            hash: ContentHash(*hash),
            bytes: u32::from_le_bytes(bytes.try_into().ok()?),
        })
    };
    items.map(read).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split_all(bytes: &[u8]) -> (ChunkedContent, Vec<Chunk>) {
        let mut chunks = Vec::new();
        let chunked = split_into_chunks(bytes, |chunk| {
            chunks.push(chunk);
            true
        });
        (chunked.unwrap(), chunks)
    }

    fn random_bytes(bytes: usize, seed: u64) -> Vec<u8> {
        let mut reader = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
        let mut random_bytes = vec![0; bytes];
        reader.fill(&mut random_bytes);
        random_bytes
    }

    #[test]
    fn zeros_contain_no_chunk_boundary() {
        let zeros = vec![0; 2 * CHUNK_BYTES_MAX];
        let chunker = FastCDC::with_level(
            &zeros,
            CHUNK_BYTES_MIN,
            CHUNK_BYTES_AVERAGE,
            CHUNK_BYTES_MAX,
            Normalization::Level3,
        );
        assert_eq!(chunker.cut(0, zeros.len()).1, zero_chunk().1.len());
    }

    #[test]
    fn small_files_are_one_chunk() {
        for size in [0, 1, CHUNK_BYTES_MIN - 1, CHUNK_BYTES_MIN] {
            let (chunked, chunks) = split_all(&random_bytes(size, 1));
            assert_eq!(
                (chunked.layout, chunks.len(), chunked.size),
                (Layout::Whole, 1, size as u64)
            );
            assert_eq!(chunked.content, chunks[0].hash);
        }
    }

    /// The changed chunks and the chunk list (27 KiB for a 200 MiB file) are sent to two nodes. The total must rarely
    /// exceed 1 MiB.
    #[test]
    fn inserting_one_byte_changes_few_chunks() {
        let mut large = Vec::new();
        for seed in 0..100 {
            let before = random_bytes(6 << 20, seed);
            let mut after = before.clone();
            after.insert(3 << 20, 7);
            let (first, known) = split_all(&before);
            let (_, chunks) = split_all(&after);
            let known: std::collections::HashSet<_> = known.iter().map(|chunk| chunk.hash).collect();
            let new: Vec<usize> = chunks
                .iter()
                .filter(|chunk| !known.contains(&chunk.hash))
                .map(|chunk| chunk.bytes.len())
                .collect();
            assert_eq!(first.layout, Layout::Listed);
            if 2 * (new.iter().sum::<usize>() + (27 << 10)) > 1 << 20 {
                large.push(new);
            }
        }
        assert!(large.len() <= 1, "{large:?}");
    }

    /// Returns content in which every chunk is barely larger than the minimum size.
    fn content_with_small_chunks(chunks: usize) -> Vec<u8> {
        let (_, all) = split_all(&random_bytes(64 << 20, 3));
        let pairs = all[..all.len() - 1].windows(2);
        let smallest = pairs.min_by_key(|pair| pair[0].bytes.len()).unwrap();
        let mut block = smallest[0].bytes.to_vec();
        // The byte after a boundary also determines where the boundary is.
        block[0] = smallest[1].bytes[0];
        block.repeat(chunks)
    }

    #[test]
    fn oversized_chunk_list_is_split_into_several_lists() {
        let bytes = content_with_small_chunks(11);
        let mut emitted = Vec::new();
        let chunked = split_with_list_limit(bytes.as_slice(), 3, |chunk| {
            emitted.push(chunk);
            true
        });
        let chunked = chunked.unwrap();
        assert_eq!((chunked.layout, chunked.size), (Layout::Listed, bytes.len() as u64));
        let bytes_of = |hash| &emitted.iter().find(|chunk| chunk.hash == hash).unwrap().bytes;
        let Some(ChunkList::Lists(lists)) = decode_any_list(bytes_of(chunked.content)) else {
            panic!("a list of lists")
        };
        let all: Vec<ChunkRef> = lists
            .iter()
            .flat_map(|list| decode_chunk_list(bytes_of(list.hash)).unwrap())
            .collect();
        assert_eq!((lists.len(), all.len()), (4, 11));
        let reassembled: Vec<u8> = all
            .iter()
            .flat_map(|chunk_ref| bytes_of(chunk_ref.hash).to_vec())
            .collect();
        assert!(reassembled == bytes);
        // Content that fits into one list gets the same hash as with the default limit.
        let chunked = split_with_list_limit(&bytes[..bytes.len() / 11 * 3], 3, |_| true).unwrap();
        assert_eq!(chunked, split_all(&bytes[..bytes.len() / 11 * 3]).0);
        let rejected = split_with_list_limit(content_with_small_chunks(LISTS_MAX + 1).as_slice(), 1, |_| true);
        assert!(matches!(rejected, Err(ChunkingError::TooLarge)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn chunks_reassemble_to_the_original_file(size in 0usize..(6 << 20), seed: u64, zeros: bool) {
            let bytes = if zeros { vec![0; size] } else { random_bytes(size, seed) };
            let (chunked, chunks) = split_all(&bytes);
            prop_assert_eq!(chunked.size, size as u64);
            let reassembled = match chunked.layout {
                Layout::Whole => chunks[0].bytes.to_vec(),
                Layout::Listed => {
                    let list = decode_chunk_list(&chunks.last().unwrap().bytes).unwrap();
                    prop_assert_eq!(list.len(), chunks.len() - 1);
                    for (chunk_ref, chunk) in list.iter().zip(&chunks) {
                        prop_assert_eq!((chunk_ref.hash, chunk_ref.bytes as usize), (chunk.hash, chunk.bytes.len()));
                    }
                    chunks[..chunks.len() - 1].iter().flat_map(|chunk| chunk.bytes.to_vec()).collect()
                }
            };
            prop_assert!(reassembled == bytes);
            prop_assert_eq!(split_all(&bytes).0, chunked);
        }
    }
}
