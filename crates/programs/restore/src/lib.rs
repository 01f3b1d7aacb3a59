//! Restores a stopped or new node from its backups (docs/operations/backup.md).
//!
//! [`restore`] is the one procedure for both kinds of database. It downloads and verifies everything without touching
//! the node's data, and only then replaces the cluster state and the database. If it is interrupted between those two
//! replacements, the node does not start, and the restore can be repeated.
//!
//! `managed` and `external` have the steps in which the two kinds differ.

pub mod external;
mod files;
mod kept_state;
mod keys;
mod managed;
mod newer_data;
mod outcome;
mod procedure;
mod request;
mod settings;
pub mod stopped_node;
pub mod target;
mod target_choice;

pub use kept_state::EMPTY_DATA_DIR_ADVICE;
pub use keys::describe_skipped;
pub use newer_data::{Comparison, NewerData, compare_with_target};
pub use outcome::{DatabaseOutcome, ExternalOutcome, ManagedOutcome, Outcome};
pub use procedure::restore;
pub use request::RestoreRequest;
