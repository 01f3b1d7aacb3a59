//! Runs the check on a backup: on the roots in its recovered database, and on the packs in its target.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use conclave_filesync::{
    ChunkSource, ContentHash, ExternalChunks, FileEntry, FilePath, FileReader, FileSyncError, chunk_hash, parse_path,
    run_blocking,
};
use conclave_runtime::block_on;
use conclave_store::{RecoveredStore, StoreError};
use conclave_trees::{ObjectCheck, ObjectReader};
use tokio::runtime::Handle;

use super::check::{damaged_roots, describe_damage, take_read_batch};
use super::objects::{assemble, keys, pack_path, read_range};
use super::{DeploymentKey, database_error, decode_tree};
use crate::Result;

/// The directories of all deployments in a backup.
pub struct ArchivedDirectories {
    pub database: RecoveredStore,
    /// The files whose chunks have all been read from the target.
    pub intact_files: HashMap<FilePath, FileEntry>,
    pub chunks: Arc<dyn ChunkSource>,
}

fn wait<T>(query: impl Future<Output = std::result::Result<T, StoreError>>) -> Result<T> {
    block_on(&Handle::current(), query)?.map_err(database_error)
}

impl ArchivedDirectories {
    /// Describes the files of deployments that could not be read after a restore.
    ///
    /// # Errors
    /// Fails if the database or the target cannot be read.
    pub async fn damaged_files(self) -> Result<Vec<String>> {
        run_blocking(move || {
            let mut roots = Vec::new();
            for head in wait(self.database.directory_heads())? {
                roots.push((DeploymentKey::of(&head), decode_tree(&head.tree)?));
            }
            let mut damaged = Vec::new();
            for (key, tree) in damaged_roots(&self, &roots)? {
                damaged.extend(describe_damage(&self, &key, tree)?);
            }
            Ok(damaged)
        })
        .await
    }

    fn pack(&self, name: &str) -> Result<Option<&FileEntry>> {
        Ok(self.intact_files.get(&parse_path(pack_path(name))?))
    }
}

impl ObjectReader for ArchivedDirectories {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        let rows = wait(self.database.objects_get(&keys(hashes)))?;
        assemble(hashes, rows, &|name, start, end| {
            let file = self
                .pack(name)?
                .ok_or_else(|| FileSyncError::ContentMissing(pack_path(name)))?;
            let chunks = Box::new(RequiredChunks(Arc::clone(&self.chunks)));
            block_on(&Handle::current(), async {
                let reader = FileReader::open_external(pack_path(name), file.clone(), 0, chunks).await?;
                read_range(&reader, start, end).await
            })?
        })
    }
}

impl ObjectCheck for ArchivedDirectories {
    fn damaged(&self, hashes: &[ContentHash]) -> Result<Vec<ContentHash>> {
        let locations = wait(self.database.objects_locate(&keys(hashes)))?;
        let mut intact: HashSet<Vec<u8>> = HashSet::new();
        let mut unread = Vec::new();
        for location in &locations {
            match &location.pack {
                None => unread.push(location),
                Some(name) => intact.extend(self.pack(name)?.map(|_| location.hash.clone())),
            }
        }
        while !unread.is_empty() {
            let batch = take_read_batch(&mut unread);
            let keys: Vec<&[u8]> = batch.iter().map(|object| object.hash.as_slice()).collect();
            for row in wait(self.database.objects_get(&keys))? {
                if row.content.is_some_and(|content| row.hash == chunk_hash(&content).0) {
                    intact.insert(row.hash);
                }
            }
        }
        let damaged = hashes.iter().filter(|hash| !intact.contains(hash.0.as_slice()));
        Ok(damaged.copied().collect())
    }
}

struct RequiredChunks(Arc<dyn ChunkSource>);

#[async_trait::async_trait]
impl ExternalChunks for RequiredChunks {
    async fn read(&self, hashes: Vec<ContentHash>) -> Result<Vec<Bytes>> {
        let mut chunks = Vec::new();
        for hash in hashes {
            let chunk = self.0.chunk(hash).await?;
            chunks.push(chunk.ok_or_else(|| FileSyncError::ContentMissing(format!("the chunk {hash}")))?);
        }
        Ok(chunks)
    }
}
