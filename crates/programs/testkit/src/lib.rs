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

/// Returns the content of a small shared library that any program can load, for tests that replace a copy of it.
///
/// # Panics
/// If this program is linked statically.
pub fn shared_library() -> Vec<u8> {
    let maps = std::fs::read_to_string("/proc/self/maps").expect("/proc is not mounted");
    let library = maps.split_whitespace().find(|word| word.contains("/libgcc_s"));
    std::fs::read(library.expect("this program has not loaded libgcc_s")).expect("failed to read libgcc_s")
}
