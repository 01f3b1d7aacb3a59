//! The second stage of the startup: file replication, the store and its schema, backups, secrets and messaging.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use conclave_audit::AuditLog;
use conclave_backup::CheckedTarget;
use conclave_consensus::Consensus;
use conclave_console::WriteAvailability;
use conclave_filesync::{FileSync, FileSyncOptions};
use conclave_runtime::{Live, Shutdown};
use conclave_secrets::Secrets;
use conclave_store::{Store, StoreOptions};
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::Startup;
use super::control_plane::ControlPlane;
use crate::backup::{BackupParts, Backups};
use crate::database::configure_store;
use crate::messaging::Messaging;
use crate::upgrade::UpgradeDriver;
use crate::{primary_changes, secrets, upgrade};
use conclave_database_identity::{DatabaseGuard, Verification, bootstrap, start_renewal};
use conclave_outages::OutageRecorder;

const STORE_CONNECTIONS: usize = 24;
/// Interval for checking whether a paused store has become idle. It is short because requests finish within
/// milliseconds.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// Maximum time for which a database request waits for a failover.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that store and transport the application's data.
pub(super) struct Storage {
    pub(super) files: FileSync,
    pub(super) store: Store,
    pub(super) audit: AuditLog,
    pub(super) guard: Arc<DatabaseGuard>,
    /// This flag is set while writes must wait for a switchover.
    pub(super) write_pause: watch::Receiver<bool>,
    /// This flag becomes `true` when the database schema is ready, and the database is held if the cluster is.
    pub(super) schema: watch::Receiver<bool>,
    /// This flag becomes `true` when the cluster state shows whether another cluster has taken the claim.
    pub(super) is_claim_checked: watch::Receiver<bool>,
    pub(super) backup_target: Live<Option<CheckedTarget>>,
    pub(super) secrets: Secrets,
    pub(super) write_availability: watch::Receiver<WriteAvailability>,
    pub(super) messaging: Messaging,
}

impl Storage {
    /// Starts the components. The backups are returned separately, because the health reporter takes ownership of them.
    pub(super) fn start(
        startup: &Startup<'_>,
        control_plane: &ControlPlane,
        file_listener: TcpListener,
    ) -> Result<(Self, Backups)> {
        let config = startup.config;
        let identity = startup.identity;
        let stores = &startup.tasks.stores;
        let services = &startup.tasks.services;
        let consensus = &control_plane.consensus;
        let database = &control_plane.database;
        let file_options = FileSyncOptions {
            data_dir: config.data_dir.clone(),
            identity: identity.clone(),
            listener: file_listener,
        };
        let files = FileSync::start(file_options, Arc::new(consensus.clone()), stores)?;
        let write_pause = database.holds(services);
        let guard = DatabaseGuard::new(consensus.clone());
        let store = open_store(startup, control_plane, &write_pause, &guard)?;
        let schema = start_schema_migrations(startup, control_plane, &store, &files, &guard)?;
        start_renewal(&guard, consensus.clone(), store.clone(), &schema, services);
        if database.managed().is_some() {
            crate::warm_sessions::start(consensus, &store, &schema, services);
        }
        conclave_retention::start(&startup.settings, &store, &schema, services);

        let backup_parts = BackupParts {
            settings: startup.settings.clone(),
            identity: identity.clone(),
            database: database.managed().cloned(),
            consensus: consensus.clone(),
            files: files.clone(),
            store: store.clone(),
            schema: schema.clone(),
        };
        // The archive outlives the services, so that it receives their last writes.
        let backups = Backups::start(&backup_parts, stores)?;
        let backup_target = backups.target();
        let hold = backups.start_hold(&backup_parts, stores);
        let secrets = start_secrets(startup, consensus, &store, &hold.is_claim_checked);

        let write_availability = primary_changes::track(consensus.clone(), store.clone(), schema.clone(), services);
        let outages = OutageRecorder {
            node: config.node.name.clone(),
            consensus: consensus.clone(),
            store: store.clone(),
            is_database_external: database.managed().is_none(),
            write_pause: write_pause.clone(),
            schema: schema.clone(),
        };
        outages.start(&startup.tasks.monitors);

        let messaging = Messaging::start(config, identity, &store, &secrets, &schema, stores, services);
        let storage = Self {
            audit: AuditLog::new(store.clone(), &config.data_dir),
            files,
            store,
            guard,
            write_pause,
            schema: hold.is_database_ready,
            is_claim_checked: hold.is_claim_checked,
            backup_target,
            secrets,
            write_availability,
            messaging,
        };
        Ok((storage, backups))
    }
}

