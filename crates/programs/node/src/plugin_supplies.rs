//! Gives plugin environments their files and metadata from this manager's database and resource tree.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use conclave_filesync::{Entry, FilePath, FileSync, FileSyncError};
use conclave_operations::OperationError;
use conclave_plugins::{PluginEnvironments, Supplies};
use conclave_store::{PluginHost, Store, patiently};
use conclave_types::Wagon;
use futures::StreamExt;
use tokio::io::AsyncWriteExt;
use uuid::Uuid;

/// How often the database is polled for plugins that users asked to install.
const POLL: Duration = Duration::from_secs(3);

/// The manager's implementation of [`Supplies`].
pub(crate) struct ManagerSupplies {
    pub(crate) store: Store,
    pub(crate) files: FileSync,
    /// This manager's name.
    pub(crate) me: String,
}

fn recoverable(error: impl std::fmt::Display) -> OperationError {
    OperationError::recoverable(error.to_string())
}

#[async_trait::async_trait]
impl Supplies for ManagerSupplies {
    async fn plugins(&self, tenant: &str, package: &str) -> Result<Vec<Wagon>, OperationError> {
        patiently(|| self.store.plugins_usable(tenant, Some(package)))
            .await
            .map(|rows| rows.into_iter().map(Wagon::from).collect())
            .map_err(recoverable)
    }

    async fn deployment(&self, tenant: &str, id: &str) -> Result<i64, OperationError> {
        patiently(|| self.store.deployment_row(tenant, id))
            .await
            .map_err(recoverable)
    }

    async fn deployments_known(&self, rows: &[i64]) -> Option<Vec<i64>> {
        self.store.deployments_known(rows).await.ok()
    }

    async fn fetch(&self, path: &str, into: &Path) -> Result<bool, OperationError> {
        let Some(found) = self.files.entry(path) else {
            return Ok(false);
        };
        let mut left = vec![(found.path, found.entry, into.to_owned())];
        while let Some((path, entry, into)) = left.pop() {
            match entry {
                Entry::File(_) => self.copy(&path, &into).await.map_err(recoverable)?,
                Entry::Directory { .. } => {
                    tokio::fs::create_dir(&into).await.map_err(recoverable)?;
                    for below in self.files.list(&path).unwrap_or_default() {
                        let into = into.join(OsStr::from_bytes(below.path.name()));
                        left.push((below.path, below.entry, into));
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

    async fn tell(&self, plugin: Uuid, state: &str, error: Option<&str>) {
        let host = PluginHost::Manager(self.me.clone());
        let told = patiently(|| self.store.plugin_state_set(plugin, &host, state, error)).await;
        if let Err(error) = told {
            tracing::info!(%plugin, state, %error, "failed to record a plugin's installation state");
        }
    }
}

impl ManagerSupplies {
    pub(crate) async fn install_wanted(&self, environments: &PluginEnvironments) {
        loop {
            tokio::time::sleep(POLL).await;
            let wanted = self
                .store
                .plugins_pending(&self.me)
                .await
                .inspect_err(|error| tracing::debug!(%error, "failed to look up plugins; will retry later"));
            for plugin in wanted.unwrap_or_default() {
                let id = plugin.id;
                match environments.install(plugin.into()).await {
                    Ok(()) => self.tell(id, "installed", None).await,
                    Err(error) => self.tell(id, "error", Some(&error.message)).await,
                }
            }
        }
    }

    async fn copy(&self, path: &FilePath, into: &Path) -> Result<(), FileSyncError> {
        let reader = self.files.open(path).await?;
        let system = |source| FileSyncError::System {
            what: "copy a file to",
            path: into.to_owned(),
            source,
        };
        let mut file = tokio::fs::File::create(into).await.map_err(system)?;
        let mut pieces = std::pin::pin!(reader.read_all());
        while let Some(piece) = pieces.next().await {
            file.write_all(&piece?).await.map_err(system)?;
        }
        file.flush().await.map_err(system)
    }
}
