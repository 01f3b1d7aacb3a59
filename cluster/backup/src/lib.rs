//! Backups of the database, the files and the cluster state, with point-in-time restore.
//!
//! [`BackupTarget`] is the configured directory or bucket, and [`BackupRepository`] gives access to its contents.
//! [`create`] creates a base backup of the database. [`Archive`] checks the target on every node. On the primary's
//! node, it archives the WAL and the changes to the cluster state, and runs the schedules. [`plan`] chooses what to
//! restore from, [`recover`] recovers the database in a separate directory, and [`state`] provides the files and keys
//! for the same point in time. This crate never replaces data that is in use.
//!
//! With an external database, the leader archives only the cluster state, and [`FileBackup`] replaces the base backup.
//!
//! See docs/operations/backup.md for usage, and decisions 20, 65, 72 and 83 for the design.

mod adoption;
mod archive;
mod archive_slot;
mod archived_database;
mod backup_slot;
mod base_stream;
mod claim;
mod claim_check;
mod create;
mod divergence;
mod encryption;
mod error;
mod file_backup;
mod idle_period;
mod manifest;
mod monitor;
mod opening;
mod ownership;
mod pack;
mod passphrase;
pub mod plan;
mod recovery_point;
mod renewal;
mod repository;
mod restore;
mod retention;
mod retention_policy;
mod revert;
mod schedule;
mod scheduler;
mod scratch;
mod segment_closer;
mod segment_schedule;
mod session;
mod shutdown_flush;
mod slot_maintenance;
pub mod state;
mod stopped_wal;
mod storage;
mod takeover;
mod target;
mod target_check;
mod timeline_ranges;
pub mod wal;
mod wal_archiver;

pub use archive::{Archive, ArchiveOptions, OwnerNameFn};
pub use archived_database::ArchivedDatabase;
pub use claim_check::start_claim_check;
pub use create::{CreateOptions, create};
pub use error::BackupError;
pub use file_backup::FileBackup;
pub use manifest::{BackupPart, Compression, Manifest, UnusableReason, Verified};
pub use repository::{BackupRepository, RepositoryContents};
pub use restore::{
    ProgressFn, RecoveredServer, RestoreOptions, RestoreProgress, RestoreSource, RestoredDatabase, check_space, clear,
    recover,
};
pub use retention::{Pruned, prune, remove_all_backups};
pub use retention_policy::RetentionPolicy;
pub use schedule::Schedule;
pub use scratch::ScratchDirectory;
pub use shutdown_flush::ShutdownFlush;
pub use slot_maintenance::start_slot_maintenance;
pub use storage::MissingFeature;
pub use takeover::{Claimant, NewerWrites, unfinished_owner};
pub use target::{BackupTarget, TargetUser};
pub use target_check::CheckedTarget;
pub use timeline_ranges::TimelineRange;

/// The maximum time between two successful uploads to a target, or checks of it.
const MAX_UPLOAD_AGE: std::time::Duration = std::time::Duration::from_secs(300);
