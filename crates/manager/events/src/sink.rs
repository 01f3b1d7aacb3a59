//! Writes the log lines and events of this manager's own operations to the database in batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_runtime::{Shutdown, Tasks, progress};
use conclave_store::{Store, StoreError};
use conclave_types::EventRecord;
use tokio::sync::{Notify, mpsc, watch};

use crate::database::{Stopping, insert};

/// The maximum number of lines in one transaction.
const MAX_BATCH_SIZE: usize = 4000;
/// The maximum number of queued lines. A script that writes faster than the database blocks when the queue is full.
const QUEUE_CAPACITY: usize = 8192;
/// How long the writer waits for more lines unless a flush is requested. One transaction costs as much as fifty lines.
const LINGER: Duration = Duration::from_millis(20);
/// The longest time that a workflow waits for its logs to be stored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the writer waits for the database while it stores the remaining lines at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Changes or drops lines before they are stored.
#[async_trait::async_trait]
pub trait LineFilter: Send + Sync {
    /// Filters a batch. After an error, the batch must be unchanged.
    async fn apply(&self, lines: &mut Vec<EventRecord>) -> Result<(), StoreError>;
}

/// A queue that buffers lines until they are stored. Cheap to clone.
#[derive(Clone)]
pub struct EventSink {
    counts: Arc<Counts>,
    queue: mpsc::Sender<EventRecord>,
    writer: Writer,
}

#[derive(Clone)]
struct Writer {
    store: Store,
    filter: Arc<dyn LineFilter>,
}

/// Line counts since startup. Lines are stored in the order in which they were queued.
#[derive(Default)]
struct Counts {
    queued: AtomicU64,
    recorded: watch::Sender<u64>,
    flush_requested: Notify,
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
        let (queue, lines) = mpsc::channel(QUEUE_CAPACITY);
        let counts = Arc::<Counts>::default();
        let writer = Writer { store, filter };
        tasks.spawn_periodic(
            "log writer",
            progress::MAX_AGE,
            write_loop(writer.clone(), lines, Arc::clone(&counts), tasks.shutdown()),
        );
        Self { counts, queue, writer }
    }

    /// Stores lines immediately, for a caller that does its own retries. Returns the number of lines that were new.
    ///
    /// # Errors
    /// Returns an error if the database write fails.
    pub async fn store(&self, mut lines: Vec<EventRecord>) -> Result<u64, StoreError> {
        self.writer.filter.apply(&mut lines).await?;
        self.writer.store.events_insert(&lines).await
    }

    pub fn status(&self) -> EventSinkStatus {
        let recorded = *self.counts.recorded.borrow();
        EventSinkStatus {
            pending: self.counts.queued.load(Ordering::SeqCst) - recorded,
            recorded,
        }
    }

    /// Returns the number of lines that were queued since the start.
    pub fn queued(&self) -> u64 {
        self.counts.queued.load(Ordering::SeqCst)
    }

    /// Queues a line. Waits while the queue is full, which slows down the script that writes the lines.
    pub async fn send(&self, line: EventRecord) {
        let Ok(permit) = self.queue.reserve().await else {
            return tracing::warn!("a log line arrived after the log writer had stopped; dropping it");
        };
        self.counts.queued.fetch_add(1, Ordering::SeqCst);
        permit.send(line);
    }

    /// Waits until all lines sent so far are stored. It gives up after a few seconds so that a workflow can finish; the
    /// remaining lines are stored later.
    pub async fn flush(&self) {
        let queued = self.counts.queued.load(Ordering::SeqCst);
        let mut recorded = self.counts.recorded.subscribe();
        let waiting = async {
            while *recorded.borrow_and_update() < queued {
                self.counts.flush_requested.notify_one();
                // The sender lives as long as the sink.
                let _open = recorded.changed().await;
            }
        };
        if tokio::time::timeout(FLUSH_TIMEOUT, waiting).await.is_err() {
            tracing::warn!("failed to store log lines; retrying");
        }
    }
}

impl Writer {
    /// Stores a batch, waiting for the database until `shutdown`.
    async fn write(&self, batch: &mut Vec<EventRecord>, shutdown: &Shutdown) -> Result<(), Stopping> {
        while let Err(error) = shutdown.run_until(self.filter.apply(batch)).await.ok_or(Stopping)? {
            tracing::debug!(%error, "failed to filter log lines; retrying");
            tokio::time::sleep(LINGER).await;
        }
        insert(&self.store, batch, shutdown).await.map(drop)
    }
}

async fn write_loop(writer: Writer, mut lines: mpsc::Receiver<EventRecord>, counts: Arc<Counts>, shutdown: Shutdown) {
    let mut batch = Vec::new();
    let mut dropped = 0;
    progress::record_success();
    while let Some(1..) = shutdown
        .run_until(progress::idle(lines.recv_many(&mut batch, MAX_BATCH_SIZE)))
        .await
    {
        if batch.len() < MAX_BATCH_SIZE {
            let _flushed_or_elapsed = tokio::time::timeout(LINGER, counts.flush_requested.notified()).await;
            let remaining = MAX_BATCH_SIZE - batch.len();
            batch.extend(std::iter::from_fn(|| lines.try_recv().ok()).take(remaining));
        }
        let batch_size = batch.len();
        let written = writer.write(&mut batch, &shutdown).await;
        if written.is_err() {
            dropped = batch_size - batch.len();
            break;
        }
        counts.recorded.send_modify(|recorded| *recorded += batch_size as u64);
        progress::record_success();
        batch.clear();
    }
    // Close the queue so that remaining producers stop, and store the lines that they have already sent.
    lines.close();
    while lines.recv_many(&mut batch, QUEUE_CAPACITY).await > 0 {}
    let never = Shutdown::never();
    let lines = batch.len();
    let storing = tokio::time::timeout(STOP_TIMEOUT, writer.write(&mut batch, &never));
    if lines > 0 && !matches!(storing.await, Ok(Ok(()))) {
        tracing::warn!(lines, "failed to store log lines before shutdown");
    }
    counts
        .recorded
        .send_modify(|recorded| *recorded += (lines + dropped) as u64);
}
