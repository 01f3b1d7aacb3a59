//! Resolves the chunks of a file from the chunk lists in the store.

use conclave_cluster_state::files::ContentHash;

use super::ChunkStore;
use crate::chunk::{ChunkList, ChunkRef, decode_any_list, decode_chunk_list};

/// The chunks that a file's list references, as far as the locally stored lists reveal them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FileChunks {
    /// The nested lists that the top-level list references, whether or not they are stored locally.
    pub(crate) lists: Vec<ChunkRef>,
    /// The nested lists that are missing locally.
    pub(crate) missing_lists: Vec<ChunkRef>,
    /// The chunks, in file order.
    pub(crate) chunks: Vec<ChunkRef>,
}

impl FileChunks {
    /// Loads the chunk lists of a file. Returns `None` if the top-level list is missing or invalid.
    pub(crate) fn load(store: &ChunkStore, list: ContentHash) -> Option<Self> {
        let lists = match decode_any_list(&store.get(list)?)? {
            ChunkList::Chunks(chunks) => {
                return Some(Self {
                    chunks,
                    ..Self::default()
                });
            }
            ChunkList::Lists(lists) => lists,
        };
        let mut contents = Self::default();
        for list in &lists {
            match store.get(list.hash).and_then(|bytes| decode_chunk_list(&bytes)) {
                Some(chunks) => contents.chunks.extend(chunks),
                None => contents.missing_lists.push(*list),
            }
        }
        contents.lists = lists;
        Some(contents)
    }
}
