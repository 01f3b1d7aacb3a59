//! Finds the chunks that the manifest references, and which of them this node lacks.

use std::collections::HashSet;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::files::{ContentHash, Entry, Layout};

use crate::space::is_retained;
use crate::store::{ChunkStore, FileChunks};

#[derive(Default)]
pub(crate) struct MissingChunks {
    pub(crate) chunks: Vec<(ContentHash, u64)>,
    /// The number of missing chunk lists. The chunks that they reference are unknown.
    pub(crate) lists: usize,
}

pub(crate) struct References {
    pub(crate) chunks: HashSet<ContentHash>,
    /// What current and staged files lack.
    pub(crate) of_current: MissingChunks,
    /// What only previous versions lack. No node may have it, for example after the others were given up.
    pub(crate) of_previous: MissingChunks,
}

impl References {
    /// Collects the chunks that any retained version references. This function blocks.
    pub(crate) fn collect(store: &ChunkStore, state: &ClusterState) -> Self {
        let manifest = state.files();
        let live = manifest.live().values().map(|live| &live.entry);
        let previous = manifest
            .all_previous_versions()
            .filter(|(path, past)| is_retained(path, past))
            .map(|(_, past)| &past.entry);
        let mut chunks = HashSet::new();
        let of_current = add_references(store, live.chain(manifest.staged()), &mut chunks);
        let of_previous = add_references(store, previous, &mut chunks);
        Self {
            chunks,
            of_current,
            of_previous,
        }
    }

    pub(crate) fn missing(&self) -> impl Iterator<Item = &(ContentHash, u64)> {
        self.of_current.chunks.iter().chain(&self.of_previous.chunks)
    }
}

/// Adds the chunks of some entries to `referenced`, and returns those of the added ones that the store lacks.
fn add_references<'a>(
    store: &ChunkStore,
    entries: impl Iterator<Item = &'a Entry>,
    referenced: &mut HashSet<ContentHash>,
) -> MissingChunks {
    let mut missing = MissingChunks::default();
    let mut seen = HashSet::new();
    let mut add_reference = |hash: ContentHash, bytes: u64| {
        if referenced.insert(hash) && !store.has(hash) {
            missing.chunks.push((hash, bytes));
        }
    };
    for file in entries.filter_map(Entry::file) {
        if !seen.insert(file.content) {
            continue;
        }
        match file.layout {
            Layout::Whole => add_reference(file.content, file.size),
            Layout::Listed => {
                add_reference(file.content, file.size / 4096);
                let Some(contents) = FileChunks::load(store, file.content) else {
                    missing.lists += 1;
                    continue;
                };
                missing.lists += contents.missing_lists.len();
                for chunk_ref in contents.lists.iter().chain(&contents.chunks) {
                    add_reference(chunk_ref.hash, chunk_ref.bytes.into());
                }
            }
        }
    }
    missing
}
