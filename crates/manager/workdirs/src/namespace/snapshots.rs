//! Lists the directories of deployments for a snapshot, and restores them from one.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use conclave_filesync::{FileSyncError, Listing, parse_path};
use conclave_store::{DirectoryHead, DumpReader, SnapshotJob};
use conclave_trees::{Change, ObjectWriter, Tree, import, write_bundle};

use super::{Location, ResourceTree, SnapshotTrees};
use crate::storage::{DeploymentKey, RESOURCES, Storage, database_error, decode_tree};
use crate::{AREA, Result};

/// The directories of all deployments at the instant of a database dump.
pub struct DumpedDirectories {
    storage: Storage,
    heads: Vec<DirectoryHead>,
    roots: Vec<(DeploymentKey, Tree)>,
}

impl DumpedDirectories {
    fn new(storage: &Storage, mut heads: Vec<DirectoryHead>) -> Result<Self> {
        let mut roots = Vec::new();
        for head in &mut heads {
            let key = DeploymentKey::of(head);
            // The dump may lack changes that are only in the manifest.
            if !head.mirror.is_migrated {
                *head = storage.head(&storage.node, &key)?;
            }
            roots.push((key, decode_tree(&head.tree)?));
        }
        Ok(Self {
            storage: storage.clone(),
            heads,
            roots,
        })
    }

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

    /// Returns the entries of each deployment's directories. The iterator blocks.
    pub fn listings(&self) -> impl Iterator<Item = Result<Vec<Listing>>> {
        self.heads.iter().map(|head| self.list(head))
    }

    fn list(&self, head: &DirectoryHead) -> Result<Vec<Listing>> {
        let storage = &self.storage;
        let key = DeploymentKey::of(head);
        let tree = decode_tree(&head.tree)?;
        let mut listings = Vec::new();
        for mount in key.mounts()? {
            let location = Location {
                quota: conclave_trees::Quota::UNLIMITED,
                head: head.clone(),
                tree,
                public: mount.public,
                in_tree: mount.in_tree,
            };
            listings.extend(location.entry(storage)?);
            listings.extend(location.descendants(storage)?);
        }
        Ok(listings)
    }
}

impl ResourceTree {
    /// Moves every deployment's files from the manifest into the database, so that the next dump refers to them.
    ///
    /// # Errors
    /// Fails if the database or the file store is unavailable.
    pub async fn prepare_dump(&self) -> Result<()> {
        let migrate = |storage: &Storage| {
            let heads = storage.query(|| storage.store.directory_heads(None))?;
            let mut unmigrated = heads.iter().filter(|head| !head.mirror.is_migrated);
            unmigrated.try_for_each(|head| storage.finish_migration(&head.tenant, &head.id))
        };
        self.storage.run(migrate).await
    }

    /// Returns the directories that belong to a dump.
    pub async fn dumped(&self, dump: &DumpReader) -> Result<DumpedDirectories> {
        let heads = dump.directory_heads().await.map_err(database_error)?;
        self.storage
            .run(move |storage| DumpedDirectories::new(storage, heads))
            .await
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
        self.discard_unmigrated(key)?;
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
            self.discard_unmigrated(key)?;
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
