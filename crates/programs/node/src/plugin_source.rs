//! Provides plugin environments with files and metadata from this manager's database and resource tree.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conclave_filesync::{Entry, FilePath, FileSync, FileSyncError};
use conclave_operations::OperationError;
use conclave_plugins::{PackageSource, PluginEnvironments};
use conclave_runtime::job::{self, Job};
use conclave_runtime::{Tasks, progress};
use conclave_store::{PluginHost, Store, WorkKind, retry_on_unavailable};
use conclave_types::Wagon;
use conclave_workdirs::Workdirs;
use futures::StreamExt;
use tokio::io::AsyncWriteExt;
use uuid::Uuid;

/// Interval at which the database is polled for plugin installations that users requested.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The manager's implementation of [`PackageSource`].
pub(crate) struct ManagerPackageSource {
    pub(crate) store: Store,
    pub(crate) files: FileSync,
    pub(crate) manager_name: String,
}

fn recoverable(error: impl std::fmt::Display) -> OperationError {
    OperationError::recoverable(error.to_string())
}

#[async_trait::async_trait]
impl PackageSource for ManagerPackageSource {
    async fn plugins(&self, tenant: &str, package: &str) -> Result<Vec<Wagon>, OperationError> {
        let tenant = &tenant.into();
        retry_on_unavailable(|| self.store.plugins_usable(tenant, Some(package)))
            .await
            .map(|rows| rows.into_iter().map(Wagon::from).collect())
            .map_err(recoverable)
    }

    async fn deployment(&self, tenant: &str, id: &str) -> Result<i64, OperationError> {
        let tenant = &tenant.into();
        let id = &id.into();
        retry_on_unavailable(|| self.store.deployment_row(tenant, id))
            .await
            .map_err(recoverable)
    }

    async fn existing_deployments(&self, rows: &[i64]) -> Option<Vec<i64>> {
        let existing = self.store.deployments_existing(rows).await.ok()?;
        self.files.catch_up().await.ok()?;
        self.store.proves_current().await.ok()?.then_some(existing)
    }

    async fn fetch(&self, path: &str, into: &Path) -> Result<bool, OperationError> {
        let Some(found) = self.files.entry(path) else {
            return Ok(false);
        };
        let mut pending = vec![(found.path, found.entry, into.to_owned())];
        while let Some((path, entry, into)) = pending.pop() {
            match entry {
                Entry::File(_) => self.copy(&path, &into).await.map_err(recoverable)?,
                Entry::Directory { .. } => {
                    tokio::fs::create_dir(&into).await.map_err(recoverable)?;
                    for child in self.files.list(&path).unwrap_or_default() {
                        let into = into.join(OsStr::from_bytes(child.path.name()));
                        pending.push((child.path, child.entry, into));
                    }
                }
                Entry::Symlink { target } => {
                    tokio::fs::symlink(OsStr::from_bytes(target.as_bytes()), &into)
                        .await
                        .map_err(recoverable)?;
                }
            }
        }
        Ok(true)
    }

    fn has_plugin(&self, id: Uuid) -> bool {
        self.files.entry(format!("plugins/{id}")).is_some()
    }

    async fn report_state(&self, plugin: Uuid, state: &str, error: Option<&str>) {
        let host = PluginHost::Manager(self.manager_name.clone());
        let result = retry_on_unavailable(|| self.store.plugin_state_set(plugin, &host, state, error)).await;
        if let Err(error) = result {
            tracing::info!(%plugin, state, %error, "failed to record a plugin's installation state");
        }
    }
}

impl ManagerPackageSource {
    pub(crate) fn start_requested_installations(
        self: Arc<Self>,
        environments: PluginEnvironments,
        workdirs: Workdirs,
        tasks: &Tasks,
    ) {
        let job = Job::new("requested plugin installations")
            .first_delay(POLL_INTERVAL)
            .every(POLL_INTERVAL)
            .quiet();
        let work = job::from_fn(
            (self, environments, workdirs),
            |(source, environments, workdirs)| async move { source.install_requested(&environments, &workdirs).await },
        );
        tasks.spawn_job(job, work);
    }

    /// A failed installation is the plugin's state, which its tenant sees. It does not fail the round.
    async fn install_requested(
        &self,
        environments: &PluginEnvironments,
        workdirs: &Workdirs,
    ) -> Result<(), job::RoundError> {
        if !self.store.may_have_work(WorkKind::PluginInstallations).await {
            return Ok(());
        }
        for plugin in self.store.plugins_pending(&self.manager_name).await? {
            let wagon: Wagon = plugin.into();
            let id = wagon.id;
            workdirs.admit_tenant(&wagon.tenant).await?;
            // The upload may be only a moment old.
            self.files.catch_up().await?;
            match progress::allow(progress::LONG_ROUND, environments.install(wagon)).await {
                Ok(()) => self.report_state(id, "installed", None).await,
                Err(error) => self.report_state(id, "error", Some(&error.message)).await,
            }
        }
        Ok(())
    }

    async fn copy(&self, path: &FilePath, into: &Path) -> Result<(), FileSyncError> {
        let reader = self.files.open(path).await?;
        let system = |source| FileSyncError::System {
            what: "copy a file to",
            path: into.to_owned(),
            source,
        };
        let mut file = tokio::fs::File::create(into).await.map_err(system)?;
        let mut chunks = std::pin::pin!(reader.read_all());
        while let Some(chunk) = chunks.next().await {
            file.write_all(&chunk?).await.map_err(system)?;
        }
        file.flush().await.map_err(system)
    }
}
