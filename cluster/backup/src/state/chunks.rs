//! File contents in the backup repository. Each chunk is stored once, under a name that follows from its hash.

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use conclave_cluster_state::files::{ContentHash, FileEntry, FilePath, Layout};
use conclave_filesync::{chunk_hash, listed_chunks};
use conclave_runtime::run_blocking;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use crate::repository::{gunzip, gzip};
use crate::{BackupError, BackupRepository};

/// Maximum number of concurrent requests to the repository.
pub(super) const CONCURRENCY: usize = 16;
const CHUNK_BYTES_MAX: u64 = 8 << 20;

/// Callback for each chunk of a set of files.
pub(super) trait Visitor: Sync {
    /// Returns `None` if the chunk is missing. The content may be empty unless the chunk is a list.
    fn visit(&self, hash: ContentHash, is_list: bool) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>>;
}

/// Visits the chunks of the files. Returns the files that have a missing chunk.
pub(super) async fn walk(
    files: Vec<(FilePath, FileEntry)>,
    visitor: &dyn Visitor,
) -> Result<Vec<FilePath>, BackupError> {
    let contents: HashMap<ContentHash, bool> = files
        .iter()
        .map(|(_, file)| (file.content, file.layout == Layout::Listed))
        .collect();
    // Each chunk is queued with the content that it belongs to.
    let mut queue: Vec<_> = contents
        .into_iter()
        .map(|(content, is_list)| (content, is_list, content))
        .collect();
    let mut running = FuturesUnordered::new();
    let mut incomplete = HashSet::new();
    loop {
        while running.len() < CONCURRENCY
            && let Some((hash, is_list, content)) = queue.pop()
        {
            running.push(async move { (visitor.visit(hash, is_list).await, is_list, content) });
        }
        let Some((visited, is_list, content)) = running.next().await else {
            break;
        };
        match visited?.map(|bytes| is_list.then(|| listed_chunks(&bytes))) {
            Some(None) => {}
            Some(Some(Some((hashes, are_lists)))) => {
                queue.extend(hashes.into_iter().map(|hash| (hash, are_lists, content)))
            }
            None | Some(Some(None)) => drop(incomplete.insert(content)),
        }
    }
    let missing = files.into_iter().filter(|(_, file)| incomplete.contains(&file.content));
    Ok(missing
        .map(|(path, _)| path)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect())
}

/// The name of a chunk in a repository. It is the chunk's hash unless the repository is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ChunkName(ContentHash);

/// The size and the modification time that the target lists for an object.
pub(super) type ObjectStamp = (u64, jiff::Timestamp);

fn object(system_id: &str, name: ChunkName) -> String {
    let name = name.0.to_string();
    format!("{system_id}/chunks/{}/{name}", &name[..2])
}

async fn compress(name: &str, content: Bytes) -> Result<Bytes, BackupError> {
    let compressed = run_blocking(move || gzip(&content)).await;
    Ok(compressed.map_err(BackupError::file("compress", name))?.into())
}

impl BackupRepository {
    pub(super) fn chunk_name(&self, hash: ContentHash) -> ChunkName {
        ChunkName(self.key().map_or(hash, |key| key.chunk_name(hash)))
    }

    pub(super) async fn chunks(&self, system_id: &str) -> Result<HashSet<ChunkName>, BackupError> {
        Ok(self.chunk_stamps(system_id).await?.into_keys().collect())
    }

    pub(super) async fn chunk_stamps(&self, system_id: &str) -> Result<HashMap<ChunkName, ObjectStamp>, BackupError> {
        let objects = self.list(&format!("{system_id}/chunks")).await?;
        let stamps = objects.iter().filter_map(|object| {
            let hash = ContentHash::from_text(object.name.split_once('/')?.1)?;
            Some((ChunkName(hash), (object.bytes, object.modified)))
        });
        Ok(stamps.collect())
    }

    /// Stores a chunk. An existing object stays only if it is intact.
    pub(super) async fn put_chunk(
        &self,
        system_id: &str,
        hash: ContentHash,
        content: Bytes,
    ) -> Result<(), BackupError> {
        let name = object(system_id, self.chunk_name(hash));
        let compressed = compress(&name, content).await?;
        if self.put_if_absent(&name, compressed.clone()).await? || self.chunk(system_id, hash).await?.is_some() {
            return Ok(());
        }
        tracing::warn!(object = name, "a chunk in the backup target is damaged; replacing it");
        self.put_overwrite(&name, compressed).await
    }

    /// Stores a chunk again, so that its object is new.
    pub(super) async fn renew_chunk(
        &self,
        system_id: &str,
        hash: ContentHash,
        content: Bytes,
    ) -> Result<(), BackupError> {
        let name = object(system_id, self.chunk_name(hash));
        self.put_overwrite(&name, compress(&name, content).await?).await
    }

    pub(super) async fn is_chunk_cold(&self, system_id: &str, name: ChunkName) -> bool {
        self.is_cold(&object(system_id, name)).await
    }

    /// Returns a chunk, or `None` if it is missing or damaged.
    pub(super) async fn chunk(&self, system_id: &str, hash: ContentHash) -> Result<Option<Bytes>, BackupError> {
        let Some(stored) = self.get_if_intact(&object(system_id, self.chunk_name(hash))).await? else {
            return Ok(None);
        };
        let verified = run_blocking(move || {
            std::io::Result::Ok(Some(gunzip(&stored, CHUNK_BYTES_MAX)?).filter(|plain| chunk_hash(plain) == hash))
        });
        Ok(verified.await.ok().flatten().map(Bytes::from))
    }

    pub(super) async fn remove_chunk(&self, system_id: &str, name: ChunkName) -> Result<(), BackupError> {
        self.remove(&object(system_id, name)).await
    }
}
