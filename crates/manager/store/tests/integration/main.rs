//! Integration tests of the store, in one binary so that they are linked once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]
#![allow(
    clippy::disallowed_methods,
    reason = "the store is tested without the crate that authorizes"
)]

mod authority;
mod changes;
mod commit_markers;
mod database;
mod filters;
mod pause;
mod pending_work;
mod request_transactions;
mod snapshots;
mod visibility;
mod waiting;
