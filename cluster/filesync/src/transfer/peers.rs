//! The gRPC client for chunk transfers to and from the other nodes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_cluster_state::files::ContentHash;
use conclave_consensus::SharedStateLog;
use conclave_net::{NodeIdentity, PeerConnector};
use conclave_proto::files::contents_client::ContentsClient;
use conclave_proto::files::operator_client::OperatorClient;
use conclave_proto::files::{CheckRequest, CheckScope, FetchRequest, MissingRequest};
use conclave_runtime::FailureTimeout;
use futures::stream;
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::{MESSAGE_BYTES_MAX, hash_from_proto, hash_to_proto, messages};
use crate::chunk::{Chunk, hash_of};

const CALL_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(3);
/// Timeout for sending one batch to a peer, and between two messages of a response. It allows 4 MiB at 1 Mbit/s, with a
/// margin.
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the check on a peer. The next request skips the chunks that the peer has verified until then.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of a batch that is sent without first querying which chunks the peer is missing. For such a batch, the
/// query takes as long as it would save.
const SMALL_BATCH_BYTES: usize = 256 << 10;

/// The reason why a chunk transfer to or from a peer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error("the node has left the cluster")]
    NotMember,
    /// The channel to the peer cannot be created.
    #[error(transparent)]
    Channel(#[from] conclave_net::NetError),
    /// The peer did not report in time which chunks it is missing.
    #[error("timed out waiting for a response")]
    QueryTimeout,
    #[error("the transfer timed out")]
    TransferTimeout,
    /// The connection failed, the peer rejected the request, or its response is invalid.
    #[error("{}", .0.message())]
    Status(#[from] tonic::Status),
    /// The task that hashes the received chunks panicked or was cancelled.
    #[error(transparent)]
    Hashing(#[from] tokio::task::JoinError),
    /// The task that sends the chunks panicked or was cancelled.
    #[error("the task ended without a result")]
    Interrupted,
    #[error("failed to read the contents back from this node's disk")]
    Unreadable,
}

impl TransferError {
    pub(crate) fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Status(status) if status.code() == tonic::Code::ResourceExhausted)
    }
}

/// The hash of a chunk for which a peer sent corrupt data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CorruptChunk(pub(crate) ContentHash);

/// The traffic class of a request. Each class has a separate connection, so that latency-sensitive requests are not
/// queued behind a large transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum TrafficClass {
    Small,
    Bulk,
}

/// Counters of transferred bytes and corrupt chunks since startup.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) bytes_received: AtomicU64,
    pub(crate) bytes_sent: AtomicU64,
    pub(crate) corrupt: AtomicU64,
}

/// The copies that a write needs.
pub(crate) struct WriteQuorum {
    /// The other nodes that count, with those that are considered alive first.
    pub(crate) peers: Vec<NodeId>,
    pub(crate) majority: usize,
    /// One if this node counts, and zero while it is joining or leaving.
    pub(crate) own_copies: usize,
}

impl WriteQuorum {
    /// Returns how many of the peers must have a copy.
    pub(crate) fn needed_peers(&self) -> usize {
        self.majority - self.own_copies
    }
}

type ChannelKey = (NodeId, String, u16, TrafficClass);

/// A client for the other nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Peers {
    consensus: SharedStateLog,
    connector: PeerConnector,
    channels: Arc<Mutex<HashMap<ChannelKey, Channel>>>,
    pub(crate) counters: Arc<Counters>,
}

fn count(counter: &AtomicU64, bytes: usize) {
    counter.fetch_add(bytes as u64, Ordering::Relaxed);
}

impl Peers {
    pub(crate) fn new(consensus: SharedStateLog, identity: &NodeIdentity) -> Result<Self, conclave_net::NetError> {
        Ok(Self {
            consensus,
            connector: PeerConnector::new(identity)?,
            channels: Arc::default(),
            counters: Arc::default(),
        })
    }

