//! The gRPC service through which peers fetch and push chunks.

use std::pin::Pin;

use conclave_cluster_state::NodeId;
use conclave_consensus::SharedStateLog;
use conclave_net::PeerIdentity;
use conclave_proto::files::contents_server::Contents;
use conclave_proto::files::{Chunks, FetchRequest, GiveReply, MissingReply, MissingRequest};
use conclave_runtime::Tasks;
use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{MESSAGE_BYTES, hash_from_proto, hash_to_proto, messages};
use crate::FileSyncError;
use crate::chunk::{Chunk, hash_of};
use crate::error::run_blocking;
use crate::store::ChunkStore;

/// Number of messages that are read from disk ahead of what the peer has received.
const READ_AHEAD: usize = 2;
/// Maximum number of hashes in one request.
const MAX_HASHES_PER_REQUEST: usize = 100_000;
/// Number of pushed bytes after which the buffered chunks are written to the store.
const STORE_BATCH_BYTES: usize = 16 << 20;

/// Authorizes requests. Only members of the cluster are allowed.
#[derive(Clone)]
pub(crate) struct MembershipCheck(pub(crate) SharedStateLog);

impl MembershipCheck {
    /// Checks that the caller is a member according to the cluster state. TLS has already authenticated the caller.
    pub(crate) fn check<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let peer = request.extensions().get::<PeerIdentity>();
        let state = self.0.state().borrow().clone();
        let known =
            peer.is_some_and(|peer| state.facts().is_none() || state.nodes().contains_key(&NodeId(peer.node_id)));
        if known {
            Ok(())
        } else {
            Err(Status::permission_denied("the caller is not a member of this cluster"))
        }
    }
}

pub(crate) struct ChunkService {
    pub(crate) members: MembershipCheck,
    pub(crate) store: ChunkStore,
    pub(crate) tasks: Tasks,
}

fn error_to_status(error: FileSyncError) -> Status {
    if error.is_out_of_space() {
        Status::resource_exhausted(error.to_string())
    } else {
        Status::internal(error.to_string())
    }
}

async fn verify_and_store(store: &ChunkStore, chunks: Vec<Chunk>) -> Result<usize, Status> {
    let store = store.clone();
    let result = run_blocking(move || {
        if let Some(corrupt) = chunks.iter().find(|chunk| hash_of(&chunk.bytes) != chunk.hash) {
            return Ok(Err(corrupt.hash));
        }
        store.put(&chunks).map(Ok)
    });
    result
        .await
        .map_err(error_to_status)?
        .map_err(|hash| Status::data_loss(format!("the data sent for {hash} does not match that hash")))
}

#[tonic::async_trait]
impl Contents for ChunkService {
    type FetchStream = Pin<Box<dyn Stream<Item = Result<Chunks, Status>> + Send>>;

    async fn fetch(&self, request: Request<FetchRequest>) -> Result<Response<Self::FetchStream>, Status> {
        self.members.check(&request)?;
        let hashes = request.into_inner().hashes;
        let hashes = hashes
            .iter()
            .map(|hash| hash_from_proto(hash))
            .collect::<Result<Vec<_>, _>>()?;
        let (sender, receiver) = mpsc::channel(READ_AHEAD);
        let store = self.store.clone();
        self.tasks.spawn("chunks for a peer", async move {
            let mut hashes = hashes.into_iter();
            loop {
                let store = store.clone();
                let mut rest = hashes;
                let read = run_blocking(move || {
                    let mut chunks = Vec::new();
                    let mut bytes = 0;
                    while bytes < MESSAGE_BYTES
                        && let Some(hash) = rest.next()
                    {
                        if let Some(found) = store.get(hash) {
                            bytes += found.len();
                            chunks.push(Chunk { hash, bytes: found });
                        }
                    }
                    Ok((chunks, rest))
                });
                let Ok((chunks, rest)) = read.await else { return };
                hashes = rest;
                if chunks.is_empty() && hashes.len() == 0 {
                    return;
                }
                for message in messages(&chunks) {
                    if sender.send(Ok(message)).await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn give(&self, request: Request<Streaming<Chunks>>) -> Result<Response<GiveReply>, Status> {
        self.members.check(&request)?;
        let mut incoming = request.into_inner();
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut stored = 0;
        while let Some(message) = incoming.message().await? {
            for chunk in message.chunks {
                bytes += chunk.data.len();
                batch.push(Chunk {
                    hash: hash_from_proto(&chunk.hash)?,
                    bytes: chunk.data,
                });
            }
            if bytes >= STORE_BATCH_BYTES {
                stored += verify_and_store(&self.store, std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
        stored += verify_and_store(&self.store, batch).await?;
        let stored = u32::try_from(stored).unwrap_or(u32::MAX);
        Ok(Response::new(GiveReply { stored }))
    }

    async fn missing(&self, request: Request<MissingRequest>) -> Result<Response<MissingReply>, Status> {
        self.members.check(&request)?;
        let requested = request.into_inner().hashes;
        if requested.len() > MAX_HASHES_PER_REQUEST {
            return Err(Status::invalid_argument("too many hashes in one request"));
        }
        let hashes = requested
            .iter()
            .map(|hash| hash_from_proto(hash))
            .collect::<Result<Vec<_>, _>>()?;
        let store = self.store.clone();
        let missing = run_blocking(move || Ok(store.not_reusable(hashes))).await?;
        let oldest_transfer = self.store.activity().oldest_transfer();
        Ok(Response::new(MissingReply {
            oldest_transfer_ms: u64::try_from(oldest_transfer.as_millis() + 1).unwrap_or(u64::MAX),
            hashes: missing.iter().map(hash_to_proto).collect(),
        }))
    }
}
