//! Reuses the last measurement of the stored directories while few of them have changed. The functions block.
//!
//! An old measurement only shows that nothing must be released. Every release starts from a new one.

use conclave_filesync::PACKS_DIR;
use conclave_store::DirectoryCounters;

use super::Budget;
use super::policy::MIN_RELEASE_BYTES;
use crate::Result;
use crate::pacing::is_pass_due;
use crate::storage::StoredUsage;

/// A few large commits outdate a measurement if they change the size of all packs by this percentage.
const MAX_PACK_CHANGE_PERCENT: u64 = 10;

#[derive(Clone)]
pub(super) struct CachedUsage {
    sizes: StoredUsage,
    counters: DirectoryCounters,
    pack_bytes: u64,
}

impl Budget {
    /// Reads all stored directories, and caches their sizes.
    pub(super) fn measure_stored(&self) -> Result<StoredUsage> {
        let storage = &self.storage;
        *self.cached_usage.lock() = None;
        let counters = storage.query(|| storage.store.directory_activity())?.current;
        let pack_bytes = self.pack_bytes();
        let usage = storage.measure()?;
        *self.cached_usage.lock() = Some(CachedUsage {
            sizes: usage.sizes_only(),
            counters,
            pack_bytes,
        });
        Ok(usage)
    }

    /// Measures the rest of the node, and expires old resource files. Returns false if the caller must read the stored
    /// directories.
    pub(super) fn maintain_with_cached_usage(&self) -> Result<bool> {
        let storage = &self.storage;
        let Some(cached) = self.cached_usage.lock().clone() else {
            return Ok(false);
        };
        let pack_change = self.pack_bytes().abs_diff(cached.pack_bytes);
        if pack_change > MIN_RELEASE_BYTES.max(cached.pack_bytes / 100 * MAX_PACK_CHANGE_PERCENT) {
            return Ok(false);
        }
        let activity = storage.query(|| storage.store.directory_activity())?;
        if is_pass_due(&activity, cached.counters) {
            return Ok(false);
        }
        let measurement = self.measure_with(Ok(cached.sizes))?;
        if measurement.has_excess_history(self.workdirs.shared.tenant_bytes) {
            return Ok(false);
        }
        if self.enforce_history_limits(&measurement)? {
            storage.wait(storage.files.release_unused_chunks())?;
        }
        Ok(true)
    }

    fn pack_bytes(&self) -> u64 {
        let packs = self.storage.files.list(PACKS_DIR).unwrap_or_default();
        packs
            .iter()
            .filter_map(|pack| pack.entry.file())
            .map(|file| file.size)
            .sum()
    }
}
