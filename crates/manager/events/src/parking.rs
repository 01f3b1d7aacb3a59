//! Holds ("parks") messages whose execution is not known yet. It does no I/O.
//!
//! A producer's message can arrive before its execution's row is visible on this node. Such a message is kept for a few
//! seconds while the lookup is retried, and is dropped only after that.

use std::collections::VecDeque;
use std::time::Duration;

use conclave_types::ExecutionId;
use tokio::time::Instant;

/// How long a message stays parked before it is dropped.
pub(crate) const PARK_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between database lookups for the executions of parked messages.
pub(crate) const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);

/// The parked messages, oldest first.
#[derive(Debug)]
pub(crate) struct ParkingQueue<T> {
    capacity: usize,
    waiting: VecDeque<Parked<T>>,
    next_lookup: Option<Instant>,
}

#[derive(Debug)]
struct Parked<T> {
    execution: ExecutionId,
    deadline: Instant,
    item: T,
}

/// The messages that one check removes from the queue.
#[derive(Debug)]
pub(crate) struct Released<T> {
    /// Messages whose executions now exist.
    pub(crate) known: Vec<T>,
    /// Messages that have reached `PARK_TIMEOUT`.
    pub(crate) expired: Vec<(ExecutionId, T)>,
}

impl<T> ParkingQueue<T> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            waiting: VecDeque::new(),
            next_lookup: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Parks a message. If the queue is full, it evicts and returns the oldest one.
    pub(crate) fn park(&mut self, now: Instant, execution: ExecutionId, item: T) -> Option<(ExecutionId, T)> {
        let deadline = now + PARK_TIMEOUT;
        self.waiting.push_back(Parked {
            execution,
            deadline,
            item,
        });
        self.next_lookup.get_or_insert(now + LOOKUP_INTERVAL);
        let is_over_capacity = self.waiting.len() > self.capacity;
        let oldest = is_over_capacity.then(|| self.waiting.pop_front()).flatten()?;
        Some((oldest.execution, oldest.item))
    }

    /// Returns the time of the next lookup, if one is scheduled.
    pub(crate) fn next_lookup(&self) -> Option<Instant> {
        self.next_lookup
    }

    /// Returns the distinct executions of the parked messages.
    pub(crate) fn executions(&self) -> Vec<ExecutionId> {
        let mut ids: Vec<ExecutionId> = self.waiting.iter().map(|parked| parked.execution).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Removes and returns the messages whose executions are now known and those that have expired.
    pub(crate) fn release(&mut self, now: Instant, is_known: impl Fn(ExecutionId) -> bool) -> Released<T> {
        let mut released = Released {
            known: Vec::new(),
            expired: Vec::new(),
        };
        for parked in std::mem::take(&mut self.waiting) {
            if is_known(parked.execution) {
                released.known.push(parked.item);
            } else if parked.deadline <= now {
                released.expired.push((parked.execution, parked.item));
            } else {
                self.waiting.push_back(parked);
            }
        }
        self.next_lookup = (!self.waiting.is_empty()).then(|| now + LOOKUP_INTERVAL);
        released
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn execution(number: u128) -> ExecutionId {
        ExecutionId(Uuid::from_u128(number))
    }

    #[test]
    fn messages_stay_parked_until_known_or_expired() {
        let now = Instant::now();
        let mut parking = ParkingQueue::new(10);
        assert_eq!(parking.next_lookup(), None);
        assert!(parking.park(now, execution(1), "a").is_none());
        assert!(parking.park(now, execution(2), "b").is_none());
        assert!(parking.park(now, execution(1), "c").is_none());
        assert_eq!(parking.next_lookup(), Some(now + LOOKUP_INTERVAL));
        assert_eq!(parking.executions(), [execution(1), execution(2)]);
        let released = parking.release(now + LOOKUP_INTERVAL, |id| id == execution(1));
        assert_eq!(
            (released.known, released.expired.len(), parking.len()),
            (vec!["a", "c"], 0, 1)
        );
        let released = parking.release(now + PARK_TIMEOUT, |_| false);
        assert_eq!(
            (released.expired, parking.next_lookup()),
            (vec![(execution(2), "b")], None)
        );
    }

    #[test]
    fn full_queue_evicts_the_oldest_message() {
        let now = Instant::now();
        let mut parking = ParkingQueue::new(1);
        assert!(parking.park(now, execution(1), "a").is_none());
        assert_eq!(parking.park(now, execution(2), "b"), Some((execution(1), "a")));
        assert_eq!(parking.len(), 1);
    }
}
