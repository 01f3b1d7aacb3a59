//! Real servers for tests. Each one listens on a free port, keeps its files in a temporary directory, and is stopped
//! when its guard is dropped.
//!
//! A failure here fails the test, so these functions panic instead of returning errors.

mod capability;
mod postgres;
mod process;
mod shared;
mod wait;

pub use capability::{Capability, require};
pub use postgres::TestPostgres;
pub use process::TestServer;
pub use shared::{SharedFixture, lock_file};
pub use wait::{free_port, wait_for_value, wait_until, wait_until_async};
