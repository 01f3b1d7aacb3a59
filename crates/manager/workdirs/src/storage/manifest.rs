//! Reads files from the Raft manifest, and finds the directories of deployments that version 0.3 kept there.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use conclave_cluster_state::files::Manifest;
use conclave_filesync::{ContentHash, FilePath, FileSyncError, parse_path};
use conclave_trees::{Entries, ObjectReader};
use futures::{StreamExt, TryStreamExt};

use super::{DeploymentKey, RESOURCES_AREA, Storage};
use crate::{AREA, Result};

const CONCURRENT_READS: usize = 8;

/// Reads the contents of manifest entries. They have the same format as those of trees.
pub(crate) struct ManifestChunks<'a>(pub(crate) &'a Storage);

impl ObjectReader for ManifestChunks<'_> {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        let read = async |hash: &ContentHash| {
            let chunk = self.0.files.read_chunk(*hash).await?;
            chunk.ok_or_else(|| FileSyncError::ContentMissing(format!("the chunk {hash}")))
        };
        self.0.wait(
            futures::stream::iter(hashes)
                .map(read)
                .buffered(CONCURRENT_READS)
                .try_collect(),
        )
    }
}

/// Returns the entries below a directory of the manifest, by relative path.
pub(crate) fn manifest_entries(manifest: &Manifest, root: &FilePath) -> Result<Entries> {
    let prefix = root.as_bytes().len() + 1;
    let below = manifest.tree(root).filter(|(path, _)| *path != root);
    below
        .map(|(path, live)| Ok((parse_path(&path.as_bytes()[prefix..])?, live.entry.clone().into())))
        .collect()
}

/// Returns the directories that a deployment still has in the manifest.
pub(crate) fn manifest_roots(manifest: &Manifest, tenant: &str, id: &str) -> Result<Vec<String>> {
    let mut roots = Vec::new();
    for area in [AREA, RESOURCES_AREA] {
        let root = format!("{area}/{tenant}/{id}");
        if manifest.get(&parse_path(&root)?).is_some() {
            roots.push(root);
        }
    }
    Ok(roots)
}

/// Returns the tenant and the ID of each deployment that has directories in the manifest. It may not exist.
pub(crate) fn manifest_copies(manifest: &Manifest) -> Result<BTreeSet<(String, String)>> {
    let name = |path: &FilePath| String::from_utf8_lossy(path.name()).into_owned();
    let mut copies = BTreeSet::new();
    for area in [AREA, RESOURCES_AREA] {
        for (tenant, _) in manifest.children(Some(&parse_path(area)?)) {
            for (deployment, _) in manifest.children(Some(tenant)) {
                copies.insert((name(tenant), name(deployment)));
            }
        }
    }
    Ok(copies)
}

impl Storage {
    /// Returns a manifest that has everything that was committed before this node started.
    pub(crate) fn replayed_manifest(&self) -> Result<Manifest> {
        if !self.has_replayed_manifest.load(Ordering::Acquire) {
            self.wait(self.files.catch_up())?;
            self.has_replayed_manifest.store(true, Ordering::Release);
        }
        Ok(self.files.manifest())
    }

    /// Deletes a deployment's directories from the manifest without reading them.
    pub(crate) fn discard_manifest_copy(&self, key: &DeploymentKey) -> Result<()> {
        let roots = manifest_roots(&self.replayed_manifest()?, &key.tenant, &key.id)?;
        if roots.is_empty() || !self.is_database_current()? {
            return Ok(());
        }
        self.wait(self.files.remove_all(&roots))?;
        // Another node may be importing the copy, and must not bring its files back.
        self.query(|| self.store.directory_settle(key.number))
    }
}
