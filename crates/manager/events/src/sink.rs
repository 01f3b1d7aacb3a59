//! Writes the log lines and events of this manager's own operations to the database in batches.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::{Masked, Store, StoreError, Transient};
use conclave_types::{EventRecord, ExecutionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use crate::database::insert;
use crate::line_queue::{Batch, LineQueue};

/// The maximum number of queued lines. A script that writes faster than the database blocks when the queue is full.
const QUEUE_CAPACITY: usize = 8192;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The longest time that a workflow waits for its logs to be stored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the writer waits for the database while it stores the remaining lines at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Masks or drops lines before they are stored.
#[async_trait::async_trait]
pub trait LineFilter: Send + Sync {
    /// Takes the lines of a batch, and returns those to store. After an error, the batch must be unchanged.
    async fn apply(&self, lines: &mut Vec<EventRecord>) -> Result<Vec<Masked<EventRecord>>, StoreError>;
}

/// A queue that buffers lines until they are stored. Cheap to clone.
#[derive(Clone)]
pub struct EventSink {
    shared: Arc<Shared>,
}

struct Shared {
    store: Store,
    filter: Arc<dyn LineFilter>,
    queue: Mutex<LineQueue>,
    /// Has one permit for each line that still fits into the queue.
    capacity: Semaphore,
    /// The position before which all lines are stored.
    recorded: watch::Sender<u64>,
    wake_writer: Notify,
}

impl Shared {
    fn remove_stored(&self, positions: &[u64]) {
        let mut queue = self.queue.lock();
        self.capacity.add_permits(queue.remove(positions));
        self.recorded.send_replace(queue.stored_position());
    }

    /// Waits until lines are due, and returns them. It is cancellation-safe.
    async fn next_batch(&self) -> Batch {
        loop {
            let next_write = self.queue.lock().next_write();
            let now = Instant::now();
            match next_write {
                Some(time) if time <= now => return self.queue.lock().start_write(now),
                Some(time) => drop(tokio::time::timeout_at(time, self.wake_writer.notified()).await),
                None => self.wake_writer.notified().await,
            }
        }
    }
}

/// Masked lines that the caller stores in its own transaction. Without a confirmation, the writer stores them.
pub struct ReservedLines {
    shared: Arc<Shared>,
    execution: ExecutionId,
    positions: Vec<u64>,
    lines: Vec<Masked<EventRecord>>,
}

impl ReservedLines {
    pub fn lines(&self) -> &[Masked<EventRecord>] {
        &self.lines
    }

    /// Reports that the lines are committed.
    pub fn confirm(self) {
        self.shared.remove_stored(&self.positions);
    }
}

impl Drop for ReservedLines {
    fn drop(&mut self) {
        self.shared.queue.lock().end_reservation(self.execution);
        self.shared.wake_writer.notify_one();
    }
}

/// The sink's counters for the status API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventSinkStatus {
    /// The number of lines that are not stored yet.
    pub pending: u64,
    /// The number of lines that were stored since startup.
    pub recorded: u64,
}

impl EventSink {
    /// Creates the sink and starts its writer task.
    pub fn start(store: Store, filter: Arc<dyn LineFilter>, tasks: &Tasks) -> Self {
        let shared = Arc::new(Shared {
            store,
            filter,
            queue: Mutex::default(),
            capacity: Semaphore::new(QUEUE_CAPACITY),
            recorded: watch::Sender::default(),
            wake_writer: Notify::new(),
        });
        let work = QueueWriter {
            shared: Arc::clone(&shared),
            batch: Batch::default(),
            filtered: Vec::new(),
        };
        tasks.spawn_job(Job::new("log writer").retry_after(RETRY_DELAY).quiet(), work);
        Self { shared }
    }

    /// Stores lines immediately, for a caller that does its own retries. Returns the number of lines that were new.
    ///
    /// # Errors
    /// Returns an error if the database write fails.
    pub async fn store(&self, mut lines: Vec<EventRecord>) -> Result<u64, StoreError> {
        let lines = self.shared.filter.apply(&mut lines).await?;
        self.shared.store.events_insert(&lines).await
    }

