//! Backups of the database, the files and the cluster state, with point-in-time restore.
//!
//! [`create`] creates a base backup of the database. [`Archive`] runs on every node but is only active on the primary:
//! it archives the WAL and the changes to the cluster state, and creates scheduled backups. [`BackupRepository`] is the
//! directory or bucket that stores them. [`plan`] chooses what to restore from, [`restore`] recovers the database in a
//! separate directory, and [`state`] provides the files and keys for the same point in time. This crate never replaces
//! data that is in use.
//!
//! See docs/operations/backup.md for usage, and decisions 20 and 65 for the design.

mod archive;
mod claim;
mod create;
mod error;
mod manifest;
mod pack;
pub mod plan;
mod programs;
mod repository;
mod restore;
mod retention;
mod s3;
mod schedule;
mod scratch;
pub mod state;
pub mod wal;
mod wal_archiver;

pub use archive::{Archive, ArchiveOptions, OwnerNameFn};
pub use create::{CreateOptions, create};
pub use error::BackupError;
pub use manifest::{BackupPart, Manifest, UnusableReason, Verified};
pub use programs::Programs;
pub use repository::{BackupRepository, RepositoryContents};
pub use restore::{RestoreOptions, RestoredDatabase, clear, restore};
pub use retention::{Pruned, prune};
pub use schedule::Schedule;
pub use scratch::ScratchDirectory;

/// The maximum time between two successful uploads to a target, or checks of it.
const MAX_UPLOAD_AGE: std::time::Duration = std::time::Duration::from_secs(300);
