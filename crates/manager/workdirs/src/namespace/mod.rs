//! The resource files as clients see them: the manifest, with each deployment's two directories mounted in it.

mod directory_restore;
mod edit;
mod history;
mod rules;
mod snapshot_trees;
mod snapshots;

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use conclave_filesync::{
    DirectoryRestore, Entry, Expected, FileEntry, FilePath, FileReader, FileSyncError, Listing, Namespace, NewFile,
    PreviousVersion, RestorePoint, parse_path,
};
use conclave_runtime::Retry;
use conclave_store::DirectoryHead;
use conclave_trees::Quota;
use conclave_trees::{Content, ContentReader, Entries, ObjectReader, Tree};

use crate::conclusion::is_outage;
use crate::storage::{DeploymentKey, ManifestChunks, RESOURCES_AREA, Storage, database_error, decode_tree, rebase};
use crate::{AREA, Result};
pub use snapshot_trees::SnapshotTrees;
pub use snapshots::DumpedDirectories;

/// The entry of a directory that exists only because a deployment's directory is at or below it.
const IMPLIED_DIRECTORY: Entry = Entry::Directory { mode: 0o755 };
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The versions of trees have higher numbers, and those of the manifest lower ones.
const FIRST_TREE_VERSION: u64 = 1_000_000_000_000;

/// Serves paths for the file server, `conclave files`, operations and snapshots. Cheap to clone.
#[derive(Clone)]
pub struct ResourceTree {
    storage: Storage,
    quota: Quota,
}

/// A path inside one of a deployment's directories.
struct Location {
    head: DirectoryHead,
    tree: Tree,
    public: FilePath,
    in_tree: FilePath,
    quota: Quota,
}

impl Location {
    fn listing(&self, path: FilePath, entry: Entry) -> Listing {
        Listing {
            path,
            entry,
            version: self.head.version.unsigned_abs(),
        }
    }

    fn listings(&self, below: Entries) -> Result<Vec<Listing>> {
        let absolute = |relative: FilePath| parse_path([self.public.as_bytes(), relative.as_bytes()].join(&b'/'));
        below
            .into_iter()
            .map(|(path, item)| Ok(self.listing(absolute(path)?, item.entry)))
            .collect()
    }

    fn entry(&self, storage: &Storage) -> Result<Option<Listing>> {
        let is_implied = self.in_tree.parent().is_none() && !self.tree.is_empty();
        let entry = self
            .tree
            .entry(storage, &self.in_tree)?
            .or(is_implied.then_some(IMPLIED_DIRECTORY));
        Ok(entry.map(|entry| self.listing(self.public.clone(), entry)))
    }

    fn descendants(&self, storage: &Storage) -> Result<Vec<Listing>> {
        self.listings(self.tree.subtree(storage, &self.in_tree)?.entries(storage)?)
    }
}

/// Returns the tenant and the deployment ID that a path begins with, as far as it has them. Returns `None` outside
/// the two top-level directories that contain deployments.
fn scope(path: &FilePath) -> Option<Vec<String>> {
    let mut components = path.as_bytes().split(|byte| *byte == b'/').map(String::from_utf8_lossy);
    let is_in_area = components
        .next()
        .is_some_and(|area| area == AREA || area == RESOURCES_AREA);
    is_in_area.then(|| components.take(2).map(String::from).collect())
}

impl ResourceTree {
    pub(crate) fn new(storage: Storage, quota: Quota) -> Self {
        Self { storage, quota }
    }

    /// Returns the entries below a directory, at every depth. Outside a deployment, it omits those direct children for
    /// which `is_visible` is false.
    ///
    /// # Errors
    /// Fails if the database or the file store is unavailable.
    pub async fn descendants(&self, root: &FilePath, is_visible: impl Fn(&FilePath) -> bool) -> Result<Vec<Listing>> {
        let mut found = Vec::new();
        let mut pending = vec![root.clone()];
        while let Some(directory) = pending.pop() {
            if let Some(location) = self.locate(&directory).await? {
                found.extend(self.storage.run(move |storage| location.descendants(storage)).await?);
                continue;
            }
            let mut children = self.children(Some(&directory)).await?;
            children.retain(|child| directory != *root || is_visible(&child.path));
            for child in children {
                pending.extend(child.entry.is_directory().then(|| child.path.clone()));
                found.push(child);
            }
        }
        Ok(found)
    }

    /// Reads a file into memory for an operation, which waits through an outage. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file is too large, or if no node has its content.
    pub async fn read(&self, path: &str) -> Result<Option<Bytes>> {
        let Ok(path) = parse_path(path) else { return Ok(None) };
        let read = || async { self.open(&path, None).await?.read_to_end().await };
        match Retry::with_interval(RETRY_DELAY).run(read, is_outage).await {
            Err(FileSyncError::NotFound(_)) => Ok(None),
            content => content.map(Some),
        }
    }

    /// Opens a file that was listed earlier, even if it has been replaced since.
    ///
    /// # Errors
    /// [`FileSyncError::NotFound`] if the entry is not a file.
    pub async fn open_listed(&self, listing: &Listing) -> Result<FileReader> {
        let Listing { path, entry, version } = listing;
        let file = entry.file().ok_or_else(|| FileSyncError::NotFound(path.to_string()))?;
        if *version < FIRST_TREE_VERSION {
            return self.storage.files.open_entry(path, file, *version).await;
        }
        FileReader::open_external(path.to_string(), file.clone(), *version, Box::new(self.storage.clone())).await
    }

