//! Where this manager's own operations send their lines: into the record, in batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_runtime::{Shutdown, Tasks};
use conclave_store::Store;
use conclave_types::EventRecord;
use tokio::sync::{Notify, mpsc, watch};

use crate::record::insert;

/// Lines in one transaction.
const BATCH: usize = 4000;
/// Lines that may wait; a script that writes faster waits with them.
const QUEUE: usize = 8192;
/// How long a line waits for company while nobody waits for it: a transaction costs as much as fifty lines.
const LINGER: Duration = Duration::from_millis(20);
/// A workflow does not hang on its logs for longer.
const FLUSH_PATIENCE: Duration = Duration::from_secs(5);
/// At the stop, what is still under way is stored; longer than this nobody waits for the database.
const STOP_PATIENCE: Duration = Duration::from_secs(3);

/// Holds lines until they are recorded. Cheap to clone.
#[derive(Clone)]
pub struct EventOutlet {
    counts: Arc<Counts>,
    queue: mpsc::Sender<EventRecord>,
}

/// Lines since the start. They are recorded in the order in which they were taken.
#[derive(Default)]
struct Counts {
    taken: AtomicU64,
    recorded: watch::Sender<u64>,
    awaited: Notify,
}

/// What the status API shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutletStatus {
    /// Lines that are not recorded yet.
    pub under_way: u64,
    /// Lines that were since the start.
    pub recorded: u64,
}

impl EventOutlet {
    /// Starts its task.
    pub fn start(store: Store, tasks: &Tasks) -> Self {
        let (queue, lines) = mpsc::channel(QUEUE);
        let counts = Arc::<Counts>::default();
        tasks.spawn(
            "log writer",
            record(store, lines, Arc::clone(&counts), tasks.shutdown()),
        );
        Self { counts, queue }
    }

    /// How it is.
    pub fn status(&self) -> OutletStatus {
        let recorded = *self.counts.recorded.borrow();
        OutletStatus {
            under_way: self.counts.taken.load(Ordering::SeqCst) - recorded,
            recorded,
        }
    }

    /// Queues a line. Waits while the queue is full, which slows down the script that writes the lines.
    pub async fn send(&self, line: EventRecord) {
        let Ok(place) = self.queue.reserve().await else {
            return tracing::warn!("a log line arrived after the log writer had stopped; dropping it");
        };
        self.counts.taken.fetch_add(1, Ordering::SeqCst);
        place.send(line);
    }

    /// Waits until all lines sent so far are stored. It gives up after a few seconds so that a workflow can finish; the
    /// remaining lines are stored later.
    pub async fn flush(&self) {
        let taken = self.counts.taken.load(Ordering::SeqCst);
        let mut recorded = self.counts.recorded.subscribe();
        let waiting = async {
            while *recorded.borrow_and_update() < taken {
                self.counts.awaited.notify_one();
                // The sender lives as long as the outlet.
                let _open = recorded.changed().await;
            }
        };
        if tokio::time::timeout(FLUSH_PATIENCE, waiting).await.is_err() {
            tracing::warn!("failed to store log lines; retrying");
        }
    }
}

async fn record(store: Store, mut lines: mpsc::Receiver<EventRecord>, counts: Arc<Counts>, shutdown: Shutdown) {
    let mut batch = Vec::new();
    while let Some(1..) = shutdown.run_until(lines.recv_many(&mut batch, BATCH)).await {
        if batch.len() < BATCH {
            let _nobody_waits = tokio::time::timeout(LINGER, counts.awaited.notified()).await;
            let room = BATCH - batch.len();
            batch.extend(std::iter::from_fn(|| lines.try_recv().ok()).take(room));
        }
        if insert(&store, &batch, &shutdown).await.is_err() {
            break;
        }
        counts.recorded.send_modify(|recorded| *recorded += batch.len() as u64);
        batch.clear();
    }
    // Writers that still run are told that it is over; what they have sent is stored.
    lines.close();
    while lines.recv_many(&mut batch, QUEUE).await > 0 {}
    let never = Shutdown::never();
    let storing = tokio::time::timeout(STOP_PATIENCE, insert(&store, &batch, &never));
    if !batch.is_empty() && !matches!(storing.await, Ok(Ok(_))) {
        tracing::warn!(lines = batch.len(), "failed to store log lines before shutdown");
    }
    counts.recorded.send_modify(|recorded| *recorded += batch.len() as u64);
}
