//! Access to single chunks, for backups.

use std::path::Path;

use bytes::Bytes;
use conclave_cluster_state::files::ContentHash;
use conclave_runtime::RESERVE_BYTES;

use crate::FileSyncError;
use crate::chunk::{Chunk, ChunkList, decode_any_list, hash_of};
use crate::store::ChunkStore;
use crate::tree::restrict_to_owner;

/// Returns the hash of a chunk.
pub fn chunk_hash(content: &[u8]) -> ContentHash {
    hash_of(content)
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
