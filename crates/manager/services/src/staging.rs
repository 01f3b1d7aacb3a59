//! Stages a blueprint's files in the replicated resource tree. The files are written before the database row, so that a
//! blueprint never exists without its files.

use std::path::PathBuf;

use conclave_filesync::{Expected, FileSync, FileSyncError, SavedTree};
use conclave_model::{BlueprintId, TenantName};
use conclave_store::StoreError;

use crate::{Error, Result, Services};

/// The files that an upload has written to the resource tree, pending the database commit.
pub(crate) struct StagedFiles {
    /// The previous contents of the paths, for rollback.
    previous: Vec<SavedTree>,
    /// Each path in the resource tree, with the local directory that it was copied from.
    trees: [(String, PathBuf); 2],
    version: u64,
}

pub(crate) fn already_exists_error(tenant: &TenantName, id: &str) -> Error {
    StoreError::Conflict(format!("blueprint with id={id} already exists on tenant `{tenant}`")).into()
}

impl StagedFiles {
    /// Writes the blueprint's unpacked files and its archive in one atomic change, if the blueprint does not exist yet.
    /// Files left by an interrupted upload are replaced. Of two concurrent uploads one is rejected, so their files
    /// never mix.
    pub(crate) async fn stage(
        service: &Services,
        tenant: &TenantName,
        id: &BlueprintId,
        unpacked_dir: PathBuf,
        archive_dir: PathBuf,
    ) -> Result<Self> {
        let trees = [
            (format!("blueprints/{tenant}/{id}"), unpacked_dir),
            (format!("uploaded-blueprints/{tenant}/{id}"), archive_dir),
        ];
        for _attempt in 0..2 {
            let previous = trees.iter().map(|(tree, _)| service.files.save_tree(tree));
            let previous = previous.collect::<Result<Vec<_>, _>>()?;
            // The write below is conditional on the state read above, so it fails if the trees change after this check.
            if service.store.blueprint_exists(tenant, id).await? {
                break;
            }
            let puts = trees.iter().cloned().zip(&previous);
            let puts = puts.map(|((tree, dir), previous)| (tree.into_bytes(), dir, previous.expected()));
            match service.files.put_trees(puts.collect()).await {
                Ok(version) => {
                    return Ok(Self {
                        previous,
                        trees,
                        version,
                    });
                }
                Err(FileSyncError::Conflict(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(already_exists_error(tenant, id))
    }

    /// Returns the content hash of the archive, unless a concurrent upload has overwritten it.
    pub(crate) fn archive_digest(&self, files: &FileSync) -> Option<String> {
        let [_, (archive_dir, _)] = &self.trees;
        let archive = files.list(archive_dir)?.pop()?;
        let digest = archive.entry.file()?.content.to_string();
        (files.entry(archive_dir)?.version == self.version).then_some(digest)
    }

    /// Finalizes the files after the database has accepted this upload. If another upload overwrote them in the
    /// meantime, this writes them again.
    pub(crate) async fn commit(self, files: &FileSync) -> Result<()> {
        let is_ours =
            |(tree, _): &(String, PathBuf)| files.entry(tree).is_some_and(|entry| entry.version == self.version);
        if !self.trees.iter().all(is_ours) {
            let ours = self
                .trees
                .map(|(tree, dir)| (tree.into_bytes(), dir, Expected::Anything));
            files.put_trees(ours.into()).await?;
        }
        Ok(())
    }

    /// Restores the previous contents, unless the paths have been written again since this upload.
    pub(crate) async fn roll_back(self, files: &FileSync) {
        let expected = Expected::Version(self.version);
        let previous = self.previous.into_iter().map(|tree| (tree, expected)).collect();
        if let Err(error) = files.restore_trees(previous).await {
            tracing::warn!(
                trees = ?self.trees.map(|(tree, _)| tree),
                %error,
                "failed to remove the files of a rejected upload"
            );
        }
    }
}
