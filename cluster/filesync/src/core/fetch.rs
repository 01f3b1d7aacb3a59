//! Schedules chunk fetches: decides which chunk to request from which peer, and when.
//!
//! A hash ring distributes the chunks over the peers. A node that needs many chunks therefore fetches from all peers
//! concurrently, and nodes that need the same chunks do not all use the same peer. A peer with spare capacity takes
//! over chunks that are queued for a busy one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::files::ContentHash;
use hashring::HashRing;

/// Number of virtual nodes per peer on the hash ring. It is large enough for an even distribution.
const RING_POINTS_PER_PEER: u32 = 64;
/// Maximum number of concurrent requests to one peer.
const MAX_REQUESTS_PER_PEER: usize = 2;
/// Maximum total size of the chunks in one request.
const MAX_REQUEST_BYTES: u64 = 4 << 20;
const MAX_REQUEST_CHUNKS: usize = 512;
/// Maximum number of queued chunks that one scheduling round considers.
const MAX_CHUNKS_PER_ROUND: usize = 4096;
/// Delay before retrying a peer that failed, or a chunk that no peer had.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The ID of a fetch request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChunkRequestId(pub(crate) u64);

/// A request for chunks that the caller must send to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChunkRequest {
    pub(crate) id: ChunkRequestId,
    pub(crate) peer: NodeId,
    pub(crate) hashes: Vec<ContentHash>,
    /// The total size of the chunks, as far as it is known.
    pub(crate) bytes: u64,
}

/// An input event for the scheduler.
#[derive(Debug, Clone)]
pub(crate) enum FetchEvent {
    /// These chunks are needed. The sizes may be estimates.
    Needed(Vec<(ContentHash, u64)>),
    /// Only previous versions have these chunks. They are fetched too, but leave the backlog if no peer has them.
    Optional(Vec<(ContentHash, u64)>),
    /// These peers are available.
    Peers(BTreeSet<NodeId>),
    /// A verified chunk has arrived from any source.
    Received(ContentHash),
    /// The peer sent corrupt data for this hash, so the chunk is requested from other peers.
    Corrupt(NodeId, ContentHash),
    /// The request has completed. The peer sent the chunks that it had.
    Completed(ChunkRequestId),
    /// The request failed.
    Failed(ChunkRequestId),
    /// Time has passed.
    Tick,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Required,
    Optional,
    /// An optional chunk that no peer had. The requests continue, because a node may return with it.
    Unavailable,
}

#[derive(Debug)]
struct NeededChunk {
    need: Need,
    bytes: u64,
    sequence: u64,
    /// Peers that did not have the chunk in this round.
    missing_on: BTreeSet<NodeId>,
    /// Peers that sent corrupt data for the chunk.
    corrupt_on: BTreeSet<NodeId>,
    requested: bool,
}

#[derive(Debug, Default)]
struct Peer {
    in_flight: usize,
    backoff_until: Duration,
}

/// The number and the total size of the chunks that a node still expects.
#[derive(Default)]
struct Backlog {
    chunks: usize,
    bytes: u64,
}

impl Backlog {
    fn add(&mut self, chunk: &NeededChunk) {
        if chunk.need != Need::Unavailable {
            self.chunks += 1;
            self.bytes = self.bytes.saturating_add(chunk.bytes);
        }
    }

    fn remove(&mut self, chunk: &NeededChunk) {
        if chunk.need != Need::Unavailable {
            self.chunks -= 1;
            self.bytes = self.bytes.saturating_sub(chunk.bytes);
        }
    }

    fn change_need(&mut self, chunk: &mut NeededChunk, need: Need) {
        self.remove(chunk);
        chunk.need = need;
        self.add(chunk);
    }

    fn record_unavailable(&mut self, chunk: &mut NeededChunk) {
        if chunk.need == Need::Optional {
            self.change_need(chunk, Need::Unavailable);
        }
    }
}

/// The state machine that schedules chunk fetches.
#[derive(Default)]
pub(crate) struct FetchScheduler {
    needed: HashMap<ContentHash, NeededChunk>,
    /// It is cached because it is read after every chunk that arrives.
    backlog: Backlog,
    queue: BTreeMap<u64, ContentHash>,
    /// Chunks that no peer currently has.
    exhausted: BTreeSet<ContentHash>,
    retry_at: Option<Duration>,
    peers: BTreeMap<NodeId, Peer>,
    ring: HashRing<(NodeId, u32)>,
    running: BTreeMap<ChunkRequestId, (NodeId, Vec<ContentHash>)>,
    next_request_id: u64,
    next_sequence: u64,
}

