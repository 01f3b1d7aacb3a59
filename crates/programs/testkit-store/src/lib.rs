//! Databases with the manager's schema, and data for them. Only the tests that need the store depend on this crate,
//! so an edit of the store rebuilds no others.

mod database;
pub mod fixtures;
pub mod proofs;

pub use database::TestDatabase;
