//! Holds the firings of policies until their workflows are stored. This module does no I/O.
//!
//! Each tenant has a queue of its own, so one tenant's firings do not delay another's. A queue has one entry for each
//! policy and instance, which bounds its size without dropping an incident.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

struct TenantQueue<Key, Firing> {
    order: VecDeque<Key>,
    firings: HashMap<Key, Firing>,
}

/// A tenant has an entry for as long as a task is working on its queue.
pub(crate) struct FiringQueues<Key, Firing>(HashMap<String, TenantQueue<Key, Firing>>);

impl<Key: Clone + Eq + Hash, Firing> FiringQueues<Key, Firing> {
    pub(crate) fn new() -> Self {
        Self(HashMap::new())
    }

    /// Adds a firing, or replaces the waiting one with the same key in its place. Returns whether the caller must start
    /// a task for the tenant.
    pub(crate) fn push(&mut self, tenant: &str, key: Key, firing: Firing) -> bool {
        let needs_task = !self.0.contains_key(tenant);
        let queue = self.0.entry(tenant.to_owned()).or_insert_with(|| TenantQueue {
            order: VecDeque::new(),
            firings: HashMap::new(),
        });
        if queue.firings.insert(key.clone(), firing).is_none() {
            queue.order.push_back(key);
        }
        needs_task
    }

    /// Returns a tenant's oldest firing. After `None`, the tenant's task must end.
    pub(crate) fn pop(&mut self, tenant: &str) -> Option<Firing> {
        let queue = self.0.get_mut(tenant)?;
        let Some(key) = queue.order.pop_front() else {
            self.0.remove(tenant);
            return None;
        };
        queue.firings.remove(&key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_firings_drops_no_incident_and_delays_no_other_tenant() {
        let mut queues = FiringQueues::new();
        let mut tasks = 0;
        for repetition in 0..3 {
            for instance in 0..5000 {
                tasks += usize::from(queues.push("large", instance, (instance, repetition)));
            }
        }
        assert_eq!(tasks, 1);
        assert!(queues.push("small", 0, (0, 0)));
        assert_eq!(queues.pop("small"), Some((0, 0)));
        assert!(!queues.push("small", 1, (1, 0)), "its task is still running");

        let handled: Vec<_> = std::iter::from_fn(|| queues.pop("large")).collect();
        let latest: Vec<_> = (0..5000).map(|instance| (instance, 2)).collect();
        assert_eq!(handled, latest);
        assert!(queues.push("large", 0, (0, 3)), "its task has ended");
    }
}
