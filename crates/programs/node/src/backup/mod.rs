//! Connects the backup tasks to this node.

mod health;
mod hold;
mod trial;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use conclave_backup::{
    Archive, ArchiveOptions, ArchivedDatabase, BackupError, BackupTarget, CheckedTarget, Compression, CreateOptions,
    Manifest, OwnerNameFn, RetentionPolicy, Schedule, ShutdownFlush,
};
use conclave_cluster_state::ClusterState;
use conclave_config::{BackupSection, NodeConfig};
use conclave_consensus::{Consensus, cluster_incarnation};
use conclave_filesync::FileSync;
use conclave_net::NodeIdentity;
use conclave_postgres::{Database, Launcher, REPLICATION_USER};
use conclave_runtime::account::Account;
use conclave_runtime::{Live, Tasks};
use conclave_store::Store;
use conclave_types::TargetRole;
use futures::FutureExt;
use tokio::sync::watch;

use conclave_settings::LiveSettings;
pub use trial::{Trial, TrialOptions, describe_missing_files, describe_undecryptable, trial_restore};

const IDLE_SEGMENT_AGE: Duration = Duration::from_secs(3600);

/// Returns the age at which PostgreSQL closes a WAL segment that has only the probes' commits. The archive closes other
/// segments itself. Returns `None` if backups are not configured.
pub(crate) fn max_segment_age(config: &NodeConfig) -> Option<Duration> {
    let backup = config.backup.as_ref()?;
    Some(Duration::from_secs(backup.segment_seconds).max(IDLE_SEGMENT_AGE))
}

/// Returns the options for a verified base backup through this node.
///
/// # Errors
/// Fails if PostgreSQL or its account is missing.
pub fn backup_options(
    config: &NodeConfig,
    identity: &NodeIdentity,
    state: &ClusterState,
    role: TargetRole,
) -> Result<CreateOptions, BackupError> {
    let bin = conclave_postgres::programs_dir(&config.data_dir, config.postgres_bin_dir.as_deref());
    let programs = Launcher {
        bin: bin.map_err(|error| BackupError::Other(error.to_string()))?,
        account: Account::for_children(&config.accounts.postgres)?,
    };
    Ok(CreateOptions {
        programs,
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: REPLICATION_USER.into(),
        password: conclave_postgres::replication_password(identity).into(),
        work_dir: config
            .data_dir
            .join(role.pick("postgres/backup", "postgres/second-backup")),
        compression: Compression::for_cluster(state),
        cluster_id: identity.cluster_id.clone(),
        owner: cluster_incarnation(state),
        node_name: config.node.name.clone(),
        verify: true,
    })
}

/// Finds the programs of the PostgreSQL version that a backup needs.
///
/// # Errors
/// Fails if that version or PostgreSQL's account is missing. The message names the package.
pub fn programs_for(config: &NodeConfig, backup: &Manifest) -> Result<Launcher> {
    anyhow::ensure!(
        backup.has_database(),
        "backup {} has only files and keys: add the cluster's `external_database` section to the configuration",
        backup.id
    );
    let version = backup.postgres_version.as_str();
    let bin = conclave_postgres::programs_dir_of(version.parse()?, config.postgres_bin_dir.as_deref())?;
    let Some(bin) = bin else {
        anyhow::bail!(
            "backup {} needs PostgreSQL {version}, which is not installed. Install the package postgresql-{version} \
             (postgresql{version}-server on Red Hat) from your distribution or from postgresql.org, or add its \
             programs to postgres_bin_dir",
            backup.id
        );
    };
    let account = Account::for_children(&config.accounts.postgres)?;
    Ok(Launcher { bin, account })
}

/// Parses `backup.schedule` and `backup.verify_schedule`.
pub(crate) fn schedules(backup: &BackupSection) -> Result<(Option<Schedule>, Option<Schedule>), BackupError> {
    let parse = |key, expression: &Option<String>| expression.as_ref().map(|cron| Schedule::new(key, cron)).transpose();
    let backups = parse("backup.schedule", &backup.schedule)?;
    let verifications = parse("backup.verify_schedule", &backup.verify_schedule)?;
    Ok((backups, verifications))
}

/// The components that the backup tasks use.
#[derive(Clone)]
pub(crate) struct BackupParts {
    pub(crate) settings: LiveSettings,
    pub(crate) identity: NodeIdentity,
    /// This node's PostgreSQL, unless the database is external.
    pub(crate) database: Option<Database>,
    pub(crate) consensus: Consensus,
    pub(crate) files: FileSync,
    pub(crate) store: Store,
    pub(crate) schema: watch::Receiver<bool>,
}

impl BackupParts {
    fn archived_database(&self) -> ArchivedDatabase {
        match &self.database {
            Some(database) => ArchivedDatabase::Managed(Box::new(database.clone())),
            None => ArchivedDatabase::External(Box::new(self.consensus.clone())),
        }
    }
}

