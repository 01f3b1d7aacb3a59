//! The node's database, which is either managed by the cluster or external.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_config::NodeConfig;
use conclave_consensus::Consensus;
use conclave_net::NodeIdentity;
use conclave_postgres::{Database, DatabaseOptions, ExternalDatabase, SegmentSize};
use conclave_runtime::account::Account;
use conclave_runtime::{Tasks, WaitTimer};
use conclave_status::details::PostgresDetails;
use conclave_status::{CauseCode, Problem};
use conclave_store::Store;
use conclave_types::Credential;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::backup;
use crate::external_database::{connection_options, unfinished_restore_file};
use conclave_settings::LiveSettings;

/// A managed or an external database.
#[derive(Clone)]
pub(crate) enum DatabaseBackend {
    Managed(Box<Database>),
    External(ExternalDatabase),
}

/// The credentials with which the store connects to the database.
pub(crate) struct DatabaseLogin {
    pub(crate) user: String,
    pub(crate) password: Credential,
    pub(crate) database: String,
}

impl DatabaseLogin {
    pub(crate) fn new(config: &NodeConfig, identity: &NodeIdentity) -> Result<Self> {
        let Some(external) = &config.external_database else {
            return Ok(Self {
                user: conclave_postgres::USER.into(),
                password: conclave_postgres::password(identity).into(),
                database: conclave_postgres::DATABASE.into(),
            });
        };
        let file = &external.password_file;
        let password = std::fs::read_to_string(file)
            .with_context(|| format!("external_database.password_file: read {}", file.display()))?;
        Ok(Self {
            user: external.user.clone(),
            password: password.trim().into(),
            database: external.name.clone(),
        })
    }
}

/// Adapts a store to the external database, if the configuration has one.
pub(crate) fn configure_store(store: Store, config: &NodeConfig) -> Result<Store> {
    match &config.external_database {
        Some(external) => Ok(store.with_external_database(external.password_file.clone())?),
        None => Ok(store),
    }
}

impl DatabaseBackend {
    /// Starts the database. The returned router must be served on the peer port (8300 by default).
    pub(crate) fn start(
        settings: &LiveSettings,
        identity: &NodeIdentity,
        proxy: TcpListener,
        relay: TcpListener,
        consensus: &Consensus,
        disk_wait: WaitTimer,
        control_plane: &Tasks,
    ) -> Result<(Self, DatabaseLogin, axum::Router)> {
        let config = settings.current();
        let login = DatabaseLogin::new(&config, identity)?;
        if let Some(external) = &config.external_database {
            ensure!(
                !unfinished_restore_file(&config).try_exists()?,
                "the restore of this node is unfinished: run `conclave backup restore` again, or wipe data_dir"
            );
            let options = connection_options(external);
            let client_wait = config.database.client_wait();
            let database = ExternalDatabase::start(options, identity, proxy, client_wait, control_plane)?;
            return Ok((Self::External(database), login, axum::Router::new()));
        }
        let options = DatabaseOptions {
            data_dir: config.data_dir.clone(),
            bin_dir: config.postgres_bin_dir.clone(),
            account: Account::for_children(&config.accounts.postgres)?,
            identity: identity.clone(),
            archive_timeout: settings.live(backup::max_segment_age),
            segment_size: match config.database.large_wal_segments {
                true => SegmentSize::LARGE,
                false => SegmentSize::SMALL,
            },
            verify_interval: Some(Duration::from_secs(config.database.verify_interval)).filter(|time| !time.is_zero()),
            disk_wait,
            proxy,
            relay,
            primary_wait_timeout: config.database.client_wait(),
        };
        let (database, routes) = Database::start(options, consensus, control_plane)?;
        Ok((Self::Managed(Box::new(database)), login, routes))
    }

    /// Returns the database if the cluster manages it.
    pub(crate) fn managed(&self) -> Option<&Database> {
        match self {
            Self::Managed(database) => Some(database),
            Self::External(_) => None,
        }
    }

    /// Stops accepting clients through this node and lets the existing ones finish.
    pub(crate) async fn drain(&self) {
        match self {
            Self::Managed(database) => database.drain().await,
            Self::External(database) => database.drain().await,
        }
    }

    /// Returns a flag that is set while writes must wait; see [`Database::holds`]. It is never set for an external
    /// database, because Conclave performs no switchovers there.
    pub(crate) fn holds(&self, tasks: &Tasks) -> watch::Receiver<bool> {
        if let Self::Managed(database) = self {
            return database.write_pause(tasks);
        }
        let (publish, holds) = watch::channel(false);
        let shutdown = tasks.shutdown();
        // The value never changes. The task keeps the sender alive until shutdown, so that receivers do not see a
        // closed channel.
        tasks.spawn("external database", async move {
            shutdown.requested().await;
            drop(publish);
        });
        holds
    }

    /// Returns the cause if the database is unhealthy, and its details.
    pub(crate) fn health(&self) -> (Option<Problem>, PostgresDetails) {
        match self {
            Self::Managed(database) => {
                let status = database.status();
                (
                    status.code.zip(status.cause.clone()),
                    PostgresDetails::Managed(status.into()),
                )
            }
            Self::External(database) => {
                let status = database.status();
                let problem = status.cause.clone().map(|cause| (CauseCode::PostgresUnhealthy, cause));
                (problem, PostgresDetails::External(status))
            }
        }
    }
}