    /// Returns the other nodes, with those that are considered alive first.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        let state = self.consensus.state().borrow().clone();
        let me = self.consensus.me();
        let mut others: Vec<_> = state.nodes().values().filter(|node| node.id != me).collect();
        others.sort_by_key(|node| (!node.alive, node.id));
        others.into_iter().map(|node| node.id).collect()
    }

    /// Returns the age of a node's oldest transfer, or `None` if the node does not respond.
    pub(crate) async fn oldest_transfer(&self, node: NodeId) -> Option<std::time::Duration> {
        if !self.alive().contains(&node) {
            return None;
        }
        let mut client = self.client(node, TrafficClass::Small).ok()?;
        let request = client.missing(MissingRequest::default());
        let response = tokio::time::timeout(CALL_TIMEOUT.get(), request).await.ok()?;
        let milliseconds = response.ok()?.into_inner().oldest_transfer_ms;
        Some(std::time::Duration::from_millis(milliseconds))
    }

    /// Returns the other nodes that are considered alive, or all other nodes if none is.
    pub(crate) fn alive(&self) -> BTreeSet<NodeId> {
        let state = self.consensus.state().borrow().clone();
        let me = self.consensus.me();
        let others = || state.nodes().values().filter(|node| node.id != me);
        let alive: BTreeSet<NodeId> = others().filter(|node| node.alive).map(|node| node.id).collect();
        if alive.is_empty() {
            return others().map(|node| node.id).collect();
        }
        alive
    }

    /// Returns the nodes whose copies count, and how many a write needs.
    pub(crate) fn write_quorum(&self) -> WriteQuorum {
        let data_nodes = self.consensus.state().borrow().data_nodes();
        let mut peers = self.others();
        peers.retain(|node| data_nodes.holders.contains(node));
        WriteQuorum {
            peers,
            majority: data_nodes.quorum().majority(),
            own_copies: usize::from(data_nodes.holders.contains(&self.consensus.me())),
        }
    }

    fn channel(&self, node: NodeId, class: TrafficClass) -> Result<Channel, TransferError> {
        let state = self.consensus.state().borrow().clone();
        let record = state.nodes().get(&node).ok_or(TransferError::NotMember)?;
        let key = (node, record.address.clone(), record.ports.files, class);
        let mut channels = self.channels.lock();
        channels.retain(|(id, ..), _| state.nodes().contains_key(id));
        let channel = match channels.get(&key) {
            Some(channel) => channel.clone(),
            None => {
                let channel = self.connector.channel(node.0, &record.address, record.ports.files)?;
                channels.insert(key, channel.clone());
                channel
            }
        };
        Ok(channel)
    }

    fn client(&self, node: NodeId, class: TrafficClass) -> Result<ContentsClient<Channel>, TransferError> {
        Ok(ContentsClient::new(self.channel(node, class)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns whether a node responds on its file port.
    pub(crate) async fn responds(&self, node: NodeId) -> bool {
        let Ok(mut client) = self.client(node, TrafficClass::Small) else {
            return false;
        };
        let request = client.missing(MissingRequest {
            hashes: Vec::new(),
            padding: " ".repeat(conclave_net::FULL_SIZE_PROBE_BYTES),
        });
        matches!(tokio::time::timeout(CALL_TIMEOUT.get(), request).await, Ok(Ok(_)))
    }

    /// Returns whether a node confirms that it has intact copies of all these chunks.
    pub(crate) async fn has_intact(&self, node: NodeId, hashes: &[ContentHash]) -> bool {
        let Ok(mut client) = self.client(node, TrafficClass::Small) else {
            return false;
        };
        let request = client.missing(MissingRequest {
            hashes: hashes.iter().map(hash_to_proto).collect(),
            padding: String::new(),
        });
        let response = tokio::time::timeout(CALL_TIMEOUT.get(), request).await;
        matches!(response, Ok(Ok(missing)) if missing.get_ref().hashes.is_empty())
    }

    /// Makes the other nodes check and repair their copies. Returns whether all of them have done so.
    pub(crate) async fn request_checks(&self) -> bool {
        let mut is_complete = true;
        for node in self.others() {
            if let Err(error) = self.request_check(node).await {
                tracing::info!(%node, %error, "failed to check the files on a peer");
                is_complete = false;
            }
        }
        is_complete
    }

    async fn request_check(&self, node: NodeId) -> Result<(), TransferError> {
        if !self.responds(node).await {
            return Err(TransferError::QueryTimeout);
        }
        let mut client = OperatorClient::new(self.channel(node, TrafficClass::Small)?);
        let request = client.check(CheckRequest {
            scope: CheckScope::Node.into(),
        });
        let response = tokio::time::timeout(CHECK_TIMEOUT, request).await;
        response.map_err(|_| TransferError::QueryTimeout)??;
        Ok(())
    }

    /// Sends a node the chunks that it is missing. The node has stored them durably when this returns.
    pub(crate) async fn send_chunks(&self, node: NodeId, chunks: &[Chunk]) -> Result<(), TransferError> {
        let bytes: usize = chunks.iter().map(|chunk| chunk.bytes.len()).sum();
        let class = if bytes <= SMALL_BATCH_BYTES {
            TrafficClass::Small
        } else {
            TrafficClass::Bulk
        };
        let mut client = self.client(node, class)?;
        let outgoing: Vec<_> = if bytes <= SMALL_BATCH_BYTES {
            messages(chunks)
        } else {
            let request = MissingRequest {
                padding: String::new(),
                hashes: chunks.iter().map(|chunk| hash_to_proto(&chunk.hash)).collect(),
            };
            let missing = tokio::time::timeout(CALL_TIMEOUT.get(), client.missing(request))
                .await
                .map_err(|_| TransferError::QueryTimeout)??;
            let missing: Result<BTreeSet<_>, _> = missing
                .into_inner()
                .hashes
                .iter()
                .map(|hash| hash_from_proto(hash))
                .collect();
            let missing = missing?;
            if missing.is_empty() {
                return Ok(());
            }
            messages(chunks.iter().filter(|chunk| missing.contains(&chunk.hash)))
        };
        let sent = outgoing
            .iter()
            .flat_map(|message| &message.chunks)
            .map(|chunk| chunk.data.len())
            .sum();
        tokio::time::timeout(BATCH_TIMEOUT, client.give(stream::iter(outgoing)))
            .await
            .map_err(|_| TransferError::TransferTimeout)??;
        count(&self.counters.bytes_sent, sent);
        Ok(())
    }

    /// Requests chunks from a node.
    pub(crate) async fn fetch(&self, node: NodeId, hashes: &[ContentHash]) -> Result<FetchResponse, TransferError> {
        let class = if hashes.len() == 1 {
            TrafficClass::Small
        } else {
            TrafficClass::Bulk
        };
        let mut client = self.client(node, class)?;
        let request = FetchRequest {
            hashes: hashes.iter().map(hash_to_proto).collect(),
        };
        let response = tokio::time::timeout(CALL_TIMEOUT.get(), client.fetch(request));
        let messages = response
            .await
            .map_err(|_| TransferError::TransferTimeout)??
            .into_inner();
        Ok(FetchResponse {
            node,
            requested: hashes.iter().copied().collect(),
            messages,
            counters: Arc::clone(&self.counters),
        })
    }

    /// Fetches one chunk immediately from the first peer that has it.
    #[tracing::instrument(level = "debug", name = "fetch_chunk", skip_all, fields(hash = %hash))]
    pub(crate) async fn fetch_one(&self, hash: ContentHash) -> Option<Chunk> {
        for node in self.others() {
            let fetched = async {
                let mut response = self.fetch(node, &[hash]).await?;
                let first_batch = response.next().await?;
                Ok::<_, TransferError>(first_batch.and_then(|(valid, _)| valid.into_iter().next()))
            };
            match fetched.await {
                Ok(Some(chunk)) => return Some(chunk),
                Ok(None) => {}
                Err(reason) => tracing::debug!(%node, %reason, "failed to fetch a chunk from a peer"),
            }
        }
        None
    }
}

/// A stream of chunks from a peer.
pub(crate) struct FetchResponse {
    node: NodeId,
    requested: BTreeSet<ContentHash>,
    messages: tonic::Streaming<conclave_proto::files::Chunks>,
    counters: Arc<Counters>,
}

impl FetchResponse {
    /// Returns the verified chunks of the next message and the hashes of its corrupt chunks. Returns `None` at the end
    /// of the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<(Vec<Chunk>, Vec<CorruptChunk>)>, TransferError> {
        let message = tokio::time::timeout(BATCH_TIMEOUT, self.messages.message());
        let Some(message) = message.await.map_err(|_| TransferError::TransferTimeout)?? else {
            return Ok(None);
        };
        let verified = tokio::task::spawn_blocking(move || {
            let claimed = message.chunks.into_iter();
            claimed
                .map(|chunk| (hash_from_proto(&chunk.hash), hash_of(&chunk.data), chunk.data))
                .collect::<Vec<_>>()
        });
        let verified = verified.await?;
        let mut valid = Vec::new();
        let mut corrupt = Vec::new();
        for (claimed, hash, bytes) in verified {
            let claimed = claimed?;
            count(&self.counters.bytes_received, bytes.len());
            if claimed == hash && self.requested.contains(&hash) {
                valid.push(Chunk { hash, bytes });
            } else {
                let node = self.node;
                tracing::warn!(%node, chunk = %claimed, "a peer sent a corrupt chunk; fetching it from another peer");
                self.counters.corrupt.fetch_add(1, Ordering::Relaxed);
                corrupt.push(CorruptChunk(claimed));
            }
        }
        Ok(Some((valid, corrupt)))
    }
}
