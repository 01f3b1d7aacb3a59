//! Combines the measurements of the disk, the file store and the directories into one report.

use std::cmp::Reverse;

use conclave_filesync::{DeploymentSpace, FileInventory, FileSyncError, SpaceReport};
use conclave_status::details::{SpaceCategory, SpaceUse};

use super::Budget;
use super::disk::{DirectorySizes, Disk};
use super::history::History;
use super::policy::{MIN_RELEASE_BYTES, target_free_bytes};
use crate::Result;
use crate::cache::LocalCopy;
use crate::storage::StoredUsage;

/// A node stores a pack twice: as chunks, and in the resource directory.
pub(super) const PACK_COPIES: u64 = 2;
const LISTED_DEPLOYMENTS: usize = 10;

pub(super) struct Measurement {
    pub(super) disk: Disk,
    pub(super) files: FileInventory,
    /// This is empty if `database_error` is set.
    pub(super) stored: StoredUsage,
    pub(super) database_error: Option<FileSyncError>,
    /// The copies that are worth evicting, least recently used first.
    pub(super) idle_copies: Vec<LocalCopy>,
    sizes: DirectorySizes,
}

impl Budget {
    /// Measures the node, and publishes the result for the status. It also works without the database, and blocks.
    pub(super) fn measure(&self) -> Result<Measurement> {
        self.measure_with(self.measure_stored())
    }

    /// Works like [`Self::measure`], with a given measurement of the stored directories.
    pub(super) fn measure_with(&self, stored: Result<StoredUsage>) -> Result<Measurement> {
        let shared = &self.workdirs.shared;
        let data_dir = &shared.node.data_dir;
        let (stored, database_error) = match stored {
            Ok(stored) => (stored, None),
            Err(error) => (StoredUsage::default(), Some(error)),
        };
        let sizes = DirectorySizes::measure(data_dir, &shared.directories);
        let measurement = Measurement {
            files: shared.files.inventory()?,
            stored,
            database_error,
            idle_copies: self.workdirs.idle_copies(MIN_RELEASE_BYTES)?,
            sizes: sizes.map_err(FileSyncError::system("measure", data_dir))?,
            disk: Disk::of(data_dir)?,
        };
        shared.files.set_freeable_bytes(measurement.freeable_bytes());
        let uses = measurement.uses();
        *self.workdirs.space_uses.lock() = uses;
        Ok(measurement)
    }
}

impl Measurement {
    pub(super) fn freeable_bytes(&self) -> u64 {
        self.uses().iter().map(|usage| usage.freeable_bytes).sum()
    }

    fn uses(&self) -> Vec<SpaceUse> {
        let Self {
            files, stored, sizes, ..
        } = self;
        let mut histories = self.histories();
        let history: u64 = histories.iter().map(|history| history.disk_bytes).sum();
        histories.retain(History::is_freeable);
        let freeable_history: u64 = histories.iter().map(|history| history.disk_bytes).sum();
        let packed_history: u64 = stored.deployments.iter().map(|usage| usage.history.packed).sum();
        let outdated_packs = (packed_history + stored.unused_bytes) * PACK_COPIES;
        let unused = files.unused_bytes + stored.unused_bytes * PACK_COPIES;
        let collectable = files.unused_bytes + stored.collectable_bytes * PACK_COPIES;
        let idle_copies: u64 = self.idle_copies.iter().map(|copy| copy.bytes).sum();
        let kept: u64 = sizes.kept.iter().map(|kept| kept.bytes).sum();

        let usage = |category, used_bytes: u64, freeable_bytes: u64| SpaceUse {
            category,
            used_bytes,
            freeable_bytes: freeable_bytes.min(used_bytes),
        };
        let mut uses = vec![
            usage(SpaceCategory::Database, sizes.database, 0),
            usage(
                SpaceCategory::Directories,
                files.pack_bytes.saturating_sub(outdated_packs),
                0,
            ),
            usage(SpaceCategory::Resources, files.resource_bytes, 0),
            usage(SpaceCategory::Snapshots, files.snapshot_bytes, 0),
            usage(SpaceCategory::LocalCopies, sizes.local_copies, idle_copies),
            usage(SpaceCategory::History, history, freeable_history),
            usage(SpaceCategory::Unused, unused, collectable),
            usage(SpaceCategory::Kept, kept + files.quarantined_bytes, 0),
            usage(SpaceCategory::Environments, sizes.environments, 0),
            usage(SpaceCategory::Metrics, sizes.metrics, 0),
        ];
        let known: u64 = uses.iter().map(|usage| usage.used_bytes).sum();
        uses.push(usage(SpaceCategory::Other, self.disk.used.saturating_sub(known), 0));
        uses
    }

    pub(super) fn report(&self, tenant_limit: Option<u64>) -> SpaceReport {
        let mut deployments = Vec::new();
        for usage in &self.stored.deployments {
            deployments.push(DeploymentSpace {
                tenant: usage.key.tenant.clone(),
                id: usage.key.id.clone(),
                current_bytes: usage.current.total,
                history_bytes: usage.history.total,
            });
        }
        deployments.sort_by_key(|deployment| Reverse(deployment.current_bytes + deployment.history_bytes));
        deployments.truncate(LISTED_DEPLOYMENTS);
        let describe = |error| format!("failed to measure the files of deployments: {error}");
        SpaceReport {
            total_bytes: self.disk.total,
            free_bytes: self.disk.free,
            target_free_bytes: target_free_bytes(self.disk.total),
            freed_bytes: None,
            uses: self.uses(),
            tenants: self.tenants(tenant_limit),
            deployments,
            kept: self.sizes.kept.clone(),
            uncommitted: self.sizes.uncommitted.clone(),
            errors: self.database_error.iter().map(describe).collect(),
        }
    }
}