/// The flags that keep a starting node from acting as production. Each becomes `true` once.
pub(crate) struct HoldFlags {
    /// The cluster state shows whether another cluster has taken the claim.
    pub(crate) is_claim_checked: watch::Receiver<bool>,
    /// The schema is ready too, and the database is held if the cluster is.
    pub(crate) is_database_ready: watch::Receiver<bool>,
}

/// This node's backup tasks.
pub(crate) struct Backups {
    /// `None` if the configuration has no `backup` section.
    archive: Live<Option<Arc<Archive>>>,
    consensus: Consensus,
    database: ArchivedDatabase,
}

impl Backups {
    pub(crate) fn start(parts: &BackupParts, tasks: &Tasks) -> Result<Self> {
        let archive = start_archive(parts.clone(), tasks)?;
        if let Some(database) = &parts.database {
            for role in TargetRole::ALL {
                let consensus = parts.consensus.clone();
                let has_archiver =
                    archive.map(move |archive| archive.and_then(|archive| archive.target(role)).is_some());
                conclave_backup::start_slot_maintenance(role, database.clone(), consensus, has_archiver, tasks);
            }
        }
        Ok(Self {
            archive,
            consensus: parts.consensus.clone(),
            database: parts.archived_database(),
        })
    }

    /// Starts the jobs that find out whether this cluster is still the production one, and hold it otherwise.
    pub(crate) fn start_hold(&self, parts: &BackupParts, tasks: &Tasks) -> HoldFlags {
        let consensus = &parts.consensus;
        let is_external = parts.database.is_none();
        let is_claim_checked =
            conclave_backup::start_claim_check(consensus.clone(), self.archive.clone(), is_external, tasks);
        let store = parts.store.clone();
        HoldFlags {
            is_database_ready: hold::start(consensus.clone(), store, &parts.schema, &is_claim_checked, tasks),
            is_claim_checked,
        }
    }

    pub(crate) fn shutdown_flush(&self) -> Live<Option<ShutdownFlush>> {
        self.archive
            .map(|archive| archive.as_deref().map(Archive::shutdown_flush))
    }

    pub(crate) fn target(&self) -> Live<Option<CheckedTarget>> {
        self.archive.map(|archive| archive?.target(TargetRole::First))
    }
}

/// Runs the archive's tasks whenever the configuration has a target.
fn start_archive(parts: BackupParts, tasks: &Tasks) -> Result<Live<Option<Arc<Archive>>>> {
    let settings = parts.settings.clone();
    let start = move |config: &NodeConfig, tasks: &Tasks| {
        let Some(first) = archive_options(&parts, config, TargetRole::First)? else {
            return Ok(None);
        };
        let second = archive_options(&parts, config, TargetRole::Second)?;
        Ok(Some(Arc::new(Archive::start(&first, second.as_ref(), tasks))))
    };
    // The running archive follows the retention, so a change of it does not interrupt a backup.
    let section = |config: &NodeConfig| {
        Some(BackupSection {
            keep: 0,
            keep_daily: None,
            keep_weekly: None,
            keep_monthly: None,
            ..config.backup.clone()?
        })
    };
    settings.restart_on_change("backup settings", tasks, section, start)
}

fn archive_options(parts: &BackupParts, config: &NodeConfig, role: TargetRole) -> Result<Option<ArchiveOptions>> {
    let Some(section) = &config.backup_target(role) else {
        return Ok(None);
    };
    let state = parts.consensus.state();
    let owner: OwnerNameFn = Arc::new(move || cluster_incarnation(&state.borrow()));
    let create_options = {
        let config = config.clone();
        let identity = parts.identity.clone();
        let states = parts.consensus.state();
        move || {
            let state = states.borrow().clone();
            backup_options(&config, &identity, &state, role)
        }
    };
    let verify = {
        let config = config.clone();
        let owner = Arc::clone(&owner);
        move |repository, system_id| trial::run_scheduled(config.clone(), repository, system_id, owner()).boxed()
    };
    let store = parts.store.clone();
    let revision = move || {
        let store = store.clone();
        async move {
            store
                .revision()
                .await
                .map_err(|error| BackupError::Other(error.to_string()))
        }
        .boxed()
    };
    let (schedule, verify_schedule) = schedules(section)?;
    let keep = parts
        .settings
        .agreed(|config| config.backup.as_ref().map(RetentionPolicy::of));
    Ok(Some(ArchiveOptions {
        role,
        target: BackupTarget::new(section)?,
        owner,
        database: parts.archived_database(),
        consensus: parts.consensus.clone(),
        files: parts.files.clone(),
        identity: parts.identity.clone(),
        interval: Duration::from_secs(section.segment_seconds),
        schedule,
        keep: keep.map(Option::flatten),
        verify_schedule,
        create_options: Arc::new(create_options),
        verify: Arc::new(verify),
        revision: Arc::new(revision),
    }))
}
