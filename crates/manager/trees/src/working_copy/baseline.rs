//! The state in which a working copy and the store last agreed, kept on disk across restarts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;

use conclave_cluster_state::files::FilePath;
use conclave_filesync::FileSyncError;
use conclave_runtime::durable::{self, Durability, FileOptions};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::WorkingCopy;
use super::directory::{Identity, Stamp};
use super::patch::{self, Patch};
use crate::item::{decode_with_attributes, encode_with_attributes};
use crate::{Item, Result};

const FILE: &str = "baseline";
const PATCH_FILE: &str = "baseline-patch";
/// The baseline or the patch of a commit whose outcome is not known yet.
const PENDING_FILE: &str = "pending";
const USAGE_FILE: &str = "usage";
/// The disk space that an entry takes beside its content.
const ENTRY_OVERHEAD_BYTES: u64 = 4096;

/// A path that was synchronized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Synced {
    /// The entry as the store had it.
    #[serde(rename = "entry")]
    pub(super) item: Item,
    /// The local file's metadata at that time. `None` forces the next commit to read the file.
    pub(super) stamp: Option<Stamp>,
}

/// The synchronized paths, relative to the working copy.
pub(super) type SyncedPaths = BTreeMap<FilePath, Synced>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Baseline {
    /// The directory that the stamps were taken in.
    pub(super) directory: Option<Identity>,
    pub(super) paths: SyncedPaths,
    /// A revision that the store had reached when the baseline was saved.
    #[serde(default)]
    pub(super) revision: i64,
    /// The commit that produced the baseline.
    #[serde(default)]
    pub(super) commit: Option<Uuid>,
}

impl Baseline {
    pub(super) fn file_inodes(&self) -> HashSet<u64> {
        let inode = |synced: &Synced| synced.stamp?.file_inode();
        self.paths.values().filter_map(inode).collect()
    }

    /// Returns the link IDs of the files that have several names, by inode.
    pub(super) fn link_ids(&self) -> HashMap<u64, u64> {
        let link = |synced: &Synced| synced.stamp?.file_inode().zip(synced.item.link_id());
        self.paths.values().filter_map(link).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let (mut baseline, trailer) = decode_with_attributes::<Self>(bytes)?;
        for (path, attributes) in trailer {
            let synced = baseline.paths.get_mut(&path).ok_or(ErrorKind::InvalidData)?;
            synced.item.attributes = Some(Arc::new(attributes));
            if synced.stamp.is_some_and(|stamp| stamp.is_directory()) {
                synced.stamp = Some(Stamp::of_stored_directory(&synced.item));
            }
        }
        Ok(baseline)
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let attributes = self.paths.iter().map(|(path, synced)| (path, &synced.item.attributes));
        encode_with_attributes(&mut bytes, self, attributes)?;
        Ok(bytes)
    }

    /// Returns the total size of the files, without their holes.
    pub(super) fn bytes(&self) -> u64 {
        self.paths.values().map(|synced| synced.item.stored_bytes()).sum()
    }
}

/// Reads a file of a baseline. Without it, no file counts as deleted and every difference is a conflict, so nothing is
/// lost.
fn load<T>(path: &Path, decode: impl FnOnce(&[u8]) -> io::Result<T>) -> Option<T> {
    let loaded = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        read => read.and_then(|bytes| decode(&bytes)),
    };
    if let Err(error) = &loaded {
        tracing::warn!(path = %path.display(), %error, "failed to read a sync baseline; comparing all files");
    }
    loaded.ok()
}

fn decode_pending(bytes: &[u8]) -> io::Result<Baseline> {
    if bytes.starts_with(&patch::MAGIC) {
        return Ok(Patch::decode(bytes)?.1);
    }
    Baseline::decode(bytes)
}

fn is_patch(path: &Path) -> io::Result<bool> {
    let mut start = [0; patch::MAGIC.len()];
    std::fs::File::open(path)?.read_exact(&mut start)?;
    Ok(start == patch::MAGIC)
}

/// Returns the approximate disk space of the working copy with this state directory, as of its last synchronization.
pub fn recorded_usage(state_dir: &Path) -> u64 {
    let text = std::fs::read_to_string(state_dir.join(USAGE_FILE));
    // The copies of version 0.3 have no such file.
    let from_baseline = || load(&state_dir.join(FILE), Baseline::decode).map_or(0, |baseline| baseline.bytes());
    text.ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(from_baseline)
}

impl WorkingCopy {
    pub(super) fn load_baseline(&mut self) {
        self.unload();
        let state_dir = &self.options.state_dir;
        let decode = |bytes: &[u8]| Ok((Baseline::decode(bytes)?, Patch::new(bytes)));
        if let Some((mut baseline, mut patch)) = load(&state_dir.join(FILE), decode) {
            load(&state_dir.join(PATCH_FILE), |bytes| {
                patch.apply_saved(bytes, &mut baseline)
            });
            self.baseline = baseline;
            self.patch = Some(patch);
        }
    }

