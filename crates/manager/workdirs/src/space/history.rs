//! Bounds the previous versions of directories and resource files in bytes and in time. The functions block.

use std::collections::BTreeMap;

use conclave_cluster_state::files::{FilePath, Retention};
use conclave_filesync::{FileSyncError, RetainedVersion, TenantSpace};

use super::Budget;
use super::measurement::{Measurement, PACK_COPIES};
use super::policy::{MIN_RELEASE_BYTES, history_cap, history_limit};
use crate::storage::{DeploymentUsage, RESOURCES_AREA};
use crate::{AREA, Result};

/// The retention period of a resource file's previous version. The garbage collection applies it to directories.
const MAX_AGE_SECONDS: i64 = 30 * 24 * 3600;
/// The top-level directories whose subdirectories are named after tenants.
const TENANT_AREAS: [&str; 5] = [
    "blueprints",
    "uploaded-blueprints",
    "tenant-resources",
    RESOURCES_AREA,
    AREA,
];

/// The previous versions of one deployment, or of one tenant's files in one top-level directory.
pub(super) struct History<'a> {
    /// The name is empty for files that belong to no tenant.
    tenant: String,
    pub(super) bytes: u64,
    /// The space in the file store.
    pub(super) disk_bytes: u64,
    pub(super) versions: Versions<'a>,
}

impl History<'_> {
    pub(super) fn is_freeable(&self) -> bool {
        self.bytes > MIN_RELEASE_BYTES && self.disk_bytes > 0
    }
}

pub(super) enum Versions<'a> {
    Directories(&'a DeploymentUsage),
    /// The versions are sorted newest first.
    Files(Vec<&'a RetainedVersion>),
}

fn tenant_of(path: &FilePath) -> String {
    let text = path.to_string();
    let components: Vec<&str> = text.splitn(3, '/').collect();
    match components[..] {
        [area, tenant, _] if TENANT_AREAS.contains(&area) => tenant.to_owned(),
        _ => String::new(),
    }
}

impl Measurement {
    pub(super) fn histories(&self) -> Vec<History<'_>> {
        let mut histories = Vec::new();
        for deployment in &self.stored.deployments {
            histories.push(History {
                tenant: deployment.key.tenant.clone(),
                bytes: deployment.history.total,
                disk_bytes: deployment.history.packed * PACK_COPIES,
                versions: Versions::Directories(deployment),
            });
        }
        let mut groups: BTreeMap<(String, &[u8]), Vec<&RetainedVersion>> = BTreeMap::new();
        for version in &self.files.history {
            let key = (tenant_of(&version.path), version.path.first_component());
            groups.entry(key).or_default().push(version);
        }
        for ((tenant, _), versions) in groups {
            let bytes = versions.iter().map(|version| version.bytes).sum();
            histories.push(History {
                tenant,
                bytes,
                disk_bytes: bytes,
                versions: Versions::Files(versions),
            });
        }
        histories
    }

    /// Returns whether a tenant exceeds its limit, and has a history that is large enough to be shortened.
    pub(super) fn has_excess_history(&self, tenant_limit: Option<u64>) -> bool {
        let mut exceeding = self.tenants(tenant_limit);
        exceeding.retain(|tenant| tenant.history_bytes > tenant.history_limit_bytes);
        let mut large = self
            .histories()
            .into_iter()
            .filter(|history| history.bytes > MIN_RELEASE_BYTES);
        large.any(|history| exceeding.iter().any(|tenant| tenant.tenant == history.tenant))
    }

    pub(super) fn tenants(&self, tenant_limit: Option<u64>) -> Vec<TenantSpace> {
        let mut tenants: BTreeMap<String, TenantSpace> = BTreeMap::new();
        for history in self.histories() {
            let tenant = tenants.entry(history.tenant).or_default();
            tenant.history_bytes += history.bytes;
            if let Versions::Directories(deployment) = history.versions {
                tenant.current_bytes += deployment.current.total;
            }
        }
        for (name, tenant) in &mut tenants {
            tenant.tenant.clone_from(name);
            tenant.history_limit_bytes = history_limit(tenant_limit, tenant.current_bytes, self.disk.total);
        }
        tenants.into_values().collect()
    }
}

