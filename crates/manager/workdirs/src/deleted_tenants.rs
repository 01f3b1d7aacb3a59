//! Ends a deleted tenant's processes on this node, and removes its files.
//!
//! A node knows tenants only by name, and may have been down while one was deleted and another took its name. It
//! therefore records the [unique key](conclave_store::Store::tenant_unique_keys) of the tenant that it has run code
//! for, and compares that with the database: periodically, and before it runs code under the name again.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use conclave_filesync::{FileSyncError, run_blocking};
use conclave_operations::{DEFAULT_TENANT, Directories};
use conclave_runtime::job::{Round, RoundResult, Work};
use conclave_runtime::{KeyedSemaphore, Tasks};
use parking_lot::Mutex;

use crate::jobs::maintenance_job;
use crate::storage::database_error;
use crate::{Result, Workdirs};

const INTERVAL: Duration = Duration::from_secs(5);
/// The key of a name that no tenant has.
const NO_TENANT: &str = "";

/// Ends a deleted tenant's processes, and removes what other components keep under its name. It may block.
pub type ReleaseTenant = Box<dyn Fn(&str) -> io::Result<()> + Send + Sync>;

pub(crate) struct TenantChecks {
    locks: KeyedSemaphore<String>,
    /// The newest deployment for which each tenant was checked. A later tenant with the name has only newer ones.
    newest_deployments: Mutex<HashMap<String, i64>>,
}

impl Default for TenantChecks {
    fn default() -> Self {
        Self {
            locks: KeyedSemaphore::new(1),
            newest_deployments: Mutex::default(),
        }
    }
}

/// Returns whether the files and processes under a name belong to a deleted tenant. Release 0.6 recorded no keys.
fn has_leftovers(recorded: Option<&str>, current: &str) -> bool {
    match recorded {
        None => current == NO_TENANT,
        Some(recorded) => recorded != NO_TENANT && recorded != current,
    }
}

/// Returns the recorded keys of the names whose tenants may have been deleted.
fn recorded_keys(directories: &Directories) -> io::Result<HashMap<String, Option<String>>> {
    let mut keys = HashMap::new();
    for tenant in directories.tenants()? {
        let key = directories.tenant_key(&tenant)?;
        if tenant != DEFAULT_TENANT && key.as_deref() != Some(NO_TENANT) {
            keys.insert(tenant, key);
        }
    }
    Ok(keys)
}

struct TenantCleanup(Workdirs);

impl Work for TenantCleanup {
    async fn round(&mut self) -> RoundResult {
        let workdirs = &self.0;
        let store = &workdirs.shared.store;
        let recorded = workdirs.with_directories("list the tenants in", recorded_keys).await?;
        if recorded.is_empty() {
            return Ok(Round::Done);
        }
        if store.is_distrusted() {
            return Ok(Round::NotDue);
        }
        let names: Vec<&str> = recorded.keys().map(String::as_str).collect();
        let current = store.tenant_unique_keys(&names).await.map_err(database_error)?;
        let mut outcome = Ok(Round::Done);
        for (tenant, key) in &recorded {
            let is_unchanged = key.is_some() && key.as_ref() == current.get(tenant);
            if !is_unchanged && let Err(error) = workdirs.admit_tenant(tenant).await {
                tracing::warn!(tenant, %error, "failed to clean up after a deleted tenant; retrying later");
                outcome = Err(error.into());
            }
        }
        outcome
    }
}

impl Workdirs {
    pub(crate) fn start_tenant_cleanup(&self, tasks: &Tasks) {
        let job = maintenance_job("tenant cleanup").every(INTERVAL).quiet();
        tasks.spawn_job(job, TenantCleanup(self.clone()));
    }

    /// Like [`Self::admit_tenant`], but queries the database only for a deployment that is newer than all earlier ones.
    pub(crate) async fn admit_deployment(&self, tenant: &str, number: i64) -> Result<()> {
        let checked = &self.tenant_checks.newest_deployments;
        let is_checked = checked.lock().get(tenant).is_some_and(|newest| number <= *newest);
        if !is_checked {
            self.admit_tenant(tenant).await?;
            checked.lock().insert(tenant.to_owned(), number);
        }
        Ok(())
    }

    /// Removes everything that an earlier tenant with this name has left. Call it before running any code of a tenant.
    ///
    /// # Errors
    /// Fails if the database is unavailable, or if a process or a directory cannot be removed.
    pub async fn admit_tenant(&self, tenant: &str) -> Result<()> {
        if tenant == DEFAULT_TENANT {
            return Ok(());
        }
        let lock = self.tenant_checks.locks.acquire(tenant.to_owned()).await;
        let _lock = lock.map_err(|_closed| FileSyncError::Interrupted)?;
        let name = tenant.to_owned();
        let read_key = move |directories: &Directories| directories.tenant_key(&name);
        let recorded = self.with_directories("read a tenant's key in", read_key).await?;
        let found = self.shared.store.tenant_unique_keys(&[tenant]).await;
        let current = found.map_err(database_error)?.remove(tenant);
        let current = current.unwrap_or_else(|| NO_TENANT.to_owned());
        if recorded.as_ref() == Some(&current) {
            return Ok(());
        }
        if has_leftovers(recorded.as_deref(), &current) {
            self.remove_leftovers(tenant).await?;
        }
        let name = tenant.to_owned();
        let write_key = move |directories: &Directories| directories.set_tenant_key(&name, &current);
        self.with_directories("record a tenant's key in", write_key).await
    }

    async fn remove_leftovers(&self, tenant: &str) -> Result<()> {
        // A database that went back in time lacks tenants that nobody has deleted.
        self.shared.files.catch_up().await?;
        if !self.shared.store.proves_current().await.map_err(database_error)? {
            return Err(FileSyncError::Unavailable("the database is not current".into()));
        }
        let shared = Arc::clone(&self.shared);
        let name = tenant.to_owned();
        let release = move |directories: &Directories| {
            (shared.release_tenant)(&name)?;
            directories.remove_temporary(&name)
        };
        self.with_directories("remove a deleted tenant from", release).await?;
        self.remove_copies_of(tenant).await?;
        self.tenant_checks.newest_deployments.lock().remove(tenant);
        tracing::info!(tenant, "ended the processes of a deleted tenant, and removed its files");
        Ok(())
    }

    /// Runs blocking work on the local directories. `action` describes it in an error, followed by their path.
    pub(crate) async fn with_directories<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&Directories) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let directories = Arc::clone(&self.shared.directories);
        run_blocking(move || work(&directories).map_err(FileSyncError::system(action, directories.root()))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_deleted_tenant_has_leftovers() {
        assert!(has_leftovers(Some("red 1"), NO_TENANT));
        assert!(has_leftovers(Some("red 1"), "red 2"));
        assert!(has_leftovers(None, NO_TENANT));
        assert!(!has_leftovers(Some("red 1"), "red 1"));
        assert!(!has_leftovers(Some(NO_TENANT), "red 2"));
        assert!(
            !has_leftovers(None, "red 1"),
            "an upgrade must not end a tenant's services"
        );
    }
}