    pub(super) fn stamp_of_baseline(&self) -> [Option<Stamp>; 2] {
        [FILE, PATCH_FILE].map(|name| {
            let stat = rustix::fs::stat(self.options.state_dir.join(name));
            stat.ok().as_ref().map(Stamp::of)
        })
    }

    /// Writes the patch if there is one, and otherwise the whole baseline. It needs no `fsync`, because an older
    /// baseline loses nothing.
    fn write_baseline(&mut self, name: &str) -> Result<()> {
        let state_dir = &self.options.state_dir;
        let path = state_dir.join(name);
        let usage = self.baseline.bytes() + ENTRY_OVERHEAD_BYTES * self.baseline.paths.len() as u64;
        let write = || -> io::Result<Vec<u8>> {
            let bytes = match &self.patch {
                Some(patch) => patch.encode(&self.baseline)?,
                None => self.baseline.encode()?,
            };
            std::fs::create_dir_all(state_dir)?;
            std::fs::write(state_dir.join(USAGE_FILE), usage.to_string())?;
            durable::write_with(&path, &bytes, FileOptions::new(0o600, Durability::Unsynced))?;
            Ok(bytes)
        };
        let bytes = write().map_err(FileSyncError::system("write", &path))?;
        self.patch.get_or_insert_with(|| Patch::new(&bytes));
        Ok(())
    }

    fn remove_state_file(&self, name: &str) -> Result<()> {
        let path = self.options.state_dir.join(name);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(FileSyncError::system("remove", path)),
        }
    }

    pub(crate) fn save_baseline(&mut self) -> Result<()> {
        self.patch = None;
        self.write_baseline(FILE)?;
        self.remove_state_file(PATCH_FILE)?;
        self.baseline_stamp = self.stamp_of_baseline();
        self.is_moved = false;
        Ok(())
    }

    pub(crate) fn is_newer_than(&self, revision: i64) -> bool {
        self.baseline.revision > revision
    }

    /// Notes the store's revision. Returns true if the store has been restored to an earlier one. All local files then
    /// count as uncommitted, so that none is deleted without a copy.
    pub(crate) fn note_revision(&mut self, revision: i64) -> bool {
        let is_restored = self.is_newer_than(revision);
        if is_restored {
            self.replace_baseline(Baseline {
                directory: self.baseline.directory,
                ..Baseline::default()
            });
        }
        self.baseline.revision = revision;
        is_restored
    }

    /// Saves the baseline in memory as the one that applies if this commit is accepted.
    pub(crate) fn prepare(&mut self, commit: Uuid, revision: i64) -> Result<()> {
        self.baseline.commit = Some(commit);
        self.baseline.revision = revision;
        let is_worthwhile = self
            .patch
            .as_ref()
            .is_some_and(|patch| patch.is_worthwhile(&self.baseline));
        if !is_worthwhile {
            self.patch = None;
        }
        self.write_baseline(PENDING_FILE)
    }

    /// Makes the prepared baseline the current one.
    pub(crate) fn confirm(&mut self) -> Result<()> {
        let pending = self.options.state_dir.join(PENDING_FILE);
        let is_patch = is_patch(&pending).map_err(FileSyncError::system("read", &pending))?;
        let name = if is_patch { PATCH_FILE } else { FILE };
        let renamed = durable::publish(&pending, &self.options.state_dir.join(name), Durability::Unsynced);
        renamed.map_err(FileSyncError::system("rename", pending))?;
        if !is_patch {
            self.remove_state_file(PATCH_FILE)?;
        }
        self.baseline_stamp = self.stamp_of_baseline();
        self.is_moved = false;
        Ok(())
    }

    /// Discards the baseline in memory, so that it is read from disk again.
    pub(crate) fn unload(&mut self) {
        self.replace_baseline(Baseline::default());
    }

    pub(crate) fn has_pending_commit(&self) -> bool {
        self.options.state_dir.join(PENDING_FILE).exists()
    }

    /// Completes or undoes an interrupted commit, given the last one that the store has accepted from this node.
    pub(crate) fn resolve_pending_commit(&mut self, accepted: Option<Uuid>) -> Result<()> {
        let pending = self.options.state_dir.join(PENDING_FILE);
        self.unload();
        if accepted.is_some() && load(&pending, decode_pending).is_some_and(|baseline| baseline.commit == accepted) {
            return self.confirm();
        }
        std::fs::remove_file(&pending).map_err(FileSyncError::system("remove", pending))
    }

    /// Deletes the baseline, before the directory itself is deleted.
    pub(crate) fn delete_baseline(&mut self) -> Result<()> {
        self.unload();
        [FILE, PATCH_FILE, USAGE_FILE]
            .iter()
            .try_for_each(|name| self.remove_state_file(name))
    }
}
