//! Snapshots of the manager: what its users have made, in one archive, and back (docs/snapshots.md).
//!
//! One is made of a single moment of the record, and of the files that the record names at that moment, while everybody goes on working. Restoring is
//! whole or absent: the record changes in one transaction, and until the files have followed, which any manager sees to, nobody is let in.
//!
//! It knows nothing of HTTP, or of who may do what.

mod archive;
mod cloudify;
mod create;
mod error;
mod place;
mod restore;
mod snapshots;
mod worker;

pub use error::SnapshotError;
pub use snapshots::{SnapshotOptions, Snapshots, Wishes};
