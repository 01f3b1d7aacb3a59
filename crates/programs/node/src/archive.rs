//! Connects the backup tasks to this node, if a backup target is configured.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_backup::{ArchiveOptions, BackupError, BackupRepository, CreateOptions, OwnerNameFn, Programs, Schedule};
use conclave_config::{BackupSection, NodeConfig};
use conclave_consensus::{Consensus, cluster_incarnation};
use conclave_filesync::FileSync;
use conclave_net::NodeIdentity;
use conclave_postgres::{Database, REPLICATION_USER};
use conclave_runtime::Tasks;
use conclave_runtime::account::Account;
use conclave_status::details::ArchiveDetails;

/// Returns the maximum age of a WAL segment before it is switched so that it can be archived. Returns `None` if backups
/// are not configured.
pub(crate) fn max_segment_age(config: &NodeConfig) -> Option<Duration> {
    let backup = config.backup.as_ref()?;
    Some(Duration::from_secs(backup.segment_seconds))
}

/// Returns the options for a verified base backup through this node. `owner` is the cluster's owner name in the
/// repository.
///
/// # Errors
/// Fails if PostgreSQL or its account is missing.
pub fn backup_options(
    config: &NodeConfig,
    identity: &NodeIdentity,
    owner: String,
) -> Result<CreateOptions, BackupError> {
    Ok(CreateOptions {
        programs: postgres_programs(config)?,
        host: config.proxy_address().to_string(),
        port: config.ports.database_proxy,
        user: REPLICATION_USER.into(),
        password: conclave_postgres::replication_password(identity),
        spool: config.data_dir.join("postgres/backup"),
        cluster_id: identity.cluster_id.clone(),
        owner,
        node_name: config.node.name.clone(),
        verify: true,
    })
}

/// Finds PostgreSQL's programs and account.
///
/// # Errors
/// Fails if either is missing.
pub fn postgres_programs(config: &NodeConfig) -> Result<Programs, BackupError> {
    let bin = conclave_postgres::programs_dir(&config.data_dir, config.postgres_bin_dir.as_deref());
    Ok(Programs {
        bin: bin.map_err(|error| BackupError::Other(error.to_string()))?,
        account: Account::for_children(&config.accounts.postgres)?,
    })
}

/// Parses `backup.schedule`.
pub(crate) fn schedule(backup: &BackupSection) -> Result<Option<Schedule>, BackupError> {
    backup
        .schedule
        .as_ref()
        .map(|cron| Schedule::new(cron, backup.keep))
        .transpose()
}

/// The backup tasks, if there are any.
pub(crate) struct Archive(Option<conclave_backup::Archive>);

impl Archive {
    pub(crate) fn start(
        config: &NodeConfig,
        identity: &NodeIdentity,
        database: Option<&Database>,
        consensus: &Consensus,
        files: &FileSync,
        tasks: &Tasks,
    ) -> Result<Self> {
        let (Some(backup), Some(database)) = (&config.backup, database) else {
            return Ok(Self(None));
        };
        let state = consensus.state();
        let owner: OwnerNameFn = Arc::new(move || cluster_incarnation(&state.borrow()));
        let create = (config.clone(), identity.clone(), Arc::clone(&owner));
        let options = ArchiveOptions {
            repository: BackupRepository::open(&backup.target, &backup.s3).context("open the backup target")?,
            owner,
            database: database.clone(),
            consensus: consensus.clone(),
            files: files.clone(),
            identity: identity.clone(),
            passphrase_file: backup.passphrase_file.clone(),
            interval: Duration::from_secs(backup.segment_seconds),
            schedule: schedule(backup)?,
            create_options: Arc::new(move || backup_options(&create.0, &create.1, (create.2)())),
        };
        Ok(Self(Some(conclave_backup::Archive::start(&options, tasks))))
    }

    /// Returns the cause if the archive is unhealthy, and its details. Returns `None` if no target is configured.
    pub(crate) fn health(&self) -> Option<(Option<String>, ArchiveDetails)> {
        self.0.as_ref().map(conclave_backup::Archive::health)
    }
}
