//! Replicates the chunks of a write to this node's disk and to enough peers to form a majority.

use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::files::ContentHash;
use conclave_runtime::{TaskHandle, Tasks};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tracing::Instrument;

use super::{Peers, TransferError};
use crate::FileSyncError;
use crate::chunk::Chunk;
use crate::error::run_blocking;
use crate::store::{ChunkStore, Lease};

/// Capacity of the batch queue for each node.
const BATCH_QUEUE_CAPACITY: usize = 1;
/// Number of concurrent batches per node, so that the next batch is transferred while one is being synced.
const CONCURRENT_BATCHES: usize = 2;
/// Maximum time to wait for a slow peer that the majority does not need. After that the write continues without the
/// peer, which fetches the rest later.
const SLOW_PEER_TIMEOUT: Duration = Duration::from_secs(2);

type Batch = Arc<Vec<Chunk>>;
/// The result of storing batches locally, with one lease per batch.
type LocalWriteResult = Result<Vec<Lease>, FileSyncError>;

struct Target {
    node: NodeId,
    queue: mpsc::Sender<Batch>,
}

/// Replicates the batches of one write. Dropping it cancels the write, and garbage collection later removes the stored
/// chunks.
pub(crate) struct ChunkReplicator {
    local: LocalWriter,
    targets: Vec<Target>,
    /// The transfers. Each returns its peer, which has then stored every batch that was queued for it.
    running: JoinSet<Result<NodeId, TransferError>>,
    majority: usize,
    own_copies: usize,
    spares: Option<Spares>,
    last_error: Arc<Mutex<String>>,
}

/// The peers that get no batches during the write. They get them from this node's disk if too few others stored them.
struct Spares {
    nodes: Vec<NodeId>,
    batches: Vec<Vec<ContentHash>>,
    store: ChunkStore,
    peers: Peers,
}

impl Spares {
    async fn send_to(&self, node: NodeId) -> Result<(), TransferError> {
        for hashes in self.batches.clone() {
            let store = self.store.clone();
            let read = move |hash| {
                Some(Chunk {
                    hash,
                    bytes: store.get(hash)?,
                })
            };
            let chunks = tokio::task::spawn_blocking(move || hashes.into_iter().map(read).collect::<Option<Vec<_>>>());
            let chunks = chunks.await?.ok_or(TransferError::Unreadable)?;
            self.peers.send_chunks(node, &chunks).await?;
        }
        Ok(())
    }
}

/// Writes batches to this node's own disk.
struct LocalWriter {
    queue: mpsc::Sender<Batch>,
    storing: TaskHandle<LocalWriteResult>,
}

impl LocalWriter {
    fn start(store: &ChunkStore, tasks: &Tasks) -> Self {
        let (queue, batches) = mpsc::channel::<Batch>(BATCH_QUEUE_CAPACITY);
        let upload = store.upload_lease();
        let store = store.clone();
        let storing = ReceiverStream::new(batches)
            .map(move |batch| {
                let store = store.clone();
                run_blocking(move || store_batch(&store, &batch))
            })
            .buffer_unordered(CONCURRENT_BATCHES)
            .try_collect::<Vec<Lease>>();
        let storing = storing.map_ok(|mut leases| {
            leases.push(upload);
            leases
        });
        let storing = tasks.spawn("chunks to this node", storing);
        Self { queue, storing }
    }

    async fn finish(self) -> LocalWriteResult {
        drop(self.queue);
        self.storing.join().await.unwrap_or(Err(FileSyncError::Interrupted))
    }
}

fn store_batch(store: &ChunkStore, batch: &[Chunk]) -> Result<Lease, FileSyncError> {
    let mut lease = store.lease();
    // Chunks that are already stored must not be garbage-collected between this check and the commit that references
    // them.
    lease.add(batch.iter().map(|chunk| chunk.hash));
    store.put(batch)?;
    lease.add(batch.iter().map(|chunk| chunk.hash));
    Ok(lease)
}

impl ChunkReplicator {
    /// Starts the tasks that store and send the batches.
    pub(crate) fn start(store: &ChunkStore, peers: &Peers, tasks: &Tasks) -> Self {
        let mut quorum = peers.write_quorum();
        let last_error = Arc::new(Mutex::new("no other node responded".to_owned()));
        let mut running = JoinSet::new();
        // Sending to all peers would make this node's network link the bottleneck, so it uses only one more than the
        // majority needs. The remaining nodes fetch the chunks.
        let count = quorum.peers.len().min(quorum.needed_peers() + 1);
        let spare_nodes = quorum.peers.split_off(count);
        let spares = (!spare_nodes.is_empty()).then(|| Spares {
            nodes: spare_nodes,
            batches: Vec::new(),
            store: store.clone(),
            peers: peers.clone(),
        });
        let targets = quorum.peers.into_iter().map(|node| {
            let (queue, batches) = mpsc::channel::<Batch>(BATCH_QUEUE_CAPACITY);
            let peers = peers.clone();
            let last_error = Arc::clone(&last_error);
            let sending = async move {
                let transfer = ReceiverStream::new(batches)
                    .map(|batch| send_batch(&peers, node, batch))
                    .buffer_unordered(CONCURRENT_BATCHES)
                    .try_for_each(|()| std::future::ready(Ok(())));
                let transfer = transfer.await;
                if let Err(reason) = &transfer {
                    tracing::debug!(%node, %reason, "failed to send chunks to a peer");
                    let mut last_error = last_error.lock();
                    *last_error = format!("node {node}: {reason}");
                }
                transfer.map(|()| node)
            };
            let span = tracing::debug_span!("send_chunks", peer = %node);
            let transfer = tasks.spawn("chunks to a peer", sending.instrument(span));
            running.spawn(async move { transfer.join().await.unwrap_or(Err(TransferError::Interrupted)) });
            Target { node, queue }
        });
        Self {
            local: LocalWriter::start(store, tasks),
            targets: targets.collect(),
            running,
            majority: quorum.majority,
            own_copies: quorum.own_copies,
            spares,
            last_error,
        }
    }

