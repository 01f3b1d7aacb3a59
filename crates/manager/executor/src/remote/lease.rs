//! Decides when the lease of an operation in a management worker has expired. This module does no I/O.

use std::time::Duration;

use conclave_agent_protocol::LEASE_TIMEOUT;

/// Interval at which the owner reads the lease.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A longer gap between two reads suggests a database outage, during which the worker could not renew the lease.
const MAX_READ_GAP: Duration = Duration::from_secs(3);

/// Measures, on the owner's clock alone, for how long a lease has not been renewed.
#[derive(Default)]
pub(super) struct LeaseWatch {
    renewals: Option<i64>,
    unchanged_for: Duration,
}

impl LeaseWatch {
    /// Takes the lease's counter and the time since the previous read. Returns whether the lease has expired.
    pub(super) fn has_expired(&mut self, renewals: i64, gap: Duration) -> bool {
        let is_unchanged = self.renewals.replace(renewals) == Some(renewals);
        self.unchanged_for = match is_unchanged && gap <= MAX_READ_GAP {
            true => self.unchanged_for + gap,
            false => Duration::ZERO,
        };
        self.unchanged_for >= LEASE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of the read at which the lease expires.
    fn expiry(read: impl Fn(i64) -> (i64, u64)) -> Option<i64> {
        let mut watch = LeaseWatch::default();
        (0..100).find(|number| {
            let (renewals, gap) = read(*number);
            watch.has_expired(renewals, Duration::from_secs(gap))
        })
    }

    #[test]
    fn a_lease_expires_only_after_the_timeout_without_renewal() {
        assert_eq!(expiry(|_| (0, 1)), Some(10));
        assert_eq!(expiry(|number| (number / 9, 1)), None);
        assert_eq!(expiry(|number| (number.min(20), 1)), Some(30));
    }

    #[test]
    fn a_database_outage_restarts_the_timeout() {
        assert_eq!(expiry(|number| (0, if number == 9 { 600 } else { 1 })), Some(19));
    }
}