    pub fn status(&self) -> EventSinkStatus {
        let recorded = *self.shared.recorded.borrow();
        EventSinkStatus {
            pending: self.queued() - recorded,
            recorded,
        }
    }

    /// Returns the number of lines that were queued since the start.
    pub fn queued(&self) -> u64 {
        self.shared.queue.lock().next_position()
    }

    /// Queues a line. Waits while the queue is full, which slows down the script that writes the lines.
    pub async fn send(&self, line: EventRecord) {
        let Ok(permit) = self.shared.capacity.acquire().await else {
            return tracing::warn!("a log line arrived after the log writer had stopped; dropping it");
        };
        permit.forget();
        if self.shared.queue.lock().push(line, Instant::now()) {
            self.shared.wake_writer.notify_one();
        }
    }

    /// Returns all queued lines of an execution, or `None` if the caller must [flush](Self::flush) them instead.
    ///
    /// # Errors
    /// Returns an error if the database is unavailable.
    pub async fn reserve(&self, execution: ExecutionId) -> Result<Option<ReservedLines>, StoreError> {
        let Some(mut batch) = self.shared.queue.lock().reserve(execution, Instant::now()) else {
            return Ok(None);
        };
        let mut reserved = ReservedLines {
            shared: Arc::clone(&self.shared),
            execution,
            positions: batch.positions,
            lines: Vec::new(),
        };
        match self.shared.filter.apply(&mut batch.lines).await {
            Ok(lines) => reserved.lines = lines,
            Err(error) if error.is_transient() => return Err(error),
            // The writer meets the same error, and reports it.
            Err(_) => return Ok(None),
        }
        Ok(Some(reserved))
    }

    /// Waits until all lines sent so far are stored. It gives up after a few seconds so that a workflow can finish; the
    /// remaining lines are stored later.
    pub async fn flush(&self) {
        let position = self.shared.queue.lock().request_flush();
        self.shared.wake_writer.notify_one();
        let mut recorded = self.shared.recorded.subscribe();
        let waiting = recorded.wait_for(|recorded| *recorded >= position);
        if tokio::time::timeout(FLUSH_TIMEOUT, waiting).await.is_err() {
            tracing::warn!("failed to store log lines; retrying");
        }
    }
}

/// Stores one batch of the queued lines in each round.
struct QueueWriter {
    shared: Arc<Shared>,
    /// The current batch. It outlasts a round that fails or is cancelled.
    batch: Batch,
    /// The lines of the batch that have passed the filter.
    filtered: Vec<Masked<EventRecord>>,
}

impl QueueWriter {
    /// Stores the batch. The insert waits for the database until it is cancelled.
    async fn write_batch(&mut self) -> Result<(), StoreError> {
        let filtered = self.shared.filter.apply(&mut self.batch.lines).await?;
        self.filtered.extend(filtered);
        insert(&self.shared.store, &self.filtered).await;
        self.shared.queue.lock().finish_write();
        self.shared.remove_stored(&self.batch.positions);
        self.batch = Batch::default();
        self.filtered.clear();
        Ok(())
    }

    async fn write_remaining_lines(&mut self) {
        let end = self.shared.queue.lock().request_flush();
        while self.shared.queue.lock().stored_position() < end {
            if self.batch.positions.is_empty() {
                self.batch = self.shared.queue.lock().start_write(Instant::now());
            }
            if self.batch.positions.is_empty() {
                // A step has reserved the remaining lines.
                tokio::time::sleep(RETRY_DELAY).await;
            } else if let Err(error) = self.write_batch().await {
                tracing::debug!(%error, "failed to filter log lines; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

impl Work for QueueWriter {
    async fn round(&mut self) -> RoundResult {
        if !self.batch.positions.is_empty() {
            self.write_batch().await?;
        }
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        // A batch that has failed waits for its retry.
        if !self.batch.positions.is_empty() {
            return std::future::pending().await;
        }
        self.batch = self.shared.next_batch().await;
    }

    /// Closes the queue so that remaining producers stop, and stores the lines that they have already sent.
    async fn stop(&mut self) {
        self.shared.capacity.close();
        if tokio::time::timeout(STOP_TIMEOUT, self.write_remaining_lines())
            .await
            .is_err()
        {
            tracing::warn!("failed to store log lines before shutdown");
        }
    }
}
