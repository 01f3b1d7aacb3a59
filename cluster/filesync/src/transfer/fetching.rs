//! Fetches chunks in the background by sending the requests that [`FetchScheduler`] schedules.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::files::ContentHash;
use conclave_runtime::{Shutdown, Tasks};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{Peers, TransferError};
use crate::core::fetch::{ChunkRequest, FetchEvent, FetchScheduler};
use crate::error::run_blocking;
use crate::store::ChunkStore;

/// Capacity of the scheduler's input queue.
const INPUT_QUEUE_CAPACITY: usize = 256;
/// Interval at which the set of peers is refreshed while chunks are being fetched.
const PEER_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Number of received bytes after which chunks are written to the store. The rest is written when the response ends.
const STORE_BATCH_BYTES: usize = 4 << 20;

/// A handle to the background task that fetches chunks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct BackgroundFetcher {
    inputs: mpsc::Sender<FetchEvent>,
    arrived: watch::Receiver<u64>,
    backlog: Arc<Mutex<(usize, u64)>>,
    failure: Arc<Mutex<Option<String>>>,
}

struct Driver {
    store: ChunkStore,
    peers: Peers,
    tasks: Tasks,
    inputs: mpsc::Sender<FetchEvent>,
    arrived: watch::Sender<u64>,
    failure: Arc<Mutex<Option<String>>>,
}

impl BackgroundFetcher {
    pub(crate) fn start(store: &ChunkStore, peers: &Peers, tasks: &Tasks) -> Self {
        let (inputs, receiver) = mpsc::channel(INPUT_QUEUE_CAPACITY);
        let (sender, arrived) = watch::channel(0);
        let backlog = Arc::default();
        let failure = Arc::default();
        let driver = Driver {
            store: store.clone(),
            peers: peers.clone(),
            tasks: tasks.clone(),
            inputs: inputs.clone(),
            arrived: sender,
            failure: Arc::clone(&failure),
        };
        tasks.spawn_event_loop(
            "chunk fetcher",
            run(Arc::new(driver), receiver, Arc::clone(&backlog), tasks.shutdown()),
        );
        Self {
            inputs,
            arrived,
            backlog,
            failure,
        }
    }

    /// Queues chunks for fetching. They arrive roughly in this order.
    pub(crate) async fn enqueue(&self, hashes: Vec<(ContentHash, u64)>) {
        // The send fails if the node is stopping.
        let _stopping = self.inputs.send(FetchEvent::Needed(hashes)).await;
    }

    /// Queues the chunks of previous versions. Those that no peer has do not count in the backlog.
    pub(crate) async fn enqueue_optional(&self, hashes: Vec<(ContentHash, u64)>) {
        let _stopping = self.inputs.send(FetchEvent::Optional(hashes)).await;
    }

    /// Stops fetching chunks that have been repaired or that no current file needs.
    pub(crate) async fn cancel(&self, hashes: Vec<ContentHash>) {
        for hash in hashes {
            let _stopping = self.inputs.send(FetchEvent::Received(hash)).await;
        }
    }

    /// Returns a receiver that is notified when chunks arrive.
    pub(crate) fn arrived(&self) -> watch::Receiver<u64> {
        self.arrived.clone()
    }

    /// Returns the number of chunks still to fetch and their total size, as far as it is known.
    pub(crate) fn backlog(&self) -> (usize, u64) {
        *self.backlog.lock()
    }

    /// Returns the error that currently prevents storing fetched chunks, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }
}

