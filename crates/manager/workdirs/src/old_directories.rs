//! The steps that store one directory of an earlier release as a tree. Only the node's data migrations call them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use conclave_cluster_state::files::Manifest;
use conclave_filesync::{FileSyncError, run_blocking};
use conclave_operations::{Area, Directories, DirectoryName};
use conclave_runtime::Tasks;
use conclave_store::{DirectoryCommit, DirectoryHead, FileOwner};
use conclave_trees::{Conflicts, Content, Entries, ObjectWriter, Purpose, Tree, copy_contents, differences};

use crate::checkout::Extent;
use crate::state_dir::StateDir;
use crate::storage::{DeploymentKey, ManifestChunks, Storage, decode_tree, manifest_copies, manifest_roots, rebase};
use crate::{Result, Workdirs};

/// Access to the directories that earlier releases have left in the manifest and on this node's disk.
pub struct OldDirectories {
    workdirs: Workdirs,
    storage: Storage,
}

/// A working directory on this node whose files an earlier release has not replicated.
pub struct UnstoredDirectory {
    pub name: DirectoryName,
    /// The deployment's row ID, which releases 1 and 2 did not record.
    pub number: Option<i64>,
    /// Whether the directory is a copy of release 3 with uncommitted files, and not the original of release 1 or 2.
    pub is_working_copy: bool,
}

impl OldDirectories {
    /// An import is interrupted when `tasks` stop.
    pub fn new(workdirs: &Workdirs, tasks: &Tasks) -> Self {
        Self {
            workdirs: workdirs.clone(),
            storage: workdirs.storage.until_shutdown(tasks),
        }
    }

    /// Returns the tenant and the ID of each copy in the manifest. It sends no request after its first success.
    pub async fn manifest_copies(&self) -> Result<BTreeSet<(String, String)>> {
        manifest_copies(&self.storage.run(Storage::replayed_manifest).await?)
    }

    /// Resolves when a reader has found a copy in the manifest.
    pub async fn import_requested(&self) {
        self.storage.import_requested.notified().await;
    }

    /// Merges a deployment's copy in the manifest into its tree with one commit, and then deletes the copy. It does
    /// nothing if the deployment does not exist.
    pub async fn import(&self, tenant: String, id: String) -> Result<()> {
        self.storage.run(move |storage| import(storage, &tenant, &id)).await
    }

    pub async fn unstored(&self) -> Result<Vec<UnstoredDirectory>> {
        let directories = Arc::clone(&self.workdirs.shared.directories);
        run_blocking(move || list_unstored(&directories).map_err(FileSyncError::system("list", directories.root())))
            .await
    }

    /// Merges a deployment's local directories into its tree, and returns the warnings. No quota applies, because this
    /// node has the only copy.
    pub async fn adopt(&self, deployment: &FileOwner) -> Result<Vec<String>> {
        let key = DeploymentKey::new(&deployment.tenant, &deployment.id, deployment.row_id);
        let (session, mut warnings) = self.workdirs.open_deployment(&key)?.begin(None).await?;
        let (_, commit_warnings) = session.commit_extent(Purpose::Final, Extent::Unlimited).await?;
        warnings.extend(commit_warnings);
        Ok(warnings)
    }
}

fn import(storage: &Storage, tenant: &str, id: &str) -> Result<()> {
    if storage.store.is_distrusted() {
        return Err(FileSyncError::Unavailable("the database may be outdated".into()));
    }
    let _transfer = storage.files.begin_transfer();
    // The head is read before the manifest, so a commit is rejected if the copy was imported or discarded meanwhile.
    while let Some(head) = storage.stored_head(&storage.node, tenant, id)? {
        if head.mirror.is_migrated {
            return storage.discard_manifest_copy(&DeploymentKey::of(&head));
        }
        storage.wait(storage.files.catch_up())?;
        let manifest = storage.files.manifest();
        if manifest_roots(&manifest, tenant, id)?.is_empty() {
            break;
        }
        let commit = DirectoryCommit {
            is_import: true,
            ..storage.replacement(&head, merge(storage, &head, &manifest)?)
        };
        // The next head shows whether this or another node's commit was accepted.
        let _verdict = storage.query(|| storage.store.directory_commit(&commit))?;
    }
    Ok(())
}

/// Applies the manifest's changes since the last synchronization to the head's tree.
fn merge(storage: &Storage, head: &DirectoryHead, manifest: &Manifest) -> Result<Tree> {
    let mut in_manifest = Entries::new();
    for mount in DeploymentKey::of(head).mounts()? {
        for (path, live) in manifest.tree(&mount.public) {
            in_manifest.insert(rebase(path, &mount.public, &mount.in_tree)?, live.entry.clone().into());
        }
    }
    let synchronized = decode_tree(&head.mirror.mirrored)?.entries(storage)?;
    let changes = differences(&synchronized, &in_manifest);
    let files = changes.iter().filter_map(|change| change.after.as_ref()?.file());
    let contents: Vec<Content> = files.map(Content::of).collect();
    let mut writer = ObjectWriter::new(storage);
    copy_contents(&ManifestChunks(storage), &contents, &mut writer)?;
    let (tree, conflicts) =
        decode_tree(&head.tree)?.apply(&changes, Conflicts::KeepBoth(&storage.node), &mut writer)?;
    for conflict in conflicts {
        tracing::warn!(tenant = %head.tenant, deployment = head.id, conflict, "merged a directory of version 0.3");
    }
    Ok(tree)
}

fn list_unstored(directories: &Directories) -> io::Result<Vec<UnstoredDirectory>> {
    let mut unstored = Vec::new();
    for name in directories.list(Area::Work)? {
        let state = StateDir::of(directories, Area::Work, &name);
        let is_legacy = state.is_legacy();
        if !is_legacy && !state.has_release_3_leftovers() {
            continue;
        }
        let number = directories.number(&name)?;
        // The system directory belongs to no deployment, and is not replicated.
        if number.is_some() || !name.is_system() {
            unstored.push(UnstoredDirectory {
                name,
                number,
                is_working_copy: !is_legacy,
            });
        }
    }
    Ok(unstored)
}
