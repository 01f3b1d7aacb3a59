//! Pipelined appends to one member: a stream of requests, and a stream of responses in the same order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_proto::consensus::AppendRequest;
use conclave_runtime::FailureTimeout;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::{MemberClient, unreachable};
use crate::timings::DurationStats;
use crate::types::Group;
use crate::wire::{append_to_proto, result_from_proto};

/// Timeout for the response to an append, after which the member is assumed not to be writing. It is longer than a slow
/// sync and shorter than HTTP/2's own timeout for a dead connection.
const RESPONSE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// Timeout for connecting and receiving the stream's response headers.
const OPEN_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(2);
/// Delay before a rejection of this node is reported. A retry after openraft's short backoff would not fix it.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) type AppendResponses<'s> = BoxStream<'s, Result<AppendResult<Group>, RPCError<Group>>>;

pub(super) async fn stream<'s, S>(
    mut client: MemberClient,
    input: S,
    stats: DurationStats,
) -> Result<AppendResponses<'s>, RPCError<Group>>
where
    S: Stream<Item = AppendEntriesRequest<Group>> + OptionalSend + Unpin + 'static,
{
    let in_flight = InFlight::default();
    let send_times = in_flight.clone();
    let (open, closed) = oneshot::channel();
    // A request that cannot be encoded ends the stream. openraft then opens a new stream, which logs the same error.
    //
    // openraft requires the request stream to end when the response stream is dropped. The connection would otherwise
    // keep polling it.
    let requests = input
        .take_until(closed)
        .map(append_to_proto)
        .take_while(|request| {
            if let Err(error) = request {
                tracing::error!(%error, "failed to encode an append request; this is a bug");
            }
            std::future::ready(request.is_ok())
        })
        .filter_map(|request| std::future::ready(request.ok()))
        .inspect(move |_: &AppendRequest| {
            send_times.lock().push_back(Instant::now());
        });
    let opening = tokio::time::timeout(OPEN_TIMEOUT.get(), client.append_stream(requests));
    let responses = match opening.await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => {
            if status.code() == tonic::Code::PermissionDenied {
                tokio::time::sleep(REJECTED_RETRY_DELAY).await;
            }
            return Err(unreachable(status.message()).into());
        }
        Err(_) => return Err(unreachable("timed out opening the append stream").into()),
    };
    let state = Some(StreamState {
        responses,
        in_flight,
        stats,
        _open: open,
    });
    Ok(Box::pin(futures::stream::unfold(state, |state| async {
        let mut progress = state?;
        match progress.next().await {
            Ok(Some(Ok(last))) => Some((Ok(Ok(last)), Some(progress))),
            // openraft stops after a conflict or a higher vote, so the stream ends too.
            Ok(Some(Err(rejected))) => Some((Ok(Err(rejected)), None)),
            Ok(None) => None,
            Err(error) => Some((Err(error.into()), None)),
        }
    })))
}

/// Send times of the requests that have no response yet.
#[derive(Clone, Default)]
struct InFlight(Arc<Mutex<VecDeque<Instant>>>);

impl InFlight {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Instant>> {
        self.0.lock()
    }
}

struct StreamState {
    responses: tonic::Streaming<conclave_proto::consensus::AppendResponse>,
    in_flight: InFlight,
    stats: DurationStats,
    /// Ends the request stream when dropped.
    _open: oneshot::Sender<()>,
}

impl StreamState {
    async fn next(&mut self) -> Result<Option<AppendResult<Group>>, Unreachable<Group>> {
        loop {
            let waiting = !self.in_flight.lock().is_empty();
            let Ok(response) = tokio::time::timeout(RESPONSE_TIMEOUT.get(), self.responses.message()).await else {
                if waiting {
                    return Err(unreachable(format!(
                        "an append request timed out after {} ms",
                        RESPONSE_TIMEOUT.get().as_millis()
                    )));
                }
                // No request is in flight, so the timeout is not an error.
                continue;
            };
            let Some(response) = response.map_err(|status| unreachable(status.message()))? else {
                return Ok(None);
            };
            if let Some(sent) = self.in_flight.lock().pop_front() {
                self.stats.add(sent.elapsed());
            }
            return result_from_proto(response).map(Some).map_err(unreachable);
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, Bytes};
    use axum::extract::Request;
    use axum::response::Response;
    use axum::routing::post;
    use conclave_proto::consensus::raft_client::RaftClient;
    use futures::stream;
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;

    use super::*;
    use crate::network::ProcessHeader;
    use crate::types::Vote;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Starts a mock member that accepts appends and never responds.
    #[allow(clippy::disallowed_methods, reason = "the server ends with the test's runtime")]
    async fn unresponsive_member() -> MemberClient {
        let never_respond = |request: Request| async move {
            let taken = request.into_body().into_data_stream().map(|_| None::<Bytes>);
            let responses = taken
                .chain(stream::pending())
                .filter_map(std::future::ready)
                .map(Ok::<_, std::io::Error>);
            Response::builder()
                .header("content-type", "application/grpc")
                .body(Body::from_stream(responses))
                .unwrap()
        };
        let routes = axum::Router::new().route("/conclave.consensus.v1.Raft/AppendStream", post(never_respond));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tonic::transport::Server::builder().add_routes(routes.into());
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let endpoint = tonic::transport::Endpoint::new(format!("http://{address}")).unwrap();
        RaftClient::with_interceptor(endpoint.connect().await.unwrap(), ProcessHeader(1))
    }

    #[tokio::test]
    async fn dropping_responses_drops_request_stream() {
        let append = AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        let (held, released) = oneshot::channel::<()>();
        let requests = stream::iter([append]).chain(stream::pending()).inspect(move |_| {
            let _held_until_stream_ends = &held;
        });
        let responses = super::stream(unresponsive_member().await, requests, DurationStats::default());
        drop(responses.await.unwrap());
        let outcome = tokio::time::timeout(TIMEOUT, released).await;
        assert!(outcome.expect("the requests are dropped").is_err());
    }
}
