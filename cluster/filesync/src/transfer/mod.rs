//! Transfers chunks between nodes, on port 22000.

mod fetching;
mod peers;
mod replicator;
mod service;

pub(crate) use fetching::BackgroundFetcher;
pub(crate) use peers::{Peers, TransferError};
pub(crate) use replicator::ChunkReplicator;
pub(crate) use service::{ChunkService, MembershipCheck};

use bytes::Bytes;
use conclave_cluster_state::files::ContentHash;
use conclave_proto::files as proto;
use tonic::Status;

use crate::chunk::{Chunk, STORED_BYTES_MAX};

/// Target size of a message. A message holds one large chunk, or several small ones up to this size.
const MESSAGE_BYTES: usize = 1 << 20;
/// Maximum size of a message: the largest stored object plus framing.
pub(crate) const MESSAGE_BYTES_MAX: usize = STORED_BYTES_MAX + (1 << 20);

fn hash_from_proto(bytes: &[u8]) -> Result<ContentHash, Status> {
    bytes
        .try_into()
        .map(ContentHash)
        .map_err(|_| Status::invalid_argument("a hash must have 32 bytes"))
}

fn hash_to_proto(hash: &ContentHash) -> Bytes {
    Bytes::copy_from_slice(&hash.0)
}

/// Packs chunks into messages, combining small ones.
fn messages<'a>(chunks: impl IntoIterator<Item = &'a Chunk>) -> Vec<proto::Chunks> {
    let mut messages = vec![proto::Chunks::default()];
    let mut bytes = 0;
    for chunk in chunks {
        if bytes > 0 && bytes + chunk.bytes.len() > MESSAGE_BYTES {
            messages.push(proto::Chunks::default());
            bytes = 0;
        }
        bytes += chunk.bytes.len().max(1);
        if let Some(message) = messages.last_mut() {
            message.chunks.push(proto::Chunk {
                hash: hash_to_proto(&chunk.hash),
                data: chunk.bytes.clone(),
            });
        }
    }
    messages
}
