//! Removes archived files. Nothing here writes to the repository, so it also works when the repository is full.
//!
//! Only the state archiver may use this module, because its writer caches the list of the repository's chunks.

use std::collections::HashSet;

use bytes::Bytes;
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::files::{ContentHash, FileEntry, FilePath};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use super::chunks::{CONCURRENCY, ChunkName, Visitor, walk};
use super::keys;
use super::record::{Change, RecordName};
use crate::{BackupError, BackupRepository, Manifest};

/// Returns the records up to the first one after a backup.
pub(super) fn records_until<'a>(records: &'a [RecordName], backup: &Manifest) -> &'a [RecordName] {
    let end = backup.last_segment().end();
    let end = if backup.has_database() { end } else { backup.end_lsn };
    let is_later = |name: &RecordName| (name.timeline, name.position.lsn) >= (backup.timeline, end);
    match records.iter().position(is_later) {
        Some(index) => &records[..=index],
        None => records,
    }
}

pub(super) fn current_files(state: &ClusterState) -> Vec<(FilePath, FileEntry)> {
    let live = state.files().live().iter();
    live.filter_map(|(path, live)| Some((path.clone(), live.entry.file()?.clone())))
        .collect()
}

/// The archived files of one database.
#[derive(Clone, Copy)]
pub(super) struct Pruner<'a> {
    pub(super) repository: &'a BackupRepository,
    pub(super) system_id: &'a str,
}

impl Pruner<'_> {
    /// Returns the stored chunks that neither the records nor the files need.
    pub(super) async fn unused_chunks(
        self,
        records: &[RecordName],
        mut files: Vec<(FilePath, FileEntry)>,
    ) -> Result<HashSet<ChunkName>, BackupError> {
        for name in records {
            let changes = self.repository.record(self.system_id, name).await?;
            files.extend(changes.iter().flat_map(Change::contents));
        }
        let finder = UnusedChunkFinder {
            pruner: self,
            unused: Mutex::new(self.repository.chunks(self.system_id).await?),
        };
        walk(files, &finder).await?;
        Ok(finder.unused.into_inner())
    }

    /// Removes chunks, and the `old` records with their keys. The records go last, so that the next attempt repeats an
    /// interrupted pass.
    pub(super) async fn remove(
        self,
        chunks: HashSet<ChunkName>,
        old: &[RecordName],
        kept: &[RecordName],
    ) -> Result<(), BackupError> {
        let count = chunks.len();
        let removals = stream::iter(chunks).map(|name| self.repository.remove_chunk(self.system_id, name));
        removals.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        if !kept.is_empty() {
            keys::prune(self.repository, self.system_id, kept).await?;
        }
        for name in old {
            self.repository.remove(&name.object(self.system_id)).await?;
        }
        tracing::info!(
            records = old.len(),
            chunks = count,
            "removed archived files that no backup needs"
        );
        Ok(())
    }

    /// Removes all keys, and all WAL except that of the primary's timeline from `first_kept` on.
    pub(super) async fn remove_wal_and_keys(self, timeline: u32, first_kept: Lsn) -> Result<(), BackupError> {
        let contents = self.repository.listing(self.system_id).await?;
        for segment in contents.inventory.segments {
            if segment.timeline < timeline || segment.end() <= first_kept {
                self.repository.remove_segment(self.system_id, segment).await?;
            }
        }
        // The next writer numbers its keys from zero, so remaining ones would look newer.
        for name in keys::objects(self.repository, self.system_id).await? {
            self.repository.remove(&name).await?;
        }
        Ok(())
    }
}

/// Removes each visited chunk from a set.
struct UnusedChunkFinder<'a> {
    pruner: Pruner<'a>,
    unused: Mutex<HashSet<ChunkName>>,
}

impl Visitor for UnusedChunkFinder<'_> {
    fn visit(&self, hash: ContentHash, is_list: bool) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        let Pruner { repository, system_id } = self.pruner;
        self.unused.lock().remove(&repository.chunk_name(hash));
        Box::pin(async move {
            match is_list {
                true => repository.chunk(system_id, hash).await,
                false => Ok(Some(Bytes::new())),
            }
        })
    }
}
