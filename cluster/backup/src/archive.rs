//! Background tasks for backups. Every node checks its targets, and the node with the primary database writes to them.
//!
//! Each target has its own tasks and replication slot, so one that fails or hangs does not delay the other.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::backup::TargetSettings;
use conclave_consensus::Consensus;
use conclave_filesync::{ChunkSource, FileSync};
use conclave_net::NodeIdentity;
use conclave_runtime::{Live, Tasks};
use conclave_status::details::{ArchiveDetails, WalArchiveDetails};
use conclave_types::TargetRole;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::monitor::{BackupStatus, Monitor};
use crate::segment_closer::{self, TargetMarkers};
use crate::shutdown_flush::TargetFlush;
use crate::state::{AnyTarget, StateArchiver, StateStatus, TargetChunks};
use crate::{
    ArchivedDatabase, BackupError, BackupRepository, BackupTarget, CheckedTarget, CreateOptions, RetentionPolicy,
    Schedule, ShutdownFlush, scheduler, wal_archiver,
};

/// A failed backup or pruning is retried after this many segment intervals, and at least every five minutes.
const RETRY_INTERVALS: u32 = 10;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The result of an asynchronous callback.
type Pending<T> = BoxFuture<'static, Result<T, BackupError>>;

/// Callback that returns the name under which this cluster owns the repository. The name may change with the replicated
/// state.
pub type OwnerNameFn = Arc<dyn Fn() -> String + Send + Sync>;

/// The settings of one target of an [`Archive`].
#[derive(Clone)]
pub struct ArchiveOptions {
    pub role: TargetRole,
    pub target: BackupTarget,
    pub owner: OwnerNameFn,
    pub database: ArchivedDatabase,
    /// The source of the cluster state.
    pub consensus: Consensus,
    /// The source of the files' contents.
    pub files: FileSync,
    /// Node identity, which holds the cluster key.
    pub identity: NodeIdentity,
    /// Maximum delay before a change is archived.
    pub interval: Duration,
    /// Schedule for automatic backups.
    pub schedule: Option<Schedule>,
    /// The backups that remain after an automatic one, or `None` while the nodes disagree about retention.
    pub keep: Live<Option<RetentionPolicy>>,
    /// Schedule for automatic trial restores.
    pub verify_schedule: Option<Schedule>,
    /// Returns the settings of an automatic backup.
    pub create_options: Arc<dyn Fn() -> Result<CreateOptions, BackupError> + Send + Sync>,
    /// Runs a trial restore of the database with a system identifier.
    pub verify: Arc<dyn Fn(BackupRepository, String) -> Pending<()> + Send + Sync>,
    /// Returns the number of transactions that have ended on the primary, without those of the health probes.
    pub revision: Arc<dyn Fn() -> Pending<i64> + Send + Sync>,
}

impl ArchiveOptions {
    /// Returns the system identifier under which the target stores this cluster.
    pub(crate) fn system_id(&self) -> Option<String> {
        self.consensus.state().borrow().archive_id(self.database.is_external())
    }

    pub(crate) fn settings(&self) -> TargetSettings {
        TargetSettings::of(self.role)
    }

    pub(crate) fn retry_delay(&self) -> Duration {
        (self.interval * RETRY_INTERVALS).min(MAX_RETRY_DELAY)
    }
}

/// Handle to the background tasks.
pub struct Archive {
    targets: Vec<TargetArchive>,
    /// The file store repairs from the targets for as long as this reference exists.
    _chunks: Arc<dyn ChunkSource>,
}

impl Archive {
    /// Starts the tasks. This does not wait for a target. The options differ only in what concerns their target.
    pub fn start(first: &ArchiveOptions, second: Option<&ArchiveOptions>, tasks: &Tasks) -> Self {
        let all_options = std::iter::once(first).chain(second);
        let targets: Vec<TargetArchive> = all_options
            .map(|options| TargetArchive::start(options, tasks))
            .collect();
        segment_closer::start(
            first,
            targets.iter().map(|archive| archive.markers.clone()).collect(),
            tasks,
        );
        let chunks_of = |archive: &TargetArchive| TargetChunks::new(&archive.flush.options, archive.target.clone());
        let chunks: Arc<dyn ChunkSource> = Arc::new(AnyTarget(targets.iter().map(chunks_of).collect()));
        first.files.copies().use_backup(Arc::downgrade(&chunks));
        Self {
            targets,
            _chunks: chunks,
        }
    }

