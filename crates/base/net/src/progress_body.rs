//! A request body that reports its progress, so that a slow upload can be told from a stalled one.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::Notify;

/// The size of a TLS record. The connection buffers only a few frames, and takes more as the server reads them.
const FRAME_BYTES: usize = 16 << 10;

pub(crate) struct ProgressBody {
    pub(crate) remaining: Bytes,
    /// This is notified whenever the connection takes a frame.
    pub(crate) progress: Arc<Notify>,
}

impl Body for ProgressBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.remaining.is_empty() {
            return Poll::Ready(None);
        }
        self.progress.notify_one();
        let length = self.remaining.len().min(FRAME_BYTES);
        let frame = Frame::data(self.remaining.split_to(length));
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining.len() as u64)
    }
}
