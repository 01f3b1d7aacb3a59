//! Helpers for finding a free port, and for polling a condition instead of sleeping.

use std::fmt::Debug;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns a loopback port that was free at the time of the call.
#[must_use]
pub fn free_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a loopback port can be bound");
    listener.local_addr().expect("a bound socket has an address").port()
}

/// Waits until `condition` is true. Panics with `description` after 60 s.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{description} did not happen in time");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits like [`wait_until`], but lets other tasks run on the thread.
pub async fn wait_until_async(description: &str, mut condition: impl FnMut() -> bool) {
    let check = || std::future::ready(condition());
    wait_for_value(description, check, |is_met: &bool| *is_met).await;
}

/// Calls `fetch` until its value satisfies `predicate`, and returns that value. Panics with `description` and the last
/// value after 60 s.
pub async fn wait_for_value<T: Debug, F: Future<Output = T>>(
    description: &str,
    mut fetch: impl FnMut() -> F,
    predicate: impl Fn(&T) -> bool,
) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let value = fetch().await;
        if predicate(&value) {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for {description}; last value: {value:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
