//! Multiplexes concurrent proposals to another node over one gRPC stream.
//!
//! A separate RPC per proposal costs more than the proposal itself (headers, routing and a task). In a stream each
//! proposal is just a message, and queued messages are sent together.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use conclave_cluster_state::codec;
use conclave_proto::consensus::membership_client::MembershipClient;
use conclave_proto::consensus::propose_response::Outcome;
use conclave_proto::consensus::{ProposeRequest, ProposeResponse};
use conclave_runtime::{FailureTimeout, Tasks};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::encoding::EncodedProposal;
use crate::network::MESSAGE_BYTES_MAX;
use crate::rpc::{PeerError, ProposeOutcome};

/// Capacity of the queue of proposals waiting to be sent.
const QUEUE_CAPACITY: usize = 256;
/// Timeout for connecting and receiving the stream's response headers.
const OPEN_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);

type ProposeResult = Result<ProposeOutcome, PeerError>;

struct Outgoing {
    proposal: Bytes,
    to_leader_only: bool,
    reply: oneshot::Sender<ProposeResult>,
}

/// A proposal stream to one node. It connects on first use and reconnects after a failure. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ProposalStream {
    queue: mpsc::Sender<Outgoing>,
}

impl ProposalStream {
    /// Creates a stream over `channel`. Its task stops when the last clone is dropped, or at shutdown, because clones
    /// may outlive it.
    pub(crate) fn new(channel: Channel, tasks: &Tasks) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let shutdown = tasks.shutdown();
        tasks.spawn("proposals", async move {
            shutdown.run_until(run(channel, receiver)).await;
        });
        Self { queue }
    }

    /// Sends one proposal and waits up to `timeout` for the response.
    pub(crate) async fn propose(
        &self,
        proposal: &EncodedProposal,
        to_leader_only: bool,
        timeout: Duration,
    ) -> ProposeResult {
        let exchange = async {
            let (reply, outcome) = oneshot::channel();
            let outgoing = Outgoing {
                proposal: proposal.0.clone(),
                to_leader_only,
                reply,
            };
            self.queue.send(outgoing).await.map_err(|_| PeerError::Closed)?;
            outcome.await.map_err(|_| PeerError::Closed)?
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .map_err(|_| PeerError::ProposalTimeout(timeout))?
    }
}

async fn run(channel: Channel, mut receiver: mpsc::Receiver<Outgoing>) {
    while let Some(first) = receiver.recv().await {
        let mut pending = HashMap::new();
        let reason = match run_stream(channel.clone(), first, &mut receiver, &mut pending).await {
            Ok(()) => return,
            Err(reason) => reason,
        };
        for (_, reply) in pending {
            // The caller may have stopped waiting.
            let _ignored = reply.send(Err(reason.clone()));
        }
    }
}

/// Runs one gRPC stream. Returns an error when the stream breaks, and `Ok` when all handles have been dropped.
async fn run_stream(
    channel: Channel,
    first: Outgoing,
    receiver: &mut mpsc::Receiver<Outgoing>,
    pending: &mut HashMap<u64, oneshot::Sender<ProposeResult>>,
) -> Result<(), PeerError> {
    let mut client = MembershipClient::new(channel)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let (requests, stream) = mpsc::channel(QUEUE_CAPACITY);
    let mut next_id = 0;
    let mut send = |outgoing: Outgoing, pending: &mut HashMap<u64, oneshot::Sender<ProposeResult>>| {
        next_id += 1;
        pending.insert(next_id, outgoing.reply);
        ProposeRequest {
            id: next_id,
            proposal: outgoing.proposal,
            to_leader_only: outgoing.to_leader_only,
        }
    };
    requests
        .send(send(first, pending))
        .await
        .map_err(|_| PeerError::StreamInterrupted)?;
    let mut responses = tokio::time::timeout(OPEN_TIMEOUT.get(), client.propose(ReceiverStream::new(stream)))
        .await
        .map_err(|_| PeerError::ConnectTimeout)??
        .into_inner();
    loop {
        tokio::select! {
            biased;
            response = responses.message() => {
                let response = response?.ok_or(PeerError::StreamInterrupted)?;
                if let Some(waiter) = pending.remove(&response.id) {
                    let _ignored = waiter.send(outcome(response));
                }
            }
            outgoing = receiver.recv() => match outgoing {
                Some(outgoing) => {
                    let request = send(outgoing, pending);
                    requests.send(request).await.map_err(|_| PeerError::StreamInterrupted)?;
                }
                None => return Ok(()),
            },
        }
    }
}

fn outcome(response: ProposeResponse) -> ProposeResult {
    match response.outcome {
        Some(Outcome::Applied(bytes)) => codec::decode_response(&bytes)
            .map(ProposeOutcome::Applied)
            .map_err(|error| PeerError::InvalidResponse(error.to_string())),
        Some(Outcome::NotLeader(_)) => Ok(ProposeOutcome::NotLeader),
        Some(Outcome::Failed(reason)) => Ok(ProposeOutcome::Failed(reason)),
        None => Err(PeerError::InvalidResponse("the response contains no result".into())),
    }
}
