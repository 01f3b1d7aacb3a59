//! The body of a large response, which gives up its memory if the client stops reading.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use bytes::{Buf, Bytes};
use conclave_runtime::{Reservation, Tasks};
use parking_lot::Mutex;

const CHUNK_BYTES: usize = 64 << 10;
/// A client must accept one chunk in each such period.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

struct Unsent {
    bytes: Bytes,
    _reservation: Reservation,
}

/// It is `None` once the client has stalled.
type Shared = Mutex<Option<Unsent>>;

pub(crate) fn reserved_body(tasks: &Tasks, bytes: Bytes, reservation: Reservation) -> Body {
    let chunk_count = bytes.len().div_ceil(CHUNK_BYTES);
    let unsent = Arc::new(Mutex::new(Some(Unsent {
        bytes,
        _reservation: reservation,
    })));
    // The server does not poll a body while its client reads nothing, so the body cannot notice that itself.
    let watching = release_when_stalled(Arc::downgrade(&unsent));
    let shutdown = tasks.shutdown();
    tasks.spawn("response timeout", async move { shutdown.run_until(watching).await });
    Body::from_stream(futures::stream::iter(
        (0..chunk_count).map(move |_| next_chunk(&unsent)),
    ))
}

/// Returns a copy, because a slice in the server's buffer would keep all of the bytes.
fn next_chunk(unsent: &Shared) -> std::io::Result<Bytes> {
    let mut unsent = unsent.lock();
    let Some(Unsent { bytes, .. }) = &mut *unsent else {
        return Err(std::io::Error::other("the client has stopped reading the response"));
    };
    let chunk = Bytes::copy_from_slice(&bytes[..bytes.len().min(CHUNK_BYTES)]);
    bytes.advance(chunk.len());
    Ok(chunk)
}

async fn release_when_stalled(unsent: Weak<Shared>) {
    let mut previous = None;
    while let Some(shared) = unsent.upgrade() {
        let remaining = shared.lock().as_ref().map(|unsent| unsent.bytes.len());
        if remaining == previous {
            *shared.lock() = None;
            return;
        }
        previous = remaining;
        drop(shared);
        tokio::time::sleep(STALL_TIMEOUT).await;
    }
}
