//! Real servers for tests. Each one listens on a free port, keeps its files in a temporary directory, and is stopped
//! when its guard is dropped.
//!
//! A failure here fails the test, so these functions panic instead of returning errors.

#[cfg(feature = "broker")]
mod broker;
mod capability;
#[cfg(feature = "store")]
mod database;
#[cfg(feature = "store")]
pub mod fixtures;
mod postgres;
mod process;
#[cfg(feature = "store")]
pub mod proofs;
mod shared;
mod wait;

#[cfg(feature = "broker")]
pub use broker::TestBroker;
pub use capability::{Capability, require};
#[cfg(feature = "store")]
pub use database::TestDatabase;
pub use postgres::TestPostgres;
pub use process::TestServer;
pub use shared::{SharedFixture, lock_file};
pub use wait::{free_port, wait_for_value, wait_until, wait_until_async};