fn open_store(
    startup: &Startup<'_>,
    control_plane: &ControlPlane,
    write_pause: &watch::Receiver<bool>,
    guard: &Arc<DatabaseGuard>,
) -> Result<Store> {
    let config = startup.config;
    let services = &startup.tasks.services;
    let login = &control_plane.login;
    let options = StoreOptions {
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: login.user.clone(),
        password: login.password.clone(),
        database: login.database.clone(),
        connections: STORE_CONNECTIONS,
        timeout: STORE_TIMEOUT,
        pause: write_pause.clone(),
    };
    let store = Store::open_for_node(&options, &config.node.name)?;
    let store = configure_store(store, config)?.with_guard(guard.clone())?;
    if let Some(managed) = control_plane.database.managed() {
        let notifying = notify_when_store_idle(
            store.clone(),
            write_pause.clone(),
            managed.quiesced(),
            services.shutdown(),
        );
        services.spawn_event_loop("quiet store", notifying);
    }
    Ok(store)
}

/// Starts the tasks that create and upgrade the schema. The returned flag becomes `true` when the schema is ready.
fn start_schema_migrations(
    startup: &Startup<'_>,
    control_plane: &ControlPlane,
    store: &Store,
    files: &FileSync,
    guard: &Arc<DatabaseGuard>,
) -> Result<watch::Receiver<bool>> {
    let services = &startup.tasks.services;
    let release = upgrade::schema_release(startup.config)?;
    let managed = control_plane.database.managed().cloned();
    let verification = Verification {
        guard: Arc::clone(guard),
        consensus: control_plane.consensus.clone(),
        store: store.clone(),
        files: files.clone(),
        release: release.clone(),
        is_managed: managed.is_some(),
        fenced_servers: Default::default(),
    };
    let schema = bootstrap::start(verification, managed, services);
    let upgrades = UpgradeDriver {
        release,
        data_dir: startup.config.data_dir.clone(),
        consensus: control_plane.consensus.clone(),
        status: control_plane.status_api.collector(),
        store: store.clone(),
        schema: schema.clone(),
    };
    upgrades.start(services);
    crate::agent_networks::start(startup.config, &control_plane.consensus, services);
    Ok(schema)
}

/// Creates the secret store, and starts key rotation and the renewal of Vault tokens.
fn start_secrets(
    startup: &Startup<'_>,
    consensus: &Consensus,
    store: &Store,
    is_claim_checked: &watch::Receiver<bool>,
) -> Secrets {
    let services = &startup.tasks.services;
    let settings = Arc::new(secrets::RaftSettings(Arc::new(consensus.clone())));
    let secrets = Secrets::new(store.clone(), settings, startup.identity.cluster_key.clone());
    secrets::start_jobs(&secrets, consensus, is_claim_checked, services);
    secrets
}

/// During a planned switchover, notifies the database once all requests that started earlier have finished.
async fn notify_when_store_idle(
    store: Store,
    mut hold: watch::Receiver<bool>,
    idle: watch::Sender<bool>,
    shutdown: Shutdown,
) {
    while !shutdown.is_requested() {
        let held = *hold.borrow_and_update();
        idle.send_replace(held && store.is_idle());
        let pause = if held { IDLE_POLL_INTERVAL } else { Duration::MAX };
        tokio::select! {
            () = shutdown.requested() => return,
            changed = hold.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}
