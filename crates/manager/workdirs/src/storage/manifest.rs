//! Migrates the directories that version 0.3 keeps in the Raft manifest.
//!
//! Until every node is upgraded, the manifest is a mirror: each use of a deployment's head first merges the manifest's
//! changes into the tree, and then writes the tree's changes to the manifest. Afterwards the manifest's copy is merged
//! once more, and deleted.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use conclave_cluster_state::files::{FilesRejection, LinkTarget, Manifest, Step};
use conclave_filesync::{ContentHash, Entry, Expected, FilePath, FileSyncError, parse_path};
use conclave_store::{DirectoryCommit, DirectoryHead, DirectoryMirror};
use conclave_trees::{
    Change, Conflicts, Content, ContentReader, Entries, ObjectReader, ObjectWriter, Tree, copy_contents, differences,
};
use futures::{StreamExt, TryStreamExt};
use serde_json::json;

use super::{DeploymentKey, Storage, decode_tree, rebase};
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
fn remaining_roots(manifest: &Manifest, key: &DeploymentKey) -> Result<Vec<String>> {
    let mut remaining = Vec::new();
    for area in [AREA, super::RESOURCES_AREA] {
        let root = format!("{area}/{}/{}", key.tenant, key.id);
        if manifest.get(&parse_path(&root)?).is_some() {
            remaining.push(root);
        }
    }
    Ok(remaining)
}

fn written_contents(changes: &[Change]) -> Vec<Content> {
    let files = changes.iter().filter_map(|change| change.after.as_ref()?.file());
    files.map(Content::of).collect()
}

impl Storage {
    pub(super) fn may_be_mirrored(&self) -> bool {
        !self.has_final_manifest.load(Ordering::Relaxed)
    }

    /// Writes a deployment's last commit to the manifest, if that is still a mirror.
    pub(crate) fn update_mirror(&self, key: &DeploymentKey) -> Result<()> {
        if self.may_be_mirrored() {
            self.head(&self.node, key)?;
        }
        Ok(())
    }

    /// Deletes a deployment's files from the manifest without reading them, unless the manifest is still a mirror.
    pub(crate) fn discard_unmigrated(&self, key: &DeploymentKey) -> Result<()> {
        let roots = remaining_roots(&self.files.manifest(), key)?;
        if !roots.is_empty() && !self.announce()? && self.is_database_current()? {
            self.wait(self.files.remove_all(&roots))?;
        }
        Ok(())
    }

    /// Migrates all deployments if every node is upgraded, and returns whether that is so.
    pub(crate) fn migrate_all(&self) -> Result<bool> {
        if self.announce()? {
            return Ok(false);
        }
        let manifest = self.files.manifest();
        let areas = [AREA, super::RESOURCES_AREA].into_iter();
        let mut tenants = areas.flat_map(|area| self.files.list(area).unwrap_or_default());
        if tenants.all(|tenant| manifest.children(Some(&tenant.path)).is_empty()) {
            return Ok(true);
        }
        let mut result = Ok(true);
        for head in self.query(|| self.store.directory_heads(None))? {
            // One damaged directory must not hold up the others.
            if !remaining_roots(&manifest, &DeploymentKey::of(&head))?.is_empty() {
                result = self.find_head(&self.node, &head.tenant, &head.id).and(result);
            }
        }
        result
    }

    /// Marks a deployment as migrated, also if it had nothing to migrate, unless the manifest is still a mirror.
    pub(crate) fn finish_migration(&self, tenant: &str, id: &str) -> Result<()> {
        let is_mirrored = self.announce()?;
        while let Some(head) = self.find_head(&self.node, tenant, id)? {
            if is_mirrored || head.mirror.is_migrated {
                break;
            }
            self.record(&head, decode_tree(&head.tree)?, None)?;
        }
        Ok(())
    }

    /// Records that this node is upgraded, and catches up with the manifest. Returns whether it is still a mirror.
    pub(crate) fn announce(&self) -> Result<bool> {
        if !self.may_be_mirrored() {
            return Ok(false);
        }
        let state = self.wait(async { Ok(self.files.consensus().linearizable().await?) })?;
        let members: Vec<String> = state.nodes().values().map(|node| node.name.clone()).collect();
        let is_mirrored = self.query(|| self.store.directories_announce(&self.node, &members))?;
        self.wait(self.files.catch_up())?;
        self.has_final_manifest.fetch_or(!is_mirrored, Ordering::Relaxed);
        Ok(is_mirrored)
    }

