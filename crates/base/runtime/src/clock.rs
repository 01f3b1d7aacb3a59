//! The only module that reads the wall clock.
//!
//! Wall-clock time is for display and for stored timestamps. Deadlines and leases use [`tokio::time::Instant`], which
//! is monotonic.

/// Returns the current time in UTC.
#[expect(clippy::disallowed_methods, reason = "this is the only permitted call")]
pub fn now() -> jiff::Timestamp {
    jiff::Timestamp::now()
}