    /// Passes the content of each listed file to `consume`, which must read it to its end. This needs far fewer
    /// requests than opening the files one by one. It blocks.
    ///
    /// # Errors
    /// Returns the first error of `consume`, or of reading a file.
    pub fn read_each<E: From<FileSyncError>>(
        &self,
        listings: &[Listing],
        mut consume: impl FnMut(&Listing, &FileEntry, &mut dyn Read) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let manifest = ManifestChunks(&self.storage);
        let is_in_manifest = |listing: &Listing| listing.version < FIRST_TREE_VERSION;
        for group in listings.chunk_by(|left, right| is_in_manifest(left) == is_in_manifest(right)) {
            let objects: &dyn ObjectReader = if is_in_manifest(&group[0]) {
                &manifest
            } else {
                &self.storage
            };
            let files = || {
                group
                    .iter()
                    .filter_map(|listing| Some((listing, listing.entry.file()?)))
            };
            let mut reader = ContentReader::new(objects, files().map(|(_, file)| Content::of(file)))?;
            for (listing, file) in files() {
                reader.next(file.size, |source| Ok(consume(listing, file, source)))??;
            }
        }
        Ok(())
    }

    /// Returns the place of a path in a deployment's tree, or `None` if it belongs to the manifest.
    async fn locate(&self, path: &FilePath) -> Result<Option<Location>> {
        let Some(Ok([tenant, id])) = scope(path).map(<[String; 2]>::try_from) else {
            return Ok(None);
        };
        let Some(head) = self.storage.find_head_after_import(&tenant, &id).await? else {
            return Ok(None);
        };
        let mounts = DeploymentKey::of(&head).mounts()?;
        let Some(mount) = mounts.iter().find(|mount| path.is_within(&mount.public)) else {
            return Ok(None);
        };
        Ok(Some(Location {
            tree: decode_tree(&head.tree)?,
            head,
            public: path.clone(),
            quota: self.quota,
            in_tree: rebase(path, &mount.public, &mount.in_tree)?,
        }))
    }

    /// Returns the directories below a path of those deployments that have files.
    async fn mounts_below(&self, path: Option<&FilePath>) -> Result<Vec<FilePath>> {
        let store = &self.storage.store;
        let tenant = match path.map(scope) {
            Some(Some(names)) => names.into_iter().next(),
            // The top level can be listed without the database.
            None if store.is_ready().await => None,
            _ => return Ok(Vec::new()),
        };
        let mut mounts = Vec::new();
        let tenant = tenant.map(Into::into);
        for head in store.directory_heads(tenant.as_ref()).await.map_err(database_error)? {
            if !decode_tree(&head.tree)?.is_empty() {
                mounts.extend(DeploymentKey::of(&head).mounts()?.map(|mount| mount.public));
            }
        }
        mounts.retain(|mount| path.is_none_or(|path| mount.is_within(path)));
        Ok(mounts)
    }
}

fn implied_directory(path: FilePath) -> Listing {
    Listing {
        path,
        entry: IMPLIED_DIRECTORY,
        version: 0,
    }
}

#[async_trait::async_trait]
impl Namespace for ResourceTree {
    async fn entry(&self, path: &FilePath) -> Result<Option<Listing>> {
        if let Some(location) = self.locate(path).await? {
            return self.storage.run(move |storage| location.entry(storage)).await;
        }
        match self.storage.files.entry(path) {
            None if !self.mounts_below(Some(path)).await?.is_empty() => Ok(Some(implied_directory(path.clone()))),
            found => Ok(found),
        }
    }

    async fn children(&self, directory: Option<&FilePath>) -> Result<Vec<Listing>> {
        if let Some(directory) = directory
            && let Some(location) = self.locate(directory).await?
        {
            let list = move |storage: &Storage| {
                let subtree = location.tree.subtree(storage, &location.in_tree)?;
                location.listings(subtree.children(storage)?)
            };
            return self.storage.run(list).await;
        }
        let mut children = BTreeMap::new();
        for mount in self.mounts_below(directory).await? {
            let child = mount
                .ancestors()
                .find(|ancestor| ancestor.parent().as_ref() == directory);
            let child = child.unwrap_or(mount);
            children.insert(child.clone(), implied_directory(child));
        }
        for child in self.storage.files.children(directory).await? {
            children.insert(child.path.clone(), child);
        }
        Ok(children.into_values().collect())
    }

    async fn versions(&self, path: &FilePath) -> Result<Vec<PreviousVersion>> {
        let location = self.locate(path).await?;
        let mut versions = self.storage.files.versions(path)?;
        if let Some(location) = location {
            versions.extend(
                self.storage
                    .run(move |storage| location.previous_versions(storage))
                    .await?,
            );
        }
        Ok(versions)
    }

    async fn open(&self, path: &FilePath, version: Option<u64>) -> Result<FileReader> {
        let listing = match version {
            None => self
                .entry(path)
                .await?
                .ok_or_else(|| FileSyncError::NotFound(path.to_string()))?,
            Some(version) => self.entry_in_version(path, version).await?,
        };
        self.open_listed(&listing).await
    }

    async fn put(&self, path: &FilePath, file: NewFile, expected: Expected) -> Result<u64> {
        self.put_file(path, file, expected).await
    }

    async fn remove(&self, path: &FilePath, expected: Expected) -> Result<u64> {
        self.remove_path(path, expected).await
    }

    async fn restore(&self, path: &FilePath, version: Option<u64>) -> Result<u64> {
        self.restore_version(path, version).await
    }

    async fn restore_directory(&self, path: &FilePath, point: RestorePoint) -> Result<DirectoryRestore> {
        match self.locate_for_change(path).await? {
            Some(location) => {
                self.storage
                    .run(move |storage| location.restore_to(storage, point))
                    .await
            }
            None => self.storage.files.restore_directory(path, point).await,
        }
    }
}