    /// Takes one step towards agreement with the manifest. Returns false if `head` must be read again.
    pub(super) fn exchange_with_manifest(&self, head: &DirectoryHead) -> Result<bool> {
        let is_mirrored = self.announce()?;
        let key = DeploymentKey::of(head);
        let manifest = self.files.manifest();
        let roots = remaining_roots(&manifest, &key)?;
        if head.mirror.is_migrated {
            self.discard_unmigrated(&key)?;
            return Ok(true);
        }
        // A deployment that has never been in the manifest has nothing to migrate.
        if !is_mirrored && roots.is_empty() && head.mirror.mirrored.is_null() {
            return Ok(true);
        }
        let mut in_manifest = Entries::new();
        for mount in key.mounts()? {
            for (path, live) in manifest.tree(&mount.public) {
                in_manifest.insert(rebase(path, &mount.public, &mount.in_tree)?, live.entry.clone().into());
            }
        }
        let tree = decode_tree(&head.tree)?;
        // A mirror that has disappeared completely does not mean that the files were deleted.
        let mirrored = if roots.is_empty() {
            Tree::default()
        } else {
            decode_tree(&head.mirror.mirrored)?
        };
        let changes = differences(&mirrored.entries(self)?, &in_manifest);
        if !changes.is_empty() {
            self.import(head, mirrored, &changes)?;
        } else if !is_mirrored {
            self.record(head, tree, None)?;
        } else if tree == mirrored {
            return Ok(true);
        } else if self.export(&key, &manifest, differences(&in_manifest, &tree.entries(self)?))? {
            self.record(head, tree, Some(tree))?;
        }
        Ok(false)
    }

    fn import(&self, head: &DirectoryHead, mirrored: Tree, changes: &[Change]) -> Result<()> {
        let mut writer = ObjectWriter::new(self);
        copy_contents(&ManifestChunks(self), &written_contents(changes), &mut writer)?;
        let (mirrored, _) = mirrored.apply(changes, Conflicts::Overwrite, &mut writer)?;
        let (tree, conflicts) =
            decode_tree(&head.tree)?.apply(changes, Conflicts::KeepBoth(&self.node), &mut writer)?;
        for conflict in conflicts {
            tracing::warn!(
            %head.tenant,
                            deployment = head.id,
                            conflict,
                            "merged a directory of version 0.3"
                        );
        }
        self.record(head, tree, Some(mirrored))
    }

    /// Commits the tree that the manifest holds, or `None` to end the migration. The caller reads the head again, so a
    /// commit that was outdated is repeated.
    fn record(&self, head: &DirectoryHead, tree: Tree, mirrored: Option<Tree>) -> Result<()> {
        let mirror = Some(DirectoryMirror {
            mirrored: json!(mirrored),
            is_migrated: mirrored.is_none(),
        });
        let commit = DirectoryCommit {
            mirror,
            ..self.replacement(head, tree)
        };
        self.query(|| self.store.directory_commit(&commit)).map(drop)
    }

    /// Writes changes to the manifest as version 0.3 does: with a compare-and-set on the deployment's fence entry.
    /// Returns false if another writer came first.
    fn export(&self, key: &DeploymentKey, manifest: &Manifest, changes: Vec<Change>) -> Result<bool> {
        let expected = |path: &FilePath| {
            manifest
                .get(path)
                .map_or(Expected::Nothing, |live| Expected::Version(live.version))
        };
        let fence = parse_path(format!("{AREA}/{}/{}/{}/fence", key.tenant, key.id, key.number))?;
        let writer = format!("{}-{}", self.files.consensus().me(), uuid::Uuid::new_v4().simple());
        let mut steps = vec![Step::Put {
            expected: expected(&fence),
            path: fence,
            entry: Entry::Symlink {
                target: LinkTarget::new(writer),
            },
        }];
        let [work, resources] = key.mounts()?;
        for change in &changes {
            let mount = if change.path.is_within(&work.in_tree) {
                &work
            } else {
                &resources
            };
            let path = rebase(&change.path, &mount.in_tree, &mount.public)?;
            steps.push(match change.after.clone() {
                None => Step::Remove {
                    root: path,
                    expected: Expected::Anything,
                },
                Some(item) => Step::Put {
                    expected: expected(&path),
                    path,
                    entry: item.entry,
                },
            });
        }
        let storage = self.clone();
        let changing = self.files.change(move |store_content| {
            let contents = written_contents(&changes);
            let mut reader = ContentReader::new(&storage, contents.iter().copied())?;
            for content in contents {
                reader.next(content.size, |source| store_content(&work.public, source))?;
            }
            Ok(steps)
        });
        match self.wait(changing) {
            Err(FileSyncError::Conflict(FilesRejection::Unexpected { .. })) => Ok(false),
            changed => changed.map(|_| true),
        }
    }
}
