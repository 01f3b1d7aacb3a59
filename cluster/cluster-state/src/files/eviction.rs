//! The eviction queue for previous file versions. It lists them oldest first and tracks their total memory use.

use imbl::Vector;
use serde::{Deserialize, Serialize};

use super::path::FilePath;

/// Approximate memory use of one previous version and its map entries, excluding the path. It is a constant so that
/// every node computes the same total.
const VERSION_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vector<(u64, FilePath)>", into = "Vector<(u64, FilePath)>")]
pub(super) struct EvictionQueue {
    order: Vector<(u64, FilePath)>,
    bytes: usize,
}

fn bytes(path: &FilePath) -> usize {
    path.as_bytes().len() + VERSION_OVERHEAD_BYTES
}

impl EvictionQueue {
    pub(super) fn push(&mut self, since: u64, path: FilePath) {
        self.bytes += bytes(&path);
        self.order.push_back((since, path));
    }

    /// Returns whether the size limit may have evicted an entry that was added after index `since`. Eviction leaves the
    /// queue nearly full.
    pub(super) fn may_have_overflowed(&self, since: u64, max_bytes: usize) -> bool {
        let starts_later = self.order.front().is_some_and(|(oldest, _)| *oldest > since);
        starts_later && self.bytes > max_bytes / 2
    }

    /// Removes and returns the oldest entry if it is older than index `since`, or if all entries together use more than
    /// `max_bytes`.
    pub(super) fn pop(&mut self, since: u64, max_bytes: usize) -> Option<(u64, FilePath)> {
        let (oldest, _) = self.order.front()?;
        if *oldest >= since && self.bytes <= max_bytes {
            return None;
        }
        let (oldest, path) = self.order.pop_front()?;
        self.bytes -= bytes(&path);
        Some((oldest, path))
    }
}

impl From<Vector<(u64, FilePath)>> for EvictionQueue {
    fn from(order: Vector<(u64, FilePath)>) -> Self {
        let bytes = order.iter().map(|(_, path)| bytes(path)).sum();
        Self { order, bytes }
    }
}

impl From<EvictionQueue> for Vector<(u64, FilePath)> {
    fn from(queue: EvictionQueue) -> Self {
        queue.order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_entries_are_evicted_when_over_size_limit() {
        let mut queue = EvictionQueue::default();
        for index in 0..10 {
            queue.push(index, FilePath::new(format!("a/{index}")).unwrap());
        }
        let three_entries_bytes = 3 * (VERSION_OVERHEAD_BYTES + 3);
        assert_eq!(queue.pop(0, usize::MAX), None);
        assert_eq!(queue.pop(1, usize::MAX).map(|(since, _)| since), Some(0));
        let evicted: Vec<u64> = std::iter::from_fn(|| queue.pop(0, three_entries_bytes))
            .map(|(since, _)| since)
            .collect();
        assert_eq!(evicted, [1, 2, 3, 4, 5, 6]);
        assert!(queue.may_have_overflowed(5, three_entries_bytes));
        assert!(!queue.may_have_overflowed(7, three_entries_bytes));
        assert!(!queue.may_have_overflowed(5, usize::MAX));
        let stored: Vector<(u64, FilePath)> = queue.clone().into();
        assert_eq!((stored.len(), EvictionQueue::from(stored)), (3, queue));
    }
}
