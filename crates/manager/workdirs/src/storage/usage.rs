//! Measures the stored contents of each deployment, and shortens histories.

use std::collections::{HashMap, HashSet};

use conclave_filesync::{ContentHash, FileSyncError, PACKS_DIR};
use conclave_store::ReplacedVersion;
use conclave_trees::{Tree, mark_reachable};

use super::collection::is_sparse;
use super::{DeploymentKey, Storage, decode_tree};
use crate::Result;

const HASHES_PER_QUERY: usize = 10_000;

/// The stored contents of all deployments. An object that several of them have counts for the oldest.
#[derive(Clone, Default)]
pub(crate) struct StoredUsage {
    pub(crate) deployments: Vec<DeploymentUsage>,
    /// The bytes in packs that no version needs.
    pub(crate) unused_bytes: u64,
    /// The part of the unused bytes that a collection deletes.
    pub(crate) collectable_bytes: u64,
    current_objects: HashSet<ContentHash>,
}

impl StoredUsage {
    /// Returns a small copy without objects and versions, from which no history can be shortened.
    pub(crate) fn sizes_only(&self) -> Self {
        let has_contents = |usage: &&DeploymentUsage| usage.current.total + usage.history.total > 0;
        let without_versions = |usage: &DeploymentUsage| DeploymentUsage {
            key: usage.key.clone(),
            versions: Vec::new(),
            ..*usage
        };
        Self {
            deployments: self
                .deployments
                .iter()
                .filter(has_contents)
                .map(without_versions)
                .collect(),
            current_objects: HashSet::new(),
            ..*self
        }
    }
}

#[derive(Clone)]
pub(crate) struct DeploymentUsage {
    pub(crate) key: DeploymentKey,
    pub(crate) current: ObjectSizes,
    /// The objects that only previous versions have.
    pub(crate) history: ObjectSizes,
    /// The previous versions, newest first.
    versions: Vec<ReplacedVersion>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct ObjectSizes {
    pub(crate) total: u64,
    /// The part that is in packs. The rest is in the database.
    pub(crate) packed: u64,
}

/// The number of needed bytes in each pack.
type PackUsage = HashMap<String, u64>;

fn trees_of(versions: &[ReplacedVersion]) -> Result<Vec<Tree>> {
    versions.iter().map(|version| decode_tree(&version.tree)).collect()
}

impl Storage {
    pub(crate) fn measure(&self) -> Result<StoredUsage> {
        let packs = self.files.list(PACKS_DIR).unwrap_or_default();
        let mut heads = self.query(|| self.store.directory_heads(None))?;
        heads.sort_by_key(|head| head.deployment);
        let mut histories: HashMap<i64, Vec<ReplacedVersion>> = HashMap::new();
        for version in self.query(|| self.store.directory_history())? {
            histories.entry(version.deployment).or_default().push(version);
        }
        let mut usage = StoredUsage::default();
        let mut pack_usage = PackUsage::new();
        for head in &heads {
            let mut objects = self.objects_of(vec![decode_tree(&head.tree)?])?;
            objects.retain(|hash| usage.current_objects.insert(*hash));
            usage.deployments.push(DeploymentUsage {
                key: DeploymentKey::of(head),
                current: self.sizes_of(&objects, &mut pack_usage)?,
                history: ObjectSizes::default(),
                versions: histories.remove(&head.deployment).unwrap_or_default(),
            });
        }
        let mut counted = HashSet::new();
        for deployment in &mut usage.deployments {
            let mut objects = self.objects_of(trees_of(&deployment.versions)?)?;
            objects.retain(|hash| !usage.current_objects.contains(hash) && counted.insert(*hash));
            deployment.history = self.sizes_of(&objects, &mut pack_usage)?;
        }
        for pack in packs {
            let name = String::from_utf8_lossy(pack.path.name());
            let size = pack.entry.file().map_or(0, |file| file.size);
            let used = pack_usage.get(&*name).copied().unwrap_or(0);
            usage.unused_bytes += size.saturating_sub(used);
            if is_sparse(used, size) {
                usage.collectable_bytes += size - used;
            }
        }
        Ok(usage)
    }

    /// Deletes the oldest versions of a deployment until the rest have at most `cap` bytes. Returns their number.
    pub(crate) fn shorten_history(&self, usage: &StoredUsage, deployment: &DeploymentUsage, cap: u64) -> Result<u64> {
        let versions = &deployment.versions;
        // This is a binary search for the number of versions that stay.
        let mut fitting = 0;
        let mut too_many = versions.len();
        while too_many - fitting > 1 {
            let count = usize::midpoint(fitting, too_many);
            let mut objects = self.objects_of(trees_of(&versions[..count])?)?;
            objects.retain(|hash| !usage.current_objects.contains(hash));
            if self.sizes_of(&objects, &mut PackUsage::new())?.total <= cap {
                fitting = count;
            } else {
                too_many = count;
            }
        }
        let Some(newest) = versions.get(fitting) else {
            return Ok(0);
        };
        self.query(|| self.store.directory_history_delete(newest.deployment, newest.version))
    }

    /// Returns the objects of those trees that can be read. Lost contents have their own cause in the status.
    fn objects_of(&self, trees: Vec<Tree>) -> Result<HashSet<ContentHash>> {
        match mark_reachable(self, trees.clone()) {
            Err(FileSyncError::ContentMissing(_)) => {}
            marked => return marked,
        }
        let mut objects = HashSet::new();
        if trees.len() > 1 {
            for tree in trees {
                objects.extend(self.objects_of(vec![tree])?);
            }
        }
        Ok(objects)
    }

    fn sizes_of(&self, objects: &HashSet<ContentHash>, pack_usage: &mut PackUsage) -> Result<ObjectSizes> {
        let keys: Vec<&[u8]> = objects.iter().map(|hash| hash.0.as_slice()).collect();
        let mut sizes = ObjectSizes::default();
        for batch in keys.chunks(HASHES_PER_QUERY) {
            for (pack, bytes) in self.query(|| self.store.objects_sizes(batch))? {
                let bytes = bytes.unsigned_abs();
                sizes.total += bytes;
                if let Some(pack) = pack {
                    sizes.packed += bytes;
                    *pack_usage.entry(pack).or_default() += bytes;
                }
            }
        }
        Ok(sizes)
    }
}
