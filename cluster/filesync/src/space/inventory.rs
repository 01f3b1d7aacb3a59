//! Attributes the stored chunks to current files and previous versions. The functions block.

use std::cmp::Reverse;
use std::collections::HashSet;

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::files::{ContentHash, Entry, FileEntry, FilePath, Layout, Retention};
use imbl::ordmap::DiffItem;
use tokio::runtime::Handle;

use super::{SNAPSHOTS_DIR, is_retained};
use crate::reader::ChunkSources;
use crate::{FileSyncError, PACKS_DIR, listed_chunks};

/// The directory of the files that an accepted database does not account for.
const QUARANTINE_DIR: &[u8] = b"quarantine";

/// The disk space of the file store on this node. A current file counts as chunks and in the resource directory.
#[derive(Debug, Default)]
pub struct FileInventory {
    pub pack_bytes: u64,
    pub snapshot_bytes: u64,
    pub quarantined_bytes: u64,
    /// The space of all other current files.
    pub resource_bytes: u64,
    /// The space of the chunks that no retained version refers to.
    pub unused_bytes: u64,
    /// The previous versions, newest first.
    pub history: Vec<RetainedVersion>,
}

/// A previous version whose contents the store keeps.
#[derive(Debug, Clone)]
pub struct RetainedVersion {
    pub path: FilePath,
    /// The manifest version that replaced or removed the entry.
    pub until: u64,
    pub retention: Retention,
    /// The size of the chunks that no current file and no newer version has.
    pub bytes: u64,
}

struct ChunkWalk<'a> {
    sources: &'a ChunkSources,
    visited: HashSet<(ContentHash, Layout)>,
    chunks: HashSet<ContentHash>,
    /// The size of those of the chunks that this node has.
    bytes: u64,
    /// The first current file with a chunk list that no node has provided.
    unreadable: Option<FilePath>,
}

impl<'a> ChunkWalk<'a> {
    fn new(sources: &'a ChunkSources) -> Self {
        Self {
            sources,
            visited: HashSet::new(),
            chunks: HashSet::new(),
            bytes: 0,
            unreadable: None,
        }
    }

    /// Adds the chunks of a file, and returns whether all its lists were readable. Missing lists are read from the
    /// other nodes, because a full node cannot store them.
    fn add(&mut self, file: &FileEntry) -> Result<bool, FileSyncError> {
        if !self.visited.insert((file.content, file.layout)) {
            return Ok(true);
        }
        let mut is_complete = true;
        let mut pending = vec![(file.content, file.layout == Layout::Listed)];
        while let Some((hash, is_list)) = pending.pop() {
            if self.chunks.insert(hash) {
                self.bytes += self.sources.store.stored_bytes(hash);
            }
            if !is_list {
                continue;
            }
            let list = match self.sources.store.get(hash) {
                None => conclave_runtime::block_on(&Handle::current(), self.sources.load(hash))??,
                local => local,
            };
            match list.and_then(|list| listed_chunks(&list)) {
                Some((hashes, are_lists)) => pending.extend(hashes.into_iter().map(|hash| (hash, are_lists))),
                None => is_complete = false,
            }
        }
        Ok(is_complete)
    }

    fn add_state(&mut self, state: &ClusterState) -> Result<FileInventory, FileSyncError> {
        let manifest = state.files();
        let mut inventory = FileInventory::default();
        for (path, live) in manifest.live() {
            let Some(file) = live.entry.file() else { continue };
            let before = self.bytes;
            if !self.add(file)? {
                self.unreadable.get_or_insert_with(|| path.clone());
            }
            let total = match path.first_component() {
                area if area == PACKS_DIR.as_bytes() => &mut inventory.pack_bytes,
                area if area == SNAPSHOTS_DIR.as_bytes() => &mut inventory.snapshot_bytes,
                QUARANTINE_DIR => &mut inventory.quarantined_bytes,
                _ => &mut inventory.resource_bytes,
            };
            *total += self.bytes - before;
            if self.sources.store.has(file.content) {
                *total += file.size;
            }
        }
        for file in manifest.staged().filter_map(Entry::file) {
            self.add(file)?;
        }
        let mut versions = Vec::from_iter(manifest.all_previous_versions());
        versions.retain(|(path, past)| is_retained(path, past));
        versions.sort_by_key(|(_, past)| Reverse(past.until));
        for (path, past) in versions {
            let Some(file) = past.entry.file() else { continue };
            let before = self.bytes;
            self.add(file)?;
            inventory.history.push(RetainedVersion {
                path: path.clone(),
                until: past.until,
                retention: past.retention,
                bytes: self.bytes - before,
            });
        }
        let (_, stored_bytes) = self.sources.store.totals();
        inventory.unused_bytes = stored_bytes.saturating_sub(self.bytes);
        Ok(inventory)
    }
}

pub(super) fn measure(sources: &ChunkSources, state: &ClusterState) -> Result<FileInventory, FileSyncError> {
    ChunkWalk::new(sources).add_state(state)
}

/// Returns the chunks of all retained versions, and of the files in pinned states.
pub(super) fn needed_chunks(
    sources: &ChunkSources,
    state: &ClusterState,
) -> Result<HashSet<ContentHash>, FileSyncError> {
    let mut walk = ChunkWalk::new(sources);
    walk.add_state(state)?;
    if let Some(path) = &walk.unreadable {
        return Err(FileSyncError::ContentMissing(path.to_string()));
    }
    for pinned in sources.store.activity().pinned_states() {
        for difference in state.files().live().diff(pinned.files().live()) {
            if let DiffItem::Add(_, live) | DiffItem::Update { new: (_, live), .. } = difference
                && let Some(file) = live.entry.file()
            {
                walk.add(file)?;
            }
        }
    }
    Ok(walk.chunks)
}
