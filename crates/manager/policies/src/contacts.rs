//! Tracks the arrival of a deployment's points. Times are in seconds on the manager's monotonic clock.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::healing::MetricStatus;
use crate::rule::PolicyRule;
use crate::{Point, Policy};

/// A point that was delayed for longer does not reflect the current state.
const STALE_AFTER: f64 = 60.0;
/// An offset that stays the same for this long comes from the host's clock. That of a backlog shrinks.
const STABLE_AFTER: f64 = 5.0;
const OFFSET_TOLERANCE: f64 = 2.0;
/// Points that arrive within this time belong to one collection.
const BATCH_WINDOW: f64 = 0.5;
/// The estimated interval follows a longer gap immediately, and shrinks by this factor with each shorter one.
const INTERVAL_DECAY: f64 = 0.9;
const RETENTION: f64 = 7.0 * 86_400.0;

/// The last points of each instance of one deployment.
#[derive(Debug, Clone)]
pub struct ContactLog {
    policies: Vec<Arc<Policy>>,
    instances: BTreeMap<String, Contact>,
}

/// The last points of one instance.
#[derive(Debug, Clone, Default)]
pub struct Contact {
    pub arrived_at: f64,
    /// The estimated time between two collections.
    pub interval: Option<f64>,
    /// The last match, by the indexes of the policy and of its pattern.
    matches: BTreeMap<(usize, usize), ServiceMatch>,
    clock: ClockOffset,
}

/// The last point that matched a pattern of a `host_failure` policy.
#[derive(Debug, Clone)]
pub struct ServiceMatch {
    pub service: String,
    /// The point's `ttl`, or else the policy's timeout.
    pub timeout: f64,
    due_at: f64,
}

impl ServiceMatch {
    #[must_use]
    pub fn status(&self, now: f64) -> MetricStatus {
        if now < self.due_at {
            MetricStatus::Current
        } else {
            MetricStatus::Overdue
        }
    }
}

/// An estimate of how far a host's clock is behind the manager's.
#[derive(Debug, Clone, Default)]
struct ClockOffset {
    accepted: f64,
    /// A much larger offset, and the time at which it was first seen.
    candidate: Option<(f64, f64)>,
}

impl ClockOffset {
    fn is_stale(&mut self, now: f64, offset: f64) -> bool {
        if offset - self.accepted <= STALE_AFTER {
            self.accepted = self.accepted.min(offset);
            self.candidate = None;
            return false;
        }
        let unchanged = self
            .candidate
            .filter(|(candidate, _)| (offset - candidate).abs() <= OFFSET_TOLERANCE);
        let (_, since) = *self.candidate.insert(unchanged.unwrap_or((offset, now)));
        let is_stable = now - since >= STABLE_AFTER;
        if is_stable {
            self.accepted = offset;
        }
        !is_stable
    }
}

impl ContactLog {
    #[must_use]
    pub fn new(policies: &[Policy]) -> Self {
        let host_failures = policies.iter().filter(|policy| policy.silence_timeout().is_some());
        Self {
            policies: host_failures.cloned().map(Arc::new).collect(),
            instances: BTreeMap::new(),
        }
    }

    /// Returns the deployment's `host_failure` policies.
    #[must_use]
    pub fn policies(&self) -> &[Arc<Policy>] {
        &self.policies
    }

    /// Records a point of an existing instance, and returns whether it is stale. `arrival` is the manager's Unix time.
    pub fn record(&mut self, now: f64, arrival: f64, point: &Point<'_>) -> bool {
        let first_contact = || Contact {
            arrived_at: now,
            ..Contact::default()
        };
        let contact = self
            .instances
            .entry(point.node_id.to_string())
            .or_insert_with(first_contact);
        let gap = now - contact.arrived_at;
        if gap >= BATCH_WINDOW {
            contact.interval = Some(gap.max(contact.interval.unwrap_or_default() * INTERVAL_DECAY));
        }
        contact.arrived_at = now;
        for (policy_index, policy) in self.policies.iter().enumerate() {
            let PolicyRule::Silence(patterns, timeout) = &policy.rule else {
                continue;
            };
            let timeout = point.ttl.unwrap_or(*timeout).max(1.0);
            for (pattern_index, pattern) in patterns.iter().enumerate() {
                if pattern.is_match(&point.service) {
                    let found = ServiceMatch {
                        service: point.service.to_string(),
                        timeout,
                        due_at: now + timeout,
                    };
                    contact.matches.insert((policy_index, pattern_index), found);
                }
            }
        }
        let was_buffered = point.delay.is_some_and(|delay| delay > STALE_AFTER);
        was_buffered
            || point
                .time
                .is_some_and(|time| contact.clock.is_stale(now, arrival - time))
    }

    #[must_use]
    pub fn contact(&self, instance: &str) -> Option<&Contact> {
        self.instances.get(instance)
    }

    /// Returns the service of an instance that is due first. `policy` is an index into [`Self::policies`].
    #[must_use]
    pub fn next_due(&self, policy: usize, instance: &str) -> Option<&ServiceMatch> {
        let entries = self.contact(instance)?.matches.range((policy, 0)..(policy + 1, 0));
        let matches = entries.map(|(_, found)| found);
        matches.min_by(|one, other| one.due_at.total_cmp(&other.due_at))
    }

    /// Forgets the instances that have been silent for a week, because they may have been deleted.
    pub fn prune(&mut self, now: f64) {
        self.instances.retain(|_, contact| now - contact.arrived_at < RETENTION);
    }
}
