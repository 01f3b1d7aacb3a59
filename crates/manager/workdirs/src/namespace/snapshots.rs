//! Lists the directories of deployments for a snapshot, and restores them from one.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use conclave_filesync::{FileSyncError, parse_path};
use conclave_store::{DirectoryHead, DumpReader, SnapshotJob};
use conclave_trees::{Change, ObjectWriter, Tree, import, write_bundle};

use super::{ResourceTree, SnapshotTrees};
use crate::storage::{DeploymentKey, RESOURCES, Storage, database_error, decode_tree, manifest_copies};
use crate::{AREA, Result};

/// The directories of all deployments at the instant of a database dump.
pub struct DumpedDirectories {
    storage: Storage,
    roots: Vec<(DeploymentKey, Tree)>,
}

impl DumpedDirectories {
    /// Returns the content of [`SnapshotTrees::ROOTS_FILE`].
    pub fn encode_roots(&self) -> String {
        serde_json::json!(self.roots).to_string()
    }

    /// Passes the content of [`SnapshotTrees::OBJECTS_FILE`] to `write`. This function blocks.
    ///
    /// # Errors
    /// Returns the first error of `write`, or of reading an object.
    pub fn write_objects<E: From<FileSyncError>>(
        &self,
        write: impl FnMut(&[u8]) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let trees = self.roots.iter().map(|(_, tree)| *tree).collect();
        write_bundle(&self.storage, trees, write)
    }
}

impl ResourceTree {
    /// Checks that the next dump refers to the files of every deployment.
    ///
    /// # Errors
    /// Fails while the directories of a deployment have not been imported from the manifest.
    pub async fn prepare_dump(&self) -> Result<()> {
        let manifest = self.storage.run(Storage::replayed_manifest).await?;
        for (tenant, id) in manifest_copies(&manifest)? {
            self.storage.find_head_after_import(&tenant, &id).await?;
        }
        Ok(())
    }

    /// Returns the directories that belong to a dump.
    pub async fn dumped(&self, dump: &DumpReader) -> Result<DumpedDirectories> {
        let mut roots = Vec::new();
        for head in dump.directory_heads().await.map_err(database_error)? {
            roots.push((DeploymentKey::of(&head), decode_tree(&head.tree)?));
        }
        Ok(DumpedDirectories {
            storage: self.storage.clone(),
            roots,
        })
    }

    /// Replaces the directories of all deployments with those of an unpacked snapshot. Without `trees`, they are
    /// plain files below `unpacked`. This is idempotent.
    ///
    /// # Errors
    /// Fails if the cluster cannot store the files, or if another manager has taken over `job`.
    pub async fn restore_deployments(
        &self,
        job: SnapshotJob,
        unpacked: PathBuf,
        trees: Option<SnapshotTrees>,
    ) -> Result<()> {
        let restore = move |storage: &Storage| {
            let _transfer = storage.files.begin_transfer();
            let heads = storage.query(|| storage.store.directory_heads(None))?;
            heads.iter().map(DeploymentKey::of).try_for_each(|key| match &trees {
                Some(trees) => storage.restore_tree(&job, &key, trees),
                None => storage.restore_plain_files(&job, &key, &unpacked),
            })
        };
        self.storage.run(restore).await
    }
}

impl Storage {
    /// Replaces a deployment's directories. It reads nothing that it replaces, because that may be damaged.
    fn restore_tree(&self, job: &SnapshotJob, key: &DeploymentKey, trees: &SnapshotTrees) -> Result<()> {
        self.discard_manifest_copy(key)?;
        let head = self.head(&self.node, key)?;
        let mut writer = ObjectWriter::new(self);
        let tree = trees.copy(key, &mut writer)?;
        if tree == decode_tree(&head.tree)? {
            return Ok(());
        }
        let base = |_: &DirectoryHead| {
            // The job is checked after the head was read, so a manager that has lost it cannot overwrite later changes.
            self.query(|| self.store.snapshot_job_status(job))?;
            Ok(tree)
        };
        self.edit(&head, &[], None, &mut writer, base).map(drop)
    }

    /// Works like [`Self::restore_tree`], for a snapshot of Cloudify or of version 0.4 and earlier.
    fn restore_plain_files(&self, job: &SnapshotJob, key: &DeploymentKey, unpacked: &Path) -> Result<()> {
        // Snapshots of releases 1 and 2 have no working directories, and must not delete the existing ones.
        let is_complete = unpacked.join(AREA).exists();
        if is_complete {
            self.discard_manifest_copy(key)?;
        }
        let head = self.head(&self.node, key)?;
        let mut writer = ObjectWriter::new(self);
        let mut changes = Vec::new();
        for mount in key.mounts()? {
            let source = unpacked.join(OsStr::from_bytes(mount.public.as_bytes()));
            if source.is_dir() {
                changes.extend(import(&source, &mount.in_tree, &mut writer)?);
            }
        }
        if changes.is_empty() && decode_tree(&head.tree)?.is_empty() {
            return Ok(());
        }
        changes.push(Change {
            path: parse_path(RESOURCES)?,
            before: None,
            after: None,
        });
        let base = |head: &DirectoryHead| {
            // The job is checked after the head was read, so a manager that has lost it cannot overwrite later changes.
            self.query(|| self.store.snapshot_job_status(job))?;
            if is_complete {
                Ok(Tree::default())
            } else {
                decode_tree(&head.tree)
            }
        };
        self.edit(&head, &changes, None, &mut writer, base).map(drop)
    }
}
