//! The log lines that are not stored yet, and the decision when to write them. This module does no I/O.
//!
//! A line stays in the queue until a commit has stored it. Either the log writer or an engine step makes that commit.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use conclave_types::{EventRecord, ExecutionId};
use tokio::time::Instant;

/// The time for which a line waits for other lines, or for the step that ends its operation.
const LINGER: Duration = Duration::from_millis(250);
/// The time for which the writer leaves an execution's lines to a step. A blocked step must not hold up a flush.
const RESERVATION_TIMEOUT: Duration = LINGER;
/// The number of queued lines from which the writer does not wait for more.
const FULL_BATCH_SIZE: usize = 1000;
/// The maximum number of lines in one transaction of the writer.
const MAX_BATCH_SIZE: usize = 4000;

/// Copies of queued lines, with their positions in the queue.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) positions: Vec<u64>,
    pub(crate) lines: Vec<EventRecord>,
}

struct QueuedLine {
    record: EventRecord,
    queued_at: Instant,
}

#[derive(Default)]
pub(crate) struct LineQueue {
    lines: BTreeMap<u64, QueuedLine>,
    next_position: u64,
    /// A caller waits for the lines before this position.
    flush_position: u64,
    reserved_until: HashMap<ExecutionId, Instant>,
    /// The executions that have lines in the writer's current batch.
    writing: HashSet<ExecutionId>,
}

impl LineQueue {
    /// Appends a line, and returns whether the next write has become due earlier.
    pub(crate) fn push(&mut self, record: EventRecord, queued_at: Instant) -> bool {
        self.lines.insert(self.next_position, QueuedLine { record, queued_at });
        self.next_position += 1;
        matches!(self.lines.len(), 1 | FULL_BATCH_SIZE)
    }

    pub(crate) fn next_position(&self) -> u64 {
        self.next_position
    }

    /// Returns the position before which all lines are stored.
    pub(crate) fn stored_position(&self) -> u64 {
        self.lines.keys().next().copied().unwrap_or(self.next_position)
    }

    /// Makes all queued lines due, and returns the position after them.
    pub(crate) fn request_flush(&mut self) -> u64 {
        self.flush_position = self.next_position;
        self.flush_position
    }

    /// Returns the time of the next write, or `None` if the queue is empty.
    pub(crate) fn next_write(&self) -> Option<Instant> {
        let is_full = self.lines.len() >= FULL_BATCH_SIZE;
        let due_at = |(position, line): (&u64, &QueuedLine)| {
            let is_urgent = is_full || *position < self.flush_position;
            let due = line.queued_at + if is_urgent { Duration::ZERO } else { LINGER };
            let reservation = self.reserved_until.get(&line.record.execution_id);
            reservation.map_or(due, |until| due.max(*until))
        };
        self.lines.iter().map(due_at).min()
    }

    /// Returns the writer's next batch.
    pub(crate) fn start_write(&mut self, now: Instant) -> Batch {
        self.reserved_until.retain(|_, until| *until > now);
        let batch = self.copy(MAX_BATCH_SIZE, |execution| {
            !self.reserved_until.contains_key(&execution)
        });
        self.writing = batch.lines.iter().map(|line| line.execution_id).collect();
        batch
    }

    pub(crate) fn finish_write(&mut self) {
        self.writing.clear();
    }

    /// Returns all lines of an execution for its next step, or `None` if the writer must store them first.
    pub(crate) fn reserve(&mut self, execution: ExecutionId, now: Instant) -> Option<Batch> {
        if self.writing.contains(&execution) {
            return None;
        }
        let batch = self.copy(FULL_BATCH_SIZE, |other| other == execution);
        if batch.lines.len() == FULL_BATCH_SIZE {
            return None;
        }
        if !batch.lines.is_empty() {
            self.reserved_until.insert(execution, now + RESERVATION_TIMEOUT);
        }
        Some(batch)
    }

    pub(crate) fn end_reservation(&mut self, execution: ExecutionId) {
        self.reserved_until.remove(&execution);
    }

    /// Removes stored lines, and returns how many of them were still queued.
    pub(crate) fn remove(&mut self, positions: &[u64]) -> usize {
        let before = self.lines.len();
        for position in positions {
            self.lines.remove(position);
        }
        before - self.lines.len()
    }

    fn copy(&self, limit: usize, is_selected: impl Fn(ExecutionId) -> bool) -> Batch {
        let mut batch = Batch::default();
        let selected = self
            .lines
            .iter()
            .filter(|(_, line)| is_selected(line.record.execution_id));
        for (position, line) in selected.take(limit) {
            batch.positions.push(*position);
            batch.lines.push(line.record.clone());
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use conclave_types::EventKind;
    use uuid::Uuid;

    use super::*;

    const FIRST: ExecutionId = ExecutionId(Uuid::from_u128(1));
    const SECOND: ExecutionId = ExecutionId(Uuid::from_u128(2));

    fn queue_of(executions: &[ExecutionId], now: Instant) -> LineQueue {
        let mut queue = LineQueue::default();
        for execution in executions {
            let kind = EventKind::Event {
                event_type: "test".into(),
            };
            queue.push(
                EventRecord::new(Uuid::nil(), *execution, kind, jiff::Timestamp::UNIX_EPOCH),
                now,
            );
        }
        queue
    }

    #[test]
    fn a_step_confirms_only_the_lines_of_its_execution() {
        let now = Instant::now();
        let mut queue = queue_of(&[FIRST, SECOND, FIRST], now);
        let step = queue.reserve(FIRST, now).unwrap();
        assert_eq!(step.positions, [0, 2]);
        assert_eq!(queue.start_write(now).positions, [1]);
        assert!(queue.reserve(SECOND, now).is_none());
        assert_eq!(queue.stored_position(), 0);
        queue.remove(&step.positions);
        assert_eq!(queue.stored_position(), 1);
        queue.remove(&[1]);
        assert_eq!(queue.stored_position(), 3);
        assert_eq!(queue.next_write(), None);
    }

    #[test]
    fn the_writer_stores_the_lines_of_a_step_that_does_not_commit() {
        let now = Instant::now();
        let mut queue = queue_of(&[FIRST], now);
        let step = queue.reserve(FIRST, now).unwrap();
        queue.request_flush();
        assert_eq!(queue.next_write(), Some(now + RESERVATION_TIMEOUT));
        let batch = queue.start_write(now + RESERVATION_TIMEOUT);
        assert_eq!(queue.remove(&batch.positions), 1);
        assert_eq!(queue.remove(&step.positions), 0);
    }

    #[test]
    fn a_flush_or_a_full_batch_is_written_immediately() {
        let now = Instant::now();
        let mut queue = queue_of(&[FIRST], now);
        assert_eq!(queue.next_write(), Some(now + LINGER));
        queue.request_flush();
        assert_eq!(queue.next_write(), Some(now));
        let mut full = queue_of(&[FIRST; FULL_BATCH_SIZE], now);
        assert_eq!(full.next_write(), Some(now));
        assert!(full.reserve(FIRST, now).is_none());
    }
}
