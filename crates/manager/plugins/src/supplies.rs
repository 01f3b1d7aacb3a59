//! What environments are made from: the manager's record and its resource files.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use conclave_filesync::{Entry, FilePath, FileSync, FileSyncError};
use conclave_operations::OperationError;
use conclave_store::{Package, PluginHost, PluginRow, Store, patiently};
use futures::StreamExt;
use tokio::io::AsyncWriteExt;
use uuid::Uuid;

use crate::PluginEnvironments;
use crate::stock::Purpose;

/// Between two looks for plugins that users want installed.
const POLL: std::time::Duration = std::time::Duration::from_secs(3);

/// An uploaded plugin, as far as its installation has to know.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Wagon {
    pub(crate) id: Uuid,
    pub(crate) tenant: String,
    pub(crate) visibility: String,
    pub(crate) package: Package,
}

impl Wagon {
    pub(crate) fn purpose(&self) -> Purpose {
        Purpose::Uploaded {
            id: self.id,
            tenant: self.tenant.clone(),
            package: self.package.name.clone(),
            version: self.package.version.clone(),
        }
    }
}

impl From<PluginRow> for Wagon {
    fn from(row: PluginRow) -> Self {
        Self {
            id: row.id,
            tenant: row.tenant,
            visibility: row.visibility.as_str().to_owned(),
            package: row.package,
        }
    }
}

/// Asked while environments are made. A database that is away is waited for, not reported.
#[async_trait::async_trait]
pub trait Supplies: Send + Sync {
    /// The uploads of a package that a tenant may use, its own first.
    async fn plugins(&self, tenant: &str, package: &str) -> Result<Vec<Wagon>, OperationError>;

    /// The row of a deployment.
    async fn deployment(&self, tenant: &str, id: &str) -> Result<i64, OperationError>;

    /// Which rows of deployments are still there; none when the database can't say.
    async fn deployments_known(&self, rows: &[i64]) -> Option<Vec<i64>>;

    /// Copies a file or folder of the resource tree to `into`; whether it is there.
    async fn fetch(&self, path: &str, into: &Path) -> Result<bool, OperationError>;

    /// Whether a plugin's files are still there.
    fn has_plugin(&self, id: Uuid) -> bool;

    /// Writes down how a plugin's environment is doing here.
    async fn tell(&self, plugin: Uuid, state: &str, error: Option<&str>);
}

/// Those of a manager.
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
            tracing::info!(%plugin, state, %error, "the state of a plugin's environment was not written down");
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
                .inspect_err(|error| tracing::debug!(%error, "plugins are looked for later"));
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
