//! Drains the unread part of a request body before the response is sent.
//!
//! An HTTP/1 server cannot stop a client from sending. If the server responds early and closes the connection while
//! data is still in flight, its kernel resets the connection and the client may lose the response (RFC 9112, section
//! 9.6). A request that is rejected for an invalid token would then look like a crash. If the body is too large to
//! drain, the response includes `Connection: close` and the connection is closed.
//!
//! An HTTP/2 server resets only the stream, but some clients, such as curl 7.88, then lose the response too.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderValue, Request, Version, header};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use tokio::sync::oneshot;
use tower::ServiceExt;

/// Maximum number of bytes to read and discard.
const MAX_DRAIN_BYTES: usize = 16 << 20;
/// Timeout for draining the body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles a request, and then drains any part of its body that the handler did not read.
pub(crate) async fn handle_and_drain(router: Router, request: Request<Incoming>) -> Result<Response, Infallible> {
    // A client that waits for `100 Continue` has not sent its body yet, and does not need to.
    let expects_continue = request.headers().contains_key(header::EXPECT);
    let is_http1 = request.version() < Version::HTTP_2;
    // A gRPC stream declares no length and may never end, so its rejection must not wait.
    let is_stream = !is_http1 && !request.headers().contains_key(header::CONTENT_LENGTH);
    if is_stream || request.body().is_end_stream() {
        return router.oneshot(request).await;
    }
    let (return_sender, mut unread_body) = oneshot::channel();
    let request = request.map(|body| {
        Body::new(ReturnOnDropBody {
            body: Some(body),
            return_sender: Some(return_sender),
        })
    });
    let mut response = router.oneshot(request).await?;
    // A handler that still owns the body keeps reading it while it responds.
    let Ok(body) = unread_body.try_recv() else {
        return Ok(response);
    };
    let is_drained = !expects_continue && try_drain(body).await;
    if is_http1 && !is_drained {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    Ok(response)
}

async fn try_drain(mut body: Incoming) -> bool {
    let reading = async {
        let mut bytes = 0;
        while let Some(Ok(frame)) = body.frame().await {
            bytes += frame.data_ref().map_or(0, Bytes::len);
            if bytes > MAX_DRAIN_BYTES {
                return false;
            }
        }
        body.is_end_stream()
    };
    tokio::time::timeout(DRAIN_TIMEOUT, reading).await.unwrap_or(false)
}

/// A request body that is sent back through a channel if it is dropped before being fully read.
struct ReturnOnDropBody {
    body: Option<Incoming>,
    return_sender: Option<oneshot::Sender<Incoming>>,
}

impl HttpBody for ReturnOnDropBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(context),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for ReturnOnDropBody {
    fn drop(&mut self) {
        if let (Some(body), Some(return_sender)) = (self.body.take(), self.return_sender.take())
            && !body.is_end_stream()
        {
            // The receiver no longer exists if the connection has closed.
            let _send_result = return_sender.send(body);
        }
    }
}
