//! Keeps concurrent tests off each other's loopback addresses.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use conclave_testkit::lock_file;

/// The exclusive use of a range of loopback addresses in the current network namespace.
///
/// nextest runs each cluster test in its own namespace (see `deploy/isolate`), so this lock only makes tests wait when
/// they run without root or under `cargo test`.
#[derive(Clone)]
pub struct AddressLock {
    _file: Arc<File>,
}

impl AddressLock {
    /// Waits until no other test uses 127.0.0.0/24.
    pub async fn wait() -> Self {
        let _file = lock_file(lock_path(0)).await.into();
        Self { _file }
    }
}

/// Reserves a free range in 127.0.100.0 to 127.0.255.255, and returns the address for its first node.
///
/// The reservation lasts until the process exits, because a manager that ran in this process may keep a socket until
/// then.
pub(crate) fn reserve_range() -> Ipv4Addr {
    let reserve = |range| {
        let file = File::create(lock_path(range)).expect("failed to create an address lock");
        file.try_lock().ok()?;
        std::mem::forget(file);
        Some(Ipv4Addr::new(127, 0, range, 11))
    };
    (100..=255).find_map(reserve).expect("all address ranges are in use")
}

fn lock_path(range: u8) -> std::path::PathBuf {
    let namespace = std::fs::metadata("/proc/thread-self/ns/net").expect("failed to identify the network namespace");
    let user = nix::unistd::Uid::effective();
    std::env::temp_dir().join(format!("conclave-addresses-{user}-{}-{range}.lock", namespace.ino()))
}
