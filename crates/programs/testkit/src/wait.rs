//! Helpers for finding a free port, and for polling a condition instead of sleeping.

use std::time::{Duration, Instant};

/// Returns a loopback port that was free at the time of the call.
#[must_use]
pub fn free_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a loopback port can be bound");
    listener.local_addr().expect("a bound socket has an address").port()
}

/// Waits until `condition` is true. Panics with `description` after 60 s.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "{description} did not happen in time");
        std::thread::sleep(Duration::from_millis(10));
    }
}
