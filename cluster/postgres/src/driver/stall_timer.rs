//! Detects a standby that neither streams nor replays WAL. This module does no I/O, and the caller passes in the time.

use std::time::Duration;

use conclave_cluster_state::database::Lsn;

/// How long a standby with an upstream may make no progress before the driver repairs it.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(6);
/// A server whose request for WAL was rejected sends another one well within this time.
const WAL_RETRY_WINDOW: Duration = Duration::from_secs(3);

/// Measures the time since a standby that is not streaming last made progress.
#[derive(Debug, Clone, Default)]
pub(super) struct StallTimer {
    /// The time from which the stall is measured, or `None` if the timer is stopped.
    stalled_since: Option<Duration>,
    /// The highest replayed position. A server that keeps crashing and replaying the same WAL does not exceed it.
    max_replayed: Lsn,
    /// The number of WAL requests of a starting server, and the time at which that number was first seen.
    wal_requests: u64,
    last_wal_request: Option<Duration>,
}

impl StallTimer {
    /// Records that the standby is not streaming. `replayed` is `None` if the server does not respond.
    pub(super) fn record_not_streaming(&mut self, now: Duration, replayed: Option<Lsn>) {
        if let Some(replayed) = replayed.filter(|replayed| *replayed > self.max_replayed) {
            self.max_replayed = replayed;
            self.stalled_since = None;
        }
        self.stalled_since.get_or_insert(now);
    }

    /// Records that the standby rejects connections because it has not reached a consistent state yet.
    ///
    /// Its position cannot be queried, and recovery may take any time. A server that is replaying or streaming WAL
    /// sends no new requests for it, so only one that keeps requesting WAL counts as stalled.
    pub(super) fn record_starting(&mut self, now: Duration, wal_requests: u64) {
        if wal_requests != self.wal_requests {
            self.wal_requests = wal_requests;
            self.last_wal_request = Some(now);
        }
        let is_retrying = self
            .last_wal_request
            .is_some_and(|at| now.saturating_sub(at) < WAL_RETRY_WINDOW);
        if !is_retrying {
            self.stalled_since = None;
        }
        self.stalled_since.get_or_insert(now);
    }

    pub(super) fn has_expired(&self, now: Duration) -> bool {
        self.stalled_since
            .is_some_and(|since| now.saturating_sub(since) >= STALL_TIMEOUT)
    }
}
