//! Debounces file events to decide when a local change is complete.
//!
//! A file that is still being written is not published until it is closed. An entry that has no close event, such as a
//! symbolic link or a file that arrived under another name, is published after a period without events.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use conclave_cluster_state::files::FilePath;

/// Delay after a close, rename or removal. It lets related changes be published together.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(30);
/// Delay after a creation that no write has followed.
const DELAY_AFTER_CREATE: Duration = Duration::from_millis(400);
/// Delay after a write that no close has followed.
const DELAY_AFTER_WRITE: Duration = Duration::from_secs(60);
/// Maximum delay after events were lost, because a close event may have been among them.
const DELAY_AFTER_LOST_EVENTS: Duration = Duration::from_secs(5);
/// Number of pending paths from which due paths are released without waiting for related changes.
const FLUSH_THRESHOLD: usize = 4096;

/// The kind of a file event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileEventKind {
    /// The path was created and may be incomplete.
    Created,
    /// Data was written.
    Written,
    /// The mode or modification time changed. The file may still be open for writing.
    MetadataChanged,
    /// The writer closed the file, or the path appeared or disappeared atomically.
    Completed,
}

/// The paths that are waiting for their debounce delay to expire.
#[derive(Debug, Default)]
pub(crate) struct Debouncer {
    due: BTreeMap<FilePath, Duration>,
    /// The same paths indexed by deadline. There may be 100,000 of them, and the next deadline is read after every
    /// event.
    by_deadline: BTreeMap<Duration, BTreeSet<FilePath>>,
}

impl Debouncer {
    /// Records an event at time `now`.
    pub(crate) fn record(&mut self, now: Duration, path: FilePath, kind: FileEventKind) {
        let due = match kind {
            // An existing later deadline stays, so that a directory scan does not release a file that is still being
            // written.
            FileEventKind::Created => (now + DELAY_AFTER_CREATE).max(self.due.get(&path).copied().unwrap_or_default()),
            FileEventKind::Written => now + DELAY_AFTER_WRITE,
            FileEventKind::MetadataChanged => return self.schedule_if_absent(now + DEBOUNCE_DELAY, path),
            FileEventKind::Completed => now + DEBOUNCE_DELAY,
        };
        self.schedule(path, due);
    }

    /// Shortens the wait for close events after events were lost. Another write extends the wait again.
    pub(crate) fn events_lost(&mut self, now: Duration) {
        let due = now + DELAY_AFTER_LOST_EVENTS;
        for path in self.by_deadline.split_off(&due).into_values().flatten() {
            self.schedule(path, due);
        }
    }

    /// Schedules another check of a path that changed while it was read.
    pub(crate) fn retry(&mut self, now: Duration, path: FilePath) {
        self.schedule_if_absent(now + DELAY_AFTER_CREATE, path);
    }

    fn schedule_if_absent(&mut self, due: Duration, path: FilePath) {
        if !self.due.contains_key(&path) {
            self.schedule(path, due);
        }
    }

    fn schedule(&mut self, path: FilePath, due: Duration) {
        if let Some(before) = self.due.insert(path.clone(), due)
            && let Some(same) = self.by_deadline.get_mut(&before)
        {
            same.remove(&path);
            if same.is_empty() {
                self.by_deadline.remove(&before);
            }
        }
        self.by_deadline.entry(due).or_default().insert(path);
    }

    /// Returns the earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.by_deadline.first_key_value().map(|(due, _)| *due)
    }

    /// Returns the number of pending paths.
    pub(crate) fn len(&self) -> usize {
        self.due.len()
    }

    /// Removes and returns the paths that are due at `now`, sorted by path. Waits briefly for paths that are about to
    /// be due, because they usually belong to the same change.
    pub(crate) fn take_due(&mut self, now: Duration) -> Vec<FilePath> {
        let Some(first) = self.next_deadline().filter(|first| *first <= now) else {
            return Vec::new();
        };
        // A very recent event is usually followed by more. The paths are batched, but only for a limited time.
        let soon = (Bound::Excluded(now), Bound::Included(now + DEBOUNCE_DELAY));
        if self.by_deadline.range(soon).next().is_some()
            && self.due.len() < FLUSH_THRESHOLD
            && first + DEBOUNCE_DELAY * 4 > now
        {
            return Vec::new();
        }
        let mut due_paths = Vec::new();
        while let Some(due) = self.by_deadline.first_entry().filter(|due| *due.key() <= now) {
            due_paths.extend(due.remove());
        }
        for path in &due_paths {
            self.due.remove(path);
        }
        due_paths.sort_unstable();
        due_paths
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> FilePath {
        FilePath::new(text).unwrap()
    }

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn slowly_written_file_is_released_once() {
        let mut debouncer = Debouncer::default();
        debouncer.record(ms(0), path("a"), FileEventKind::Created);
        for second in 0..30 {
            debouncer.record(ms(second * 1000), path("a"), FileEventKind::Written);
            assert_eq!(debouncer.take_due(ms(second * 1000 + 999)), []);
        }
        debouncer.record(ms(30_000), path("a"), FileEventKind::Completed);
        assert_eq!(debouncer.take_due(ms(30_010)), []);
        assert_eq!(debouncer.take_due(ms(30_030)), [path("a")]);
        assert_eq!(debouncer.len(), 0);
    }

    #[test]
    fn lost_events_shorten_the_wait_for_a_close() {
        let mut debouncer = Debouncer::default();
        debouncer.record(ms(0), path("closed"), FileEventKind::Written);
        debouncer.record(ms(0), path("open"), FileEventKind::Written);
        debouncer.events_lost(ms(100));
        // The full scan also finds the file.
        debouncer.record(ms(200), path("closed"), FileEventKind::Created);
        debouncer.record(ms(3000), path("open"), FileEventKind::Written);
        assert_eq!(debouncer.take_due(ms(5000)), []);
        assert_eq!(debouncer.take_due(ms(5100)), [path("closed")]);
        assert_eq!(debouncer.next_deadline(), Some(ms(63_000)));
    }

    #[test]
    fn burst_of_events_is_released_as_one_batch() {
        let mut debouncer = Debouncer::default();
        for number in 0..50 {
            debouncer.record(ms(number), path(&format!("f{number}")), FileEventKind::Completed);
        }
        assert_eq!(debouncer.take_due(ms(35)).len(), 0, "more paths are about to be due");
        assert_eq!(debouncer.take_due(ms(80)).len(), 50);
    }
}
