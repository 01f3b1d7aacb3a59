//! Charges the bodies and responses of requests to the node's pool of memory.
//!
//! A read reserves memory for its rows and evaluations as they arrive, and keeps the size of its response reserved
//! until the client has received it.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody as _, to_bytes};
use axum::extract::{Request, State};
use axum::http::Method;
use axum::http::header::CONTENT_LENGTH;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use conclave_runtime::{MemoryShortage, Reservation, Tasks};
use conclave_services::{Error, Result};
use futures::StreamExt;

use crate::error::Rejection;
use crate::reserved_body::reserved_body;
use crate::state::RestState;

/// The memory that one parsed JSON value takes, with the copies that handlers make.
const BYTES_PER_VALUE: usize = 160;
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// The most bytes that are discarded after a body was rejected, and the longest pause between them.
const DISCARD_BYTES_MAX: usize = 2 << 30;
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which a read that waits for memory gets a 503.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// Marks a response whose only error is that other requests use the memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemoryBusy;

/// Estimates the memory that JSON needs once it is parsed, which can be 70 times the size of its text.
#[derive(Default)]
struct ParsedSize {
    is_in_string: bool,
    is_escaped: bool,
}

impl ParsedSize {
    /// Returns the memory for the next part of the text. Punctuation within a string does not count as values.
    fn of_chunk(&mut self, chunk: &[u8]) -> usize {
        let mut values = 0;
        for byte in chunk {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.is_in_string => self.is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                b',' | b'[' | b':' if !self.is_in_string => values += 1,
                _ => {}
            }
        }
        3 * chunk.len() + values * BYTES_PER_VALUE
    }
}

/// Returns the memory that a complete JSON text needs once it is parsed.
pub(crate) fn parsed_size(json: &[u8]) -> usize {
    ParsedSize::default().of_chunk(json)
}

/// Reads a body of at most `limit` bytes. Keep the reservation for as long as the parsed body.
pub(crate) async fn read_body(reservation: &Reservation, body: Body, limit: usize) -> Result<Bytes> {
    let mut chunks = body.into_data_stream();
    let reading = async {
        let content = collect(reservation, &mut chunks, limit).await;
        if content.is_err() {
            reservation.clear();
            discard(&mut chunks).await;
        }
        content
    };
    let timed_out = |_| Error::bad_request("timed out reading the request body");
    tokio::time::timeout(READ_TIMEOUT, reading).await.map_err(timed_out)?
}

async fn collect(reservation: &Reservation, chunks: &mut BodyDataStream, limit: usize) -> Result<Bytes> {
    let too_large = |message| Error::bad_request(message).with_status(413);
    let mut size = ParsedSize::default();
    let mut content = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| Error::bad_request(format!("failed to read the request body: {error}")))?;
        if content.len() + chunk.len() > limit {
            return Err(too_large(format!("the request body is larger than {limit} bytes")));
        }
        match reservation.add(size.of_chunk(&chunk)) {
            Ok(()) => content.extend_from_slice(&chunk),
            Err(MemoryShortage::TooLarge { limit_mb }) => {
                let message = format!("the request body would need more than {limit_mb} MB of memory");
                return Err(too_large(message));
            }
            Err(busy) => return Err(busy.into()),
        }
    }
    Ok(content.into())
}

/// Reads the rest of a rejected body. The server drains only a small body by itself. A client that is still sending
/// would see a broken connection instead of the error, and Cloudify's library would then retry forever.
async fn discard(chunks: &mut BodyDataStream) {
    let mut discarded = 0;
    while discarded < DISCARD_BYTES_MAX
        && let Ok(Some(Ok(chunk))) = tokio::time::timeout(DISCARD_IDLE_TIMEOUT, chunks.next()).await
    {
        discarded += chunk.len();
    }
}

/// Serves a read with a reservation, which [`limit_reads`] then finds in the response.
pub(crate) async fn serve_read(reservation: Reservation, serve: impl Future<Output = Result<Response>>) -> Response {
    let served = reservation.scope(serve).await;
    // A handler can show an error as part of a successful response, as that of an output.
    let checked = reservation.shortage().map_or(served, |shortage| Err(shortage.into()));
    let mut response = checked.map_err(Rejection).into_response();
    response.extensions_mut().insert(reservation);
    response
}