    /// Queues one batch for this node's disk and for the peers. Returns `false` if an earlier batch failed on this
    /// node's disk; [`Self::finish`] then returns the error.
    pub(crate) async fn add(&mut self, chunks: Vec<Chunk>) -> bool {
        if let Some(spares) = &mut self.spares {
            spares.batches.push(chunks.iter().map(|chunk| chunk.hash).collect());
        }
        let batch: Batch = Arc::new(chunks);
        let to_peers = send_all(&self.targets, &batch, self.majority - self.own_copies);
        let (local, accepted) = tokio::join!(self.local.queue.send(Arc::clone(&batch)), to_peers);
        self.targets.retain(|target| accepted.contains(&target.node));
        local.is_ok()
    }

    /// Waits until all batches are on a majority of the nodes. The returned leases protect the chunks from garbage
    /// collection.
    ///
    /// # Errors
    /// [`FileSyncError::TooFewCopies`], or an error from this node's disk.
    pub(crate) async fn finish(mut self) -> Result<Vec<Lease>, FileSyncError> {
        // A peer that was dropped for being slow also finishes without an error, but it lacks the later batches.
        let complete: Vec<NodeId> = self.targets.drain(..).map(|target| target.node).collect();
        let leases = self.local.finish().await?;
        let mut stored = self.own_copies;
        let mut is_out_of_space = false;
        while stored < self.majority {
            match self.running.join_next().await {
                Some(Ok(Ok(node))) if complete.contains(&node) => stored += 1,
                Some(Ok(Err(error))) => is_out_of_space |= error.is_out_of_space(),
                Some(_) => {}
                None => break,
            }
        }
        let mut last_error = self.last_error.lock().clone();
        while stored < self.majority
            && let Some(spares) = &mut self.spares
            && !spares.nodes.is_empty()
        {
            let node = spares.nodes.remove(0);
            match spares.send_to(node).await {
                Ok(()) => stored += 1,
                Err(error) => {
                    is_out_of_space |= error.is_out_of_space();
                    last_error = format!("node {node}: {error}");
                }
            }
        }
        if stored < self.majority {
            return Err(FileSyncError::TooFewCopies {
                stored,
                wanted: self.majority,
                last: last_error,
                is_out_of_space,
            });
        }
        // Transfers to slightly slower peers continue, because those peers would otherwise fetch the same chunks soon.
        self.running.detach_all();
        Ok(leases)
    }
}

async fn send_batch(peers: &Peers, node: NodeId, batch: Batch) -> Result<(), TransferError> {
    peers.send_chunks(node, &batch).await
}

/// Queues a batch for every target, and returns the nodes that accepted it. Slow nodes are skipped only once `required`
/// others have accepted it.
async fn send_all(targets: &[Target], batch: &Batch, required: usize) -> Vec<NodeId> {
    let deadline = Instant::now() + SLOW_PEER_TIMEOUT;
    let mut sends: FuturesUnordered<_> = targets
        .iter()
        .map(|target| async { target.queue.send(Arc::clone(batch)).await.ok().map(|()| target.node) })
        .collect();
    let mut accepted = Vec::new();
    loop {
        // A peer that does not respond fails by the timeouts of its transfer, which closes its queue.
        let next = match accepted.len() < required {
            true => sends.next().await,
            false => tokio::time::timeout_at(deadline, sends.next()).await.ok().flatten(),
        };
        let Some(node) = next else { return accepted };
        accepted.extend(node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes three batches in a cluster of three. Each peer takes the given time per batch, and then fails or not.
    async fn write(peers: [(Duration, bool); 2]) -> Result<Vec<Lease>, FileSyncError> {
        let tasks = Tasks::new("test");
        let (queue, mut batches) = mpsc::channel(BATCH_QUEUE_CAPACITY);
        let storing = tasks.spawn("local disk", async move {
            while batches.recv().await.is_some() {}
            Ok(Vec::new())
        });
        let mut spread = ChunkReplicator {
            local: LocalWriter { queue, storing },
            targets: Vec::new(),
            running: JoinSet::new(),
            majority: 2,
            own_copies: 1,
            spares: None,
            last_error: Arc::default(),
        };
        for (node, (delay, fails)) in [NodeId(2), NodeId(3)].into_iter().zip(peers) {
            let (queue, mut batches) = mpsc::channel(BATCH_QUEUE_CAPACITY);
            spread.targets.push(Target { node, queue });
            spread.running.spawn(async move {
                while batches.recv().await.is_some() {
                    tokio::time::sleep(delay).await;
                }
                if fails {
                    Err(tonic::Status::resource_exhausted("disk full").into())
                } else {
                    Ok(node)
                }
            });
        }
        for _ in 0..3 {
            assert!(spread.add(Vec::new()).await);
        }
        spread.finish().await
    }

    #[tokio::test(start_paused = true)]
    async fn a_skipped_peer_does_not_count_towards_the_majority() {
        let result = write([(Duration::ZERO, true), (SLOW_PEER_TIMEOUT * 2, false)]).await;
        assert!(matches!(result, Err(FileSyncError::TooFewCopies { stored: 1, .. })));
        assert!(result.is_err_and(|error| error.is_out_of_space()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_peer_is_not_skipped_if_the_majority_needs_it() {
        assert!(
            write([(SLOW_PEER_TIMEOUT * 2, false), (SLOW_PEER_TIMEOUT * 3, false)])
                .await
                .is_ok()
        );
    }
}
