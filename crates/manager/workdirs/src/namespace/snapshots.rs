//! Lists the directories of deployments for a snapshot, and restores them from one.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use conclave_filesync::{Listing, parse_path};
use conclave_store::{DirectoryHead, DumpReader, SnapshotJob};
use conclave_trees::{Change, ObjectWriter, Tree, import};

use super::{Location, ResourceTree};
use crate::storage::{DeploymentKey, RESOURCES, Storage, database_error, decode_tree};
use crate::{AREA, Result};

/// The directories of all deployments at the instant of a database dump.
pub struct DumpedDirectories {
    storage: Storage,
    heads: Vec<DirectoryHead>,
}

impl DumpedDirectories {
    /// Returns the entries of each deployment's directories. The iterator blocks.
    pub fn listings(&self) -> impl Iterator<Item = Result<Vec<Listing>>> {
        self.heads.iter().map(|head| self.list(head))
    }

    fn list(&self, dumped: &DirectoryHead) -> Result<Vec<Listing>> {
        let storage = &self.storage;
        let key = DeploymentKey::of(dumped);
        let head = match dumped.mirror.is_migrated {
            true => dumped.clone(),
            // The dump may lack changes that are only in the manifest.
            false => storage.head(&storage.node, &key)?,
        };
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
            unmigrated.try_for_each(|head| storage.find_head(&storage.node, &head.tenant, &head.id).map(drop))
        };
        self.storage.run(migrate).await
    }

    /// Returns the directories that belong to a dump.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn dumped(&self, dump: &DumpReader) -> Result<DumpedDirectories> {
        let heads = dump.directory_heads().await.map_err(database_error)?;
        Ok(DumpedDirectories {
            storage: self.storage.clone(),
            heads,
        })
    }

    /// Replaces the directories of all deployments with those of an unpacked snapshot. This is idempotent.
    ///
    /// # Errors
    /// Fails if the cluster cannot store the files, or if another manager has taken over `job`.
    pub async fn restore_deployments(&self, job: SnapshotJob, unpacked: PathBuf) -> Result<()> {
        let restore = move |storage: &Storage| {
            let heads = storage.query(|| storage.store.directory_heads(None))?;
            heads
                .iter()
                .try_for_each(|head| storage.restore(&job, &DeploymentKey::of(head), &unpacked))
        };
        self.storage.run(restore).await
    }
}

impl Storage {
    /// Replaces a deployment's directories. It reads nothing that it replaces, because that may be damaged.
    fn restore(&self, job: &SnapshotJob, key: &DeploymentKey, unpacked: &Path) -> Result<()> {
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
