//! Decides when a lease has expired. The worker and the observer each measure with their own monotonic clock.

use std::time::Duration;

/// The timeouts of leases.
#[derive(Debug, Clone, Copy)]
pub struct LeaseTimes {
    /// A worker suspends an operation whose lease it has not renewed for this long.
    pub duration: Duration,
    /// A manager revokes a lease that has not been renewed for this long.
    pub timeout: Duration,
    /// A longer gap between two reads suggests a database outage, during which the worker could not renew the lease.
    pub max_read_gap: Duration,
}

impl LeaseTimes {
    /// Returns the timeouts for a value of `timeout_scale`.
    pub fn scaled(scale: u32) -> Self {
        Self {
            duration: Duration::from_secs(6) * scale,
            timeout: Duration::from_secs(10) * scale,
            max_read_gap: Duration::from_secs(3) * scale,
        }
    }

    /// Returns whether a worker must suspend an operation. It never does in a single-node cluster, where no other node
    /// could repeat the operation.
    pub fn must_suspend(&self, since_renewal: Duration, nodes: usize) -> bool {
        nodes > 1 && since_renewal >= self.duration
    }
}

/// Measures for how long a lease has not been renewed.
#[derive(Debug, Default)]
pub struct LeaseWatch {
    renewals: Option<i64>,
    unchanged_for: Duration,
}

impl LeaseWatch {
    /// Takes the lease's counter and the time since the previous read. Returns whether the lease has expired.
    pub fn has_expired(&mut self, renewals: i64, gap: Duration, times: LeaseTimes) -> bool {
        let is_unchanged = self.renewals.replace(renewals) == Some(renewals);
        self.unchanged_for = match is_unchanged && gap <= times.max_read_gap {
            true => self.unchanged_for + gap,
            false => Duration::ZERO,
        };
        self.unchanged_for >= times.timeout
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
            watch.has_expired(renewals, Duration::from_secs(gap), LeaseTimes::scaled(1))
        })
    }

    #[test]
    fn a_lease_expires_only_after_the_timeout_without_renewal() {
        assert_eq!(expiry(|_| (0, 1)), Some(10));
        assert_eq!(expiry(|number| (number / 9, 1)), None);
        assert_eq!(expiry(|number| (number.min(20), 1)), Some(30));
    }

    #[test]
    fn a_worker_suspends_before_the_timeout_at_every_scale_unless_its_node_is_alone() {
        for scale in 1..=20 {
            let times = LeaseTimes::scaled(scale);
            assert!(!times.must_suspend(Duration::from_secs(5) * scale, 3));
            assert!(times.must_suspend(times.timeout - times.max_read_gap, 3));
            assert!(!times.must_suspend(1000 * times.timeout, 1));
        }
    }

    #[test]
    fn a_database_outage_restarts_the_timeout() {
        assert_eq!(expiry(|number| (0, if number == 9 { 600 } else { 1 })), Some(19));
    }
}