impl FetchScheduler {
    /// Returns the number of needed chunks and their total size, as far as it is known.
    pub(crate) fn backlog(&self) -> (usize, u64) {
        (self.backlog.chunks, self.backlog.bytes)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.needed.is_empty()
    }

    pub(crate) fn needed(&self) -> impl Iterator<Item = ContentHash> {
        self.needed.keys().copied()
    }

    /// Returns the time at which the scheduler needs a tick if no other input arrives.
    pub(crate) fn wake_at(&self) -> Option<Duration> {
        let backoff_end = self.peers.values().map(|peer| peer.backoff_until).max();
        match (self.retry_at, backoff_end) {
            _ if self.is_idle() => None,
            (Some(retry), Some(backoff_end)) => Some(retry.max(backoff_end)),
            (retry, backoff_end) => retry.or(backoff_end),
        }
    }

    /// Processes an input at time `now` and returns the requests to send.
    pub(crate) fn step(&mut self, now: Duration, input: FetchEvent) -> Vec<ChunkRequest> {
        match input {
            FetchEvent::Needed(hashes) => self.add_chunks(hashes, Need::Required),
            FetchEvent::Optional(hashes) => self.add_chunks(hashes, Need::Optional),
            // The most frequent inputs do not free a peer, so they skip the expensive scan of the queue.
            FetchEvent::Peers(peers) if self.peers.keys().eq(&peers) => return Vec::new(),
            FetchEvent::Peers(peers) => self.set_peers(peers),
            FetchEvent::Received(hash) => {
                if let Some(chunk) = self.needed.remove(&hash) {
                    self.backlog.remove(&chunk);
                    self.queue.remove(&chunk.sequence);
                    self.exhausted.remove(&hash);
                }
                return Vec::new();
            }
            FetchEvent::Corrupt(peer, hash) => {
                if let Some(chunk) = self.needed.get_mut(&hash) {
                    chunk.corrupt_on.insert(peer);
                }
            }
            FetchEvent::Completed(id) => self.finish_request(id, None),
            FetchEvent::Failed(id) => self.finish_request(id, Some(now + RETRY_DELAY)),
            FetchEvent::Tick if self.peers.is_empty() => {
                for chunk in self.needed.values_mut() {
                    self.backlog.record_unavailable(chunk);
                }
            }
            FetchEvent::Tick => {}
        }
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            for hash in std::mem::take(&mut self.exhausted) {
                if let Some(chunk) = self.needed.get_mut(&hash) {
                    // No other peer has the chunk, and a peer that sent corrupt data may have repaired its copy.
                    chunk.missing_on.clear();
                    chunk.corrupt_on.clear();
                    self.queue.insert(chunk.sequence, hash);
                }
            }
        }
        self.assign(now)
    }

    fn add_chunks(&mut self, hashes: Vec<(ContentHash, u64)>, need: Need) {
        for (hash, bytes) in hashes {
            // A file can become a previous version, and return from one.
            if let Some(chunk) = self.needed.get_mut(&hash) {
                if chunk.need == Need::Required || need == Need::Required {
                    self.backlog.change_need(chunk, need);
                }
                continue;
            }
            self.next_sequence += 1;
            let chunk = NeededChunk {
                need,
                bytes,
                sequence: self.next_sequence,
                missing_on: BTreeSet::new(),
                corrupt_on: BTreeSet::new(),
                requested: false,
            };
            self.backlog.add(&chunk);
            self.needed.insert(hash, chunk);
            self.queue.insert(self.next_sequence, hash);
        }
    }

    fn set_peers(&mut self, peers: BTreeSet<NodeId>) {
        self.peers.retain(|id, _| peers.contains(id));
        for id in peers {
            self.peers.entry(id).or_default();
        }
        self.ring = HashRing::new();
        let points = self
            .peers
            .keys()
            .flat_map(|id| (0..RING_POINTS_PER_PEER).map(|point| (*id, point)));
        self.ring.batch_add(points.collect());
    }

    fn finish_request(&mut self, id: ChunkRequestId, backoff_until: Option<Duration>) {
        let Some((peer, hashes)) = self.running.remove(&id) else {
            return;
        };
        if let Some(state) = self.peers.get_mut(&peer) {
            state.in_flight = state.in_flight.saturating_sub(1);
            state.backoff_until = backoff_until.unwrap_or(state.backoff_until);
        }
        for hash in hashes {
            // A chunk that has arrived is no longer needed.
            let Some(chunk) = self.needed.get_mut(&hash) else {
                continue;
            };
            chunk.requested = false;
            if backoff_until.is_none() {
                chunk.missing_on.insert(peer);
            }
            self.queue.insert(chunk.sequence, hash);
        }
    }

    fn assign(&mut self, now: Duration) -> Vec<ChunkRequest> {
        let free = |peer: &Peer| peer.in_flight < MAX_REQUESTS_PER_PEER && peer.backoff_until <= now;
        let mut batches: BTreeMap<NodeId, (u64, Vec<ContentHash>)> = self
            .peers
            .iter()
            .filter(|(_, peer)| free(peer))
            .map(|(id, _)| (*id, (0, Vec::new())))
            .collect();
        if batches.is_empty() {
            return Vec::new();
        }
        let has_capacity = |(bytes, hashes): &(u64, Vec<ContentHash>), more: u64| {
            hashes.is_empty() || (hashes.len() < MAX_REQUEST_CHUNKS && bytes + more <= MAX_REQUEST_BYTES)
        };
        let mut unassigned = Vec::new();
        let mut dequeued = Vec::new();
        for (sequence, hash) in self.queue.iter().take(MAX_CHUNKS_PER_ROUND) {
            let Some(chunk) = self.needed.get_mut(hash) else {
                continue;
            };
            let is_eligible = |id: &NodeId| !chunk.missing_on.contains(id) && !chunk.corrupt_on.contains(id);
            if !self.peers.keys().any(is_eligible) {
                self.backlog.record_unavailable(chunk);
                self.exhausted.insert(*hash);
                dequeued.push(*sequence);
                continue;
            }
            let ring_owner = self.ring.get(hash).map(|(id, _)| *id).filter(is_eligible);
            match ring_owner.and_then(|id| Some((id, batches.get_mut(&id)?))) {
                Some((_, batch)) if has_capacity(batch, chunk.bytes) => {
                    batch.0 += chunk.bytes;
                    batch.1.push(*hash);
                    dequeued.push(*sequence);
                }
                _ => unassigned.push((*sequence, *hash)),
            }
        }
        for (sequence, hash) in unassigned {
            let Some(chunk) = self.needed.get(&hash) else { continue };
            // The chunk's own peer is unavailable. Another peer takes it only if it has capacity left after its own
            // chunks.
            let idle = batches.iter_mut().find(|(id, batch)| {
                !chunk.missing_on.contains(id) && !chunk.corrupt_on.contains(id) && has_capacity(batch, chunk.bytes)
            });
            if let Some((_, batch)) = idle {
                batch.0 += chunk.bytes;
                batch.1.push(hash);
                dequeued.push(sequence);
            }
        }
        for sequence in dequeued {
            self.queue.remove(&sequence);
        }
        if !self.exhausted.is_empty() && self.retry_at.is_none() {
            self.retry_at = Some(now + RETRY_DELAY);
        }
        let mut requests = Vec::new();
        for (peer, (bytes, hashes)) in batches {
            if hashes.is_empty() {
                continue;
            }
            for hash in &hashes {
                if let Some(chunk) = self.needed.get_mut(hash) {
                    chunk.requested = true;
                }
            }
            self.next_request_id += 1;
            let id = ChunkRequestId(self.next_request_id);
            if let Some(state) = self.peers.get_mut(&peer) {
                state.in_flight += 1;
            }
            self.running.insert(id, (peer, hashes.clone()));
            requests.push(ChunkRequest {
                id,
                peer,
                hashes,
                bytes,
            });
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_optional_chunk_leaves_the_backlog_when_no_peer_has_it() {
        let [required, optional] = [b"current", b"earlier"].map(|content| crate::chunk_hash(content));
        let mut scheduler = FetchScheduler::default();
        scheduler.step(Duration::ZERO, FetchEvent::Peers([NodeId(2)].into()));
        let mut requests = scheduler.step(Duration::ZERO, FetchEvent::Needed(vec![(required, 1)]));
        requests.extend(scheduler.step(Duration::ZERO, FetchEvent::Optional(vec![(optional, 10)])));
        assert_eq!(scheduler.backlog(), (2, 11));

        for request in requests {
            scheduler.step(Duration::ZERO, FetchEvent::Completed(request.id));
        }
        assert_eq!(scheduler.backlog(), (1, 1));
        scheduler.step(Duration::ZERO, FetchEvent::Optional(vec![(optional, 10)]));
        assert_eq!(scheduler.backlog(), (1, 1));
        let retries = scheduler.step(RETRY_DELAY, FetchEvent::Tick);
        assert_eq!(retries[0].hashes, [required, optional]);

        scheduler.step(RETRY_DELAY, FetchEvent::Needed(vec![(optional, 10)]));
        assert_eq!(scheduler.backlog(), (2, 11));
    }
}
