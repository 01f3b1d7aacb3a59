//! Access to single chunks, for backups and for other stores that use the same content format.

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use conclave_cluster_state::files::{ContentHash, Layout};
use conclave_runtime::RESERVE_BYTES;

use crate::FileSyncError;
use crate::chunk::{Chunk, ChunkList, ChunkingError, decode_any_list, hash_of, split_into_chunks};
use crate::store::ChunkStore;
use crate::tree::restrict_to_owner;

/// Returns the hash of a chunk.
pub fn chunk_hash(content: &[u8]) -> ContentHash {
    hash_of(content)
}

/// Passes the chunks of `source` to `emit`, followed by their lists. Returns the content's hash, layout and size.
///
/// # Errors
/// Fails if `source` cannot be read, or if `emit` returns false.
pub fn split_content(
    source: &mut dyn Read,
    emit: &mut dyn FnMut(ContentHash, Bytes) -> bool,
) -> io::Result<(ContentHash, Layout, u64)> {
    match split_into_chunks(source, |chunk| emit(chunk.hash, chunk.bytes)) {
        Ok(chunked) => Ok((chunked.content, chunked.layout, chunked.size)),
        Err(ChunkingError::Read(error)) => Err(error),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Returns the hashes in a chunk list, and whether they refer to further lists. Returns `None` if the chunk is not a
/// list.
pub fn listed_chunks(list: &[u8]) -> Option<(Vec<ContentHash>, bool)> {
    let (chunk_refs, are_lists) = match decode_any_list(list)? {
        ChunkList::Chunks(chunks) => (chunks, false),
        ChunkList::Lists(lists) => (lists, true),
    };
    Some((chunk_refs.iter().map(|chunk| chunk.hash).collect(), are_lists))
}

/// The chunk store of a node that is not running. The methods block.
#[derive(Clone)]
pub struct StoppedChunkStore(ChunkStore);

impl StoppedChunkStore {
    /// Opens the store in a data directory, and creates it if needed.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn open(data_dir: &Path) -> Result<Self, FileSyncError> {
        let dir = data_dir.join("files");
        std::fs::create_dir_all(&dir).map_err(FileSyncError::system("create", &dir))?;
        restrict_to_owner(&dir)?;
        ChunkStore::open(&dir, RESERVE_BYTES).map(Self)
    }

    /// Returns a chunk, unless it is missing or damaged.
    pub fn get(&self, hash: ContentHash) -> Option<Bytes> {
        self.0.get(hash)
    }

    /// Stores chunks durably.
    ///
    /// # Errors
    /// When the disk is full or fails.
    pub fn put(&self, chunks: Vec<Bytes>) -> Result<(), FileSyncError> {
        let chunks: Vec<Chunk> = chunks.into_iter().map(Chunk::new).collect();
        self.0.put(&chunks).map(drop)
    }
}
