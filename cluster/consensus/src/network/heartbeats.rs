//! Sends heartbeats to one member over a persistent stream.
//!
//! openraft creates a new stream for each heartbeat. Mapping each to an RPC would cost headers, routing and tasks on
//! both nodes a dozen times a second per member, which would be most of an idle leader's work. All heartbeats therefore
//! share one gRPC stream that stays open.

use std::time::Instant;

use conclave_proto::consensus::{AppendRequest, AppendResponse};
use conclave_runtime::FailureTimeout;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::append::AppendResponses;
use super::{MemberClient, unreachable};
use crate::timings::DurationStats;
use crate::types::Group;
use crate::wire::{append_to_proto, result_from_proto};

/// Capacity of the request queue. Each heartbeat gets its response before the next is sent.
const QUEUE_CAPACITY: usize = 1;
/// Timeout for opening the stream and for each response. openraft sends the member no other heartbeat meanwhile.
const TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);

/// An open heartbeat stream. Every request sent on it has received its response.
pub(super) struct HeartbeatStream {
    requests: mpsc::Sender<AppendRequest>,
    responses: tonic::Streaming<AppendResponse>,
}

impl HeartbeatStream {
    /// Opens a stream and sends its first request in the same round trip.
    async fn open(mut client: MemberClient, first: AppendRequest) -> Result<Self, Unreachable<Group>> {
        let (requests, stream) = mpsc::channel(QUEUE_CAPACITY);
        let opening = client.append_stream(futures::stream::iter([first]).chain(ReceiverStream::new(stream)));
        let responses = tokio::time::timeout(TIMEOUT.get(), opening)
            .await
            .map_err(|_| unreachable("timed out opening the heartbeat stream"))?
            .map_err(|status| unreachable(status.message()))?
            .into_inner();
        Ok(Self { requests, responses })
    }

    async fn send_heartbeat(&mut self, request: AppendRequest) -> Result<AppendResult<Group>, Unreachable<Group>> {
        self.requests.send(request).await.map_err(|_| closed())?;
        self.next_response().await
    }

    async fn next_response(&mut self) -> Result<AppendResult<Group>, Unreachable<Group>> {
        let response = tokio::time::timeout(TIMEOUT.get(), self.responses.message())
            .await
            .map_err(|_| unreachable("a heartbeat timed out"))?
            .map_err(|status| unreachable(status.message()))?
            .ok_or_else(closed)?;
        result_from_proto(response).map_err(unreachable)
    }
}

fn closed() -> Unreachable<Group> {
    unreachable("the heartbeat stream was closed")
}

/// Sends the requests from `input` over the stream in `cached`. A stream is opened if there is none, and is left in
/// `cached` for the next call.
pub(super) fn stream<'s, S>(
    cached: &'s mut Option<HeartbeatStream>,
    client: MemberClient,
    input: S,
    stats: DurationStats,
) -> AppendResponses<'s>
where
    S: Stream<Item = AppendEntriesRequest<Group>> + OptionalSend + Unpin + 'static,
{
    let state = Some((cached, client, input, stats));
    Box::pin(futures::stream::unfold(state, |state| async {
        let (cached, client, mut input, stats) = state?;
        let request = input.next().await?;
        let started = Instant::now();
        match send(cached, &client, request).await {
            Ok(Ok(last)) => {
                stats.add(started.elapsed());
                Some((Ok(Ok(last)), Some((cached, client, input, stats))))
            }
            // openraft stops after a conflict or a higher vote, so the stream ends too.
            Ok(Err(rejected)) => Some((Ok(Err(rejected)), None)),
            Err(error) => Some((Err(RPCError::from(error)), None)),
        }
    }))
}

async fn send(
    cached: &mut Option<HeartbeatStream>,
    client: &MemberClient,
    request: AppendEntriesRequest<Group>,
) -> Result<AppendResult<Group>, Unreachable<Group>> {
    let request = append_to_proto(request).map_err(unreachable)?;
    // The stream is taken out of `cached` while in use. If this future is cancelled, the stream is dropped, so that a
    // late response cannot be mistaken for that of the next heartbeat.
    if let Some(mut open) = cached.take()
        && let Ok(response) = open.send_heartbeat(request.clone()).await
    {
        *cached = response.is_ok().then_some(open);
        return Ok(response);
    }
    // There is no stream, or the cached one has failed, for example because the member was down.
    let mut open = HeartbeatStream::open(client.clone(), request).await?;
    let response = open.next_response().await?;
    *cached = response.is_ok().then_some(open);
    Ok(response)
}