/// Lets a GET request that found no memory wait for its turn, and keeps each response's memory reserved.
pub(crate) async fn limit_reads(State(state): State<RestState>, request: Request, next: Next) -> Response {
    if request.method() != Method::GET || !request.body().is_end_stream() {
        return keep_reserved(&state.tasks, next.run(request).await).await;
    }
    let (parts, _empty) = request.into_parts();
    let deadline = tokio::time::Instant::now() + TURN_TIMEOUT;
    let mut turn = None;
    loop {
        let request = Request::from_parts(parts.clone(), Body::empty());
        let response = keep_reserved(&state.tasks, next.clone().run(request).await).await;
        let is_busy = response.extensions().get::<MemoryBusy>().is_some();
        let Some(reservation) = response.extensions().get::<Reservation>().filter(|_| is_busy) else {
            return response;
        };
        let has_memory = reservation.release_for_retry();
        let waiting = async {
            if turn.is_none() {
                turn = Some(state.memory.take_turn().await);
            }
            has_memory.await;
        };
        if tokio::time::Instant::now() >= deadline || tokio::time::timeout_at(deadline, waiting).await.is_err() {
            return response;
        }
    }
}

/// Shrinks or grows the reservation of a read to the size of its response, and ties it to the body.
async fn keep_reserved(tasks: &Tasks, mut response: Response) -> Response {
    // A body of unknown size is a stream.
    if !response.status().is_success() || response.body().size_hint().exact().is_none() {
        return response;
    }
    let Some(reservation) = response.extensions_mut().remove::<Reservation>() else {
        return response;
    };
    let (mut parts, body) = response.into_parts();
    let bytes = match to_bytes(body, usize::MAX).await {
        Ok(bytes) => bytes,
        Err(error) => return Rejection(Error::internal(error.to_string())).into_response(),
    };
    if let Err(shortage) = reservation.resize(bytes.len()) {
        let mut rejection = Rejection::from(shortage).into_response();
        rejection.extensions_mut().insert(reservation);
        return rejection;
    }
    if reservation.is_empty() {
        return Response::from_parts(parts, bytes.into());
    }
    parts.headers.insert(CONTENT_LENGTH, bytes.len().into());
    Response::from_parts(parts, reserved_body(tasks, bytes, reservation))
}

#[cfg(test)]
mod tests {
    use conclave_runtime::{MemoryPool, Payer};

    use super::*;

    #[tokio::test]
    async fn a_body_is_charged_for_its_bytes_and_its_values() {
        let pool = MemoryPool::new(8 << 20);
        let read = async |text: String| {
            let reservation = pool.reserve(Payer::User(1));
            let read = read_body(&reservation, text.into(), 2 << 20).await;
            read.map(|_| reservation).map_err(|error| error.status)
        };
        assert_eq!(read("a".repeat(3 << 20)).await.err(), Some(413));
        assert_eq!(read("0,".repeat(50_000)).await.err(), Some(413));
        assert!(
            read(format!("\"\\\"{}\"", "0,".repeat(50_000))).await.is_ok(),
            "a string is one value"
        );
        let _first = read("a".repeat(1 << 20)).await.unwrap();
        assert_eq!(read("a".repeat(1 << 20)).await.err(), Some(503));
        assert!(read("{}".into()).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_stays_reserved_until_its_client_has_read_it_or_has_stalled() {
        let pool = MemoryPool::new(8 << 20);
        let tasks = Tasks::new("test");
        let respond = async || {
            let serve = async { Ok(vec![0_u8; 3 << 20].into_response()) };
            keep_reserved(&tasks, serve_read(pool.reserve(Payer::User(1)), serve).await).await
        };
        let mut slow = respond().await.into_body().into_data_stream();
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_secs(20)).await;
            slow.next().await.unwrap().unwrap();
            assert_eq!(respond().await.status(), 503);
        }
        tokio::time::sleep(Duration::from_secs(61)).await;
        let complete = to_bytes(respond().await.into_body(), usize::MAX).await.unwrap();
        assert_eq!(complete.len(), 3 << 20);
        assert!(slow.next().await.unwrap().is_err());
        assert_eq!(respond().await.status(), 200);
    }
}