    pub fn shutdown_flush(&self) -> ShutdownFlush {
        ShutdownFlush(self.targets.iter().map(|archive| archive.flush.clone()).collect())
    }

    pub fn target(&self, role: TargetRole) -> Option<CheckedTarget> {
        self.of_target(role).map(|archive| archive.target.clone())
    }

    /// Returns what this node itself knows about a target.
    pub fn details(&self, role: TargetRole) -> Option<ArchiveDetails> {
        self.of_target(role).map(TargetArchive::details)
    }

    /// Returns whether the primary's node has compared each target with its data, or has failed to.
    pub(crate) fn has_compared_targets(&self) -> bool {
        self.targets.iter().all(TargetArchive::is_compared)
    }

    fn of_target(&self, role: TargetRole) -> Option<&TargetArchive> {
        self.targets.iter().find(|archive| archive.flush.options.role == role)
    }
}

/// The tasks of one target.
struct TargetArchive {
    target: CheckedTarget,
    wal: watch::Receiver<WalArchiveDetails>,
    state: watch::Receiver<StateStatus>,
    backups: watch::Receiver<BackupStatus>,
    backup_error: watch::Receiver<Option<String>>,
    markers: TargetMarkers,
    flush: TargetFlush,
}

impl TargetArchive {
    fn start(options: &ArchiveOptions, tasks: &Tasks) -> Self {
        let target = CheckedTarget::start(options, tasks);
        let (backup_status, backups) = watch::channel(BackupStatus::default());
        let (wal_status, wal) = watch::channel(WalArchiveDetails::default());
        let is_stopping = watch::Sender::new(false);
        let files = StateArchiver::start(
            options,
            target.clone(),
            backups.clone(),
            wal.clone(),
            is_stopping.subscribe(),
            tasks,
        );
        let state = files.status();
        let (found_timeline, abandoned_timeline) = watch::channel(None);
        wal_archiver::start(options, target.clone(), files, wal_status, found_timeline, tasks);
        let markers = TargetMarkers {
            markers: Arc::default(),
            backups: backups.clone(),
        };
        let monitor = Monitor {
            options: options.clone(),
            target: target.clone(),
            wal: wal.clone(),
            state: state.clone(),
            markers: Arc::clone(&markers.markers),
            abandoned_timeline,
            status: backup_status,
        };
        monitor.start(tasks);
        let flush = TargetFlush {
            options: options.clone(),
            target: target.clone(),
            wal: wal.clone(),
            state: state.clone(),
            is_stopping,
        };
        Self {
            flush,
            markers,
            backup_error: scheduler::start(
                options,
                target.clone(),
                backups.clone(),
                wal.clone(),
                state.clone(),
                tasks,
            ),
            target,
            wal,
            state,
            backups,
        }
    }

    fn is_compared(&self) -> bool {
        if self.target.error().is_some() {
            return true;
        }
        if self.flush.options.database.is_external() {
            let files = &self.state.borrow().details;
            return files.archived_at.is_some() || files.error.is_some();
        }
        let wal = self.wal.borrow();
        wal.active || wal.trouble.is_some()
    }

    fn details(&self) -> ArchiveDetails {
        let backups = self.backups.borrow().clone();
        let mut details = ArchiveDetails {
            wal: self.wal.borrow().clone(),
            files: Some(self.state.borrow().details.clone()),
            backup: backups.details,
            target_error: self.target.error(),
            encrypted: self
                .target
                .current()
                .ok()
                .flatten()
                .map(|repository| repository.is_encrypted()),
            ..ArchiveDetails::default()
        };
        details.wal.gaps.extend(backups.gap);
        details.backup.error = details.backup.error.or_else(|| self.backup_error.borrow().clone());
        details
    }
}