impl Budget {
    /// Releases the versions that are too old, or exceed their tenant's limit. Returns whether there were any.
    pub(super) fn enforce_history_limits(&self, measurement: &Measurement) -> Result<bool> {
        let storage = &self.storage;
        let conditions = storage.query(|| storage.store.history_conditions())?;
        if conditions.is_creating_snapshot {
            return Ok(false);
        }
        let mut has_released = match conditions.now {
            Some(now) => self.expire_file_versions(&measurement.files.history, now)?,
            None => false,
        };
        for tenant in measurement.tenants(self.workdirs.shared.tenant_bytes) {
            if tenant.history_bytes > tenant.history_limit_bytes {
                let mut histories = measurement.histories();
                histories.retain(|history| history.tenant == tenant.tenant);
                has_released |= self.shorten(measurement, histories, tenant.history_limit_bytes)?;
            }
        }
        Ok(has_released)
    }

    /// Releases history of any tenant to gain disk space. Returns whether there was any to release.
    pub(super) fn release_history(&self, measurement: &Measurement, disk_bytes: u64) -> Result<bool> {
        let mut histories = measurement.histories();
        histories.retain(History::is_freeable);
        let total: u64 = histories.iter().map(|history| history.bytes).sum();
        let total_on_disk: u64 = histories.iter().map(|history| history.disk_bytes).sum();
        let remaining_share = total_on_disk.saturating_sub(disk_bytes) as f64 / total_on_disk.max(1) as f64;
        self.shorten(measurement, histories, (total as f64 * remaining_share) as u64)
    }

    fn expire_file_versions(&self, versions: &[RetainedVersion], now: i64) -> Result<bool> {
        let files = &self.storage.files;
        let has_undated = versions.iter().any(|version| version.retention == Retention::Undated);
        if has_undated {
            self.storage.wait(files.date_versions(now))?;
        }
        let is_expired = |version: &&RetainedVersion| match version.retention {
            Retention::Since(start) => now - start > MAX_AGE_SECONDS,
            Retention::Undated | Retention::Released => false,
        };
        self.release_file_versions(versions.iter().filter(is_expired).collect())
    }

    /// Shortens the largest histories until all of them fit into `total` bytes.
    fn shorten(&self, measurement: &Measurement, mut histories: Vec<History<'_>>, total: u64) -> Result<bool> {
        let cap = history_cap(histories.iter().map(|history| history.bytes).collect(), total);
        histories.retain(|history| history.bytes > cap);
        if histories.is_empty() {
            return Ok(false);
        }
        if !self.storage.is_database_current()? {
            return Err(FileSyncError::Unavailable(
                "the database is not known to be current".into(),
            ));
        }
        let mut has_released = false;
        for history in histories {
            match history.versions {
                // A previous version may be the only readable one.
                Versions::Directories(deployment) if !self.is_deployment_intact(&deployment.key)? => {}
                Versions::Directories(deployment) => {
                    let count = self.storage.shorten_history(&measurement.stored, deployment, cap)?;
                    let key = &deployment.key;
                    tracing::info!(
                        key.tenant,
                        deployment = key.id,
                        count,
                        "released previous versions of directories"
                    );
                    has_released = true;
                }
                Versions::Files(versions) => has_released |= self.release_file_versions(beyond_cap(versions, cap))?,
            }
        }
        Ok(has_released)
    }

    fn release_file_versions(&self, versions: Vec<&RetainedVersion>) -> Result<bool> {
        let files = &self.storage.files;
        if versions.is_empty() {
            return Ok(false);
        }
        let mut spare = Vec::new();
        for version in versions {
            if self.is_intact_or_deleted(&version.path)? {
                spare.push(version);
            }
        }
        self.storage.wait(files.release_versions(&spare))?;
        tracing::info!(count = spare.len(), "released previous versions of resource files");
        Ok(!spare.is_empty())
    }
}

/// Returns the versions that do not fit into `cap`. A large version does not displace the older small ones.
fn beyond_cap(versions: Vec<&RetainedVersion>, cap: u64) -> Vec<&RetainedVersion> {
    let mut remaining = cap;
    let mut excess = Vec::new();
    for version in versions {
        match remaining.checked_sub(version.bytes) {
            Some(rest) => remaining = rest,
            None => excess.push(version),
        }
    }
    excess
}
