//! Background tasks for backups. They run on every node but are only active on the node with the primary database.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_filesync::FileSync;
use conclave_net::NodeIdentity;
use conclave_postgres::Database;
use conclave_runtime::{Tasks, clock};
use conclave_status::details::{ArchiveDetails, StateArchiveDetails, WalArchiveDetails};
use tokio::sync::watch;

use crate::schedule::BackupStatus;
use crate::state::StateArchiver;
use crate::{BackupError, BackupRepository, CreateOptions, Schedule, schedule, wal_archiver};

/// Callback that returns the name under which this cluster owns the repository. The name may change with the replicated
/// state.
pub type OwnerNameFn = Arc<dyn Fn() -> String + Send + Sync>;

/// The settings of an [`Archive`].
#[derive(Clone)]
pub struct ArchiveOptions {
    pub repository: BackupRepository,
    pub owner: OwnerNameFn,
    /// This node's PostgreSQL.
    pub database: Database,
    /// The source of the cluster state.
    pub consensus: Consensus,
    /// The source of the files' contents.
    pub files: FileSync,
    /// Node identity, which holds the cluster key.
    pub identity: NodeIdentity,
    /// The file with the passphrase for the cluster's keys. Without it, they are not archived.
    pub passphrase_file: Option<PathBuf>,
    /// Maximum delay before a change is archived.
    pub interval: Duration,
    /// Schedule for automatic backups.
    pub schedule: Option<Schedule>,
    /// Returns the settings of an automatic backup.
    pub create_options: Arc<dyn Fn() -> Result<CreateOptions, BackupError> + Send + Sync>,
}

/// Handle to the background tasks.
pub struct Archive {
    wal: watch::Receiver<WalArchiveDetails>,
    state: watch::Receiver<StateArchiveDetails>,
    backups: watch::Receiver<BackupStatus>,
}

impl Archive {
    /// Starts the tasks.
    pub fn start(options: &ArchiveOptions, tasks: &Tasks) -> Self {
        let backups = schedule::start(options, tasks);
        let files = StateArchiver::start(options, backups.clone(), tasks);
        let state = files.status();
        let wal = wal_archiver::start(options, files, tasks);
        Self { wal, state, backups }
    }

    /// Returns the most important problem, with its remedy, and the current status.
    pub fn health(&self) -> (Option<String>, ArchiveDetails) {
        let mut backup = self.backups.borrow().details.clone();
        backup.age_seconds = backup
            .created_at
            .map(|at| clock::now().duration_since(at).as_secs().max(0));
        let details = ArchiveDetails {
            wal: self.wal.borrow().clone(),
            files: Some(self.state.borrow().clone()),
            backup,
        };
        let error = details
            .archiving_error()
            .or(details.backup.error.as_deref())
            .map(str::to_owned);
        let gap = details.wal.gaps.last().map(|gap| {
            format!(
                "WAL was removed before it was archived ({gap}), and there is no later backup: create one with \
                 `conclave backup create`"
            )
        });
        (error.or(gap), details)
    }
}
