//! Direct access to the external database, for the commands that run without a manager.

use std::path::PathBuf;

use anyhow::{Context, Result};
use conclave_config::{ExternalDatabaseSection, NodeConfig};
use conclave_postgres::ExternalOptions;
use conclave_store::{DatabaseIdentity, RecoveredStore};
use tokio::sync::oneshot;

pub(crate) fn connection_options(section: &ExternalDatabaseSection) -> ExternalOptions {
    ExternalOptions {
        host: section.host.clone(),
        port: section.port,
        user: section.user.clone(),
        password_file: section.password_file.clone(),
        database: section.name.clone(),
        ca_file: section.ca_file.clone(),
        certificate_name: section.certificate_name.clone(),
    }
}

/// Checks that a manager with this configuration would send its password to the external database. An unreachable
/// server passes, because the status reports it, and a restart or another setting may be its remedy.
///
/// # Errors
/// The message names the settings that let the manager connect.
pub async fn check_database_tls(config: &NodeConfig) -> Result<()> {
    let Some(section) = &config.external_database else {
        return Ok(());
    };
    let options = connection_options(section);
    match options.check_tls().await {
        Err(error) if error.is_insecure() => {
            Err(error).with_context(|| format!("the nodes would lose the external database at {}", options.address()))
        }
        _ => Ok(()),
    }
}

/// Returns the path of the file that keeps a node with an external database from starting during its restore.
pub fn unfinished_restore_file(config: &NodeConfig) -> PathBuf {
    config.data_dir.join("postgres/restore-unfinished")
}

/// A connection to an external database that has passed the manager's checks.
pub struct ExternalConnection {
    pub store: RecoveredStore,
    pub identity: DatabaseIdentity,
    pub version: String,
    /// A problem that does not stop an existing cluster.
    pub warning: Option<String>,
    _guard: oneshot::Sender<()>,
}

impl ExternalConnection {
    /// Connects, and changes nothing.
    ///
    /// # Errors
    /// Fails if a manager could not use the server.
    pub async fn open(section: &ExternalDatabaseSection) -> Result<Self> {
        let options = connection_options(section);
        let connected = options.connect().await;
        let session =
            connected.with_context(|| format!("cannot use the external database at {}", options.address()))?;
        let store = RecoveredStore::external(session.client).await?;
        let identity = store.identity().await?;
        Ok(Self {
            store,
            identity,
            version: session.version,
            warning: session.warning,
            _guard: session.guard,
        })
    }

    /// Returns the ID of the cluster that has marked the database.
    pub fn cluster_id(&self) -> Option<&str> {
        match &self.identity {
            DatabaseIdentity::Marked(row) => Some(&row.cluster_id),
            DatabaseIdentity::Empty | DatabaseIdentity::Unmarked => None,
        }
    }
}
