//! Immutable, content-addressed directory trees, and local copies of them
//! (docs/development/decisions/0063-store-deployment-directories-as-trees-that-commit-with-results.md).
//!
//! An *object* is a chunk of the file store's content format. A file is a [`Content`], and so is the listing of a
//! directory, so one hash identifies a whole [`Tree`]. A [`Checkout`] commits local directories as such a tree to a
//! [`Repository`].
//!
//! This crate knows neither the database nor the network. Its functions block.

mod bundle;
mod check;
mod checkout;
mod edit;
mod import;
mod item;
mod objects;
mod repository;
mod tree;
mod working_copy;

pub use bundle::{Bundle, write_bundle};
pub use check::{ObjectCheck, are_intact, damaged_paths, unless_missing};
pub use checkout::{Checkout, Commit, CommitReport, Pauser};
pub use edit::{Change, Conflicts, Entries, differences};
pub use import::import;
pub use item::Item;
pub use objects::{Content, ContentReader, ObjectReader, ObjectStore, ObjectWriter, copy_contents};
pub use repository::{Head, Proposal, Purpose, Repository};
pub use tree::{Tree, mark_reachable};
pub use working_copy::{OnConflict, Quota, QuotaExceeded, WorkingCopy, WorkingCopyOptions, recorded_usage};

/// The result of this crate's functions.
pub type Result<T> = std::result::Result<T, conclave_filesync::FileSyncError>;
