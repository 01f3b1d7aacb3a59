//! The directories of deployments: their versions, the leases on them, and the objects that they consist of.
//!
//! Transactions lock rows in this order: remote task, lease, head, state.

mod activity;
mod heads;
mod history;
mod leases;
mod objects;
mod owners;

pub use activity::{DirectoryActivity, DirectoryCounters};
pub use heads::{DirectoryCommit, DirectoryHead, DirectoryMirror};
pub use history::{HistoryConditions, ReplacedVersion};
pub(crate) use leases::IS_HOLDING_CLAIM;
pub use leases::{DirectoryLease, DirectoryRequest};
pub use objects::{ObjectLocation, StoredObject};