async fn run(
    driver: Arc<Driver>,
    mut inputs: mpsc::Receiver<FetchEvent>,
    backlog: Arc<Mutex<(usize, u64)>>,
    shutdown: Shutdown,
) {
    let started = Instant::now();
    let mut scheduler = FetchScheduler::default();
    let mut compared_at = started;
    loop {
        let wake = scheduler.wake_at().map(|at| started + at);
        let idle = scheduler.is_idle();
        let pause = async {
            match wake {
                _ if idle => std::future::pending().await,
                Some(at) => tokio::time::sleep_until(at.min(Instant::now() + PEER_REFRESH_INTERVAL)).await,
                None => tokio::time::sleep(PEER_REFRESH_INTERVAL).await,
            }
        };
        let input = tokio::select! {
            () = shutdown.requested() => return,
            input = inputs.recv() => match input {
                Some(input) => input,
                None => return,
            },
            () = pause => FetchEvent::Tick,
        };
        let now = started.elapsed();
        let mut requests = scheduler.step(now, FetchEvent::Peers(driver.peers.alive()));
        // A repair or a new write may have stored chunks that no peer can send.
        if matches!(input, FetchEvent::Tick) && compared_at.elapsed() >= PEER_REFRESH_INTERVAL {
            compared_at = Instant::now();
            let stored: Vec<ContentHash> = scheduler.needed().filter(|hash| driver.store.has(*hash)).collect();
            for hash in stored {
                requests.extend(scheduler.step(now, FetchEvent::Received(hash)));
                driver.arrived.send_modify(|count| *count += 1);
            }
        }
        requests.extend(scheduler.step(now, input));
        let remaining = scheduler.backlog();
        let before = std::mem::replace(&mut *backlog.lock(), remaining);
        if before.0 > 0 && remaining.0 == 0 {
            // A task that waits for the last chunk was notified when it arrived, but may have read the backlog before
            // this update.
            driver.arrived.send_modify(|count| *count += 1);
        }
        for request in requests {
            driver.tasks.spawn("fetch chunks", Arc::clone(&driver).request(request));
        }
    }
}

impl Driver {
    #[tracing::instrument(
        level = "debug",
        name = "fetch_chunks",
        skip_all,
        fields(peer = %request.peer, chunks = request.hashes.len())
    )]
    async fn request(self: Arc<Self>, request: ChunkRequest) {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut stored = true;
        // A peer may have pushed some of the chunks in the meantime.
        let missing = self.store.missing(request.hashes.iter().copied());
        for hash in request.hashes.iter().filter(|hash| !missing.contains(hash)) {
            let _stopping = self.inputs.send(FetchEvent::Received(*hash)).await;
        }
        if missing.is_empty() {
            self.arrived.send_modify(|count| *count += 1);
            let _stopping = self.inputs.send(FetchEvent::Completed(request.id)).await;
            return;
        }
        // Checking the space first avoids repeatedly downloading chunks that cannot be stored while the disk is full.
        let store = self.store.clone();
        let expected = request.bytes;
        if let Err(error) = run_blocking(move || store.check_store_space(expected)).await {
            self.set_failure(Some(error.to_string()));
            let _stopping = self.inputs.send(FetchEvent::Failed(request.id)).await;
            return;
        }
        let outcome = async {
            let mut response = self.peers.fetch(request.peer, &missing).await?;
            while let Some((valid, corrupt)) = response.next().await? {
                for corrupt in corrupt {
                    let _stopping = self.inputs.send(FetchEvent::Corrupt(request.peer, corrupt.0)).await;
                }
                bytes += valid.iter().map(|chunk| chunk.bytes.len()).sum::<usize>();
                batch.extend(valid);
                if bytes >= STORE_BATCH_BYTES {
                    bytes = 0;
                    stored &= self.store_chunks(std::mem::take(&mut batch)).await;
                }
            }
            Ok::<_, TransferError>(())
        };
        let outcome = outcome.await;
        stored &= self.store_chunks(batch).await;
        if let Err(reason) = &outcome {
            tracing::debug!(peer = %request.peer, %reason, "failed to fetch chunks from a peer");
        }
        let event = if outcome.is_ok() && stored {
            FetchEvent::Completed(request.id)
        } else {
            FetchEvent::Failed(request.id)
        };
        let _stopping = self.inputs.send(event).await;
    }

    /// Sets or clears the error that prevents storing chunks.
    fn set_failure(&self, reason: Option<String>) {
        *self.failure.lock() = reason;
    }

    async fn store_chunks(&self, chunks: Vec<crate::chunk::Chunk>) -> bool {
        if chunks.is_empty() {
            return true;
        }
        let store = self.store.clone();
        let hashes = chunks.iter().map(|chunk| chunk.hash).collect::<Vec<_>>();
        let stored = run_blocking(move || store.put(&chunks)).await;
        self.set_failure(stored.as_ref().err().map(ToString::to_string));
        if stored.is_err() {
            return false;
        }
        for hash in hashes {
            let _stopping = self.inputs.send(FetchEvent::Received(hash)).await;
        }
        self.arrived.send_modify(|count| *count += 1);
        true
    }
}
