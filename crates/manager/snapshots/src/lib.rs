//! Creates and restores snapshots, which are archives of all user data on the manager
//! (docs/operations/backup.md#snapshots).
//!
//! A snapshot contains the database at one point in time and the files that it refers to at that time. Users can keep
//! working while it is created. A restore is atomic: the database is replaced in one transaction, and requests are
//! rejected until the files are restored too, which any manager can complete.
//!
//! This crate knows nothing about HTTP or permissions.

mod archive;
mod cloudify;
mod create;
mod error;
mod hold;
mod paths;
mod restore;
mod snapshots;
mod worker;

pub use cloudify::{EnabledSchedule, Findings, ImportReport, report_import};
pub use error::SnapshotError;
pub use snapshots::{SnapshotContents, SnapshotOptions, Snapshots};
