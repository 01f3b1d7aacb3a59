//! First-byte timeout: closes a connection if the client sends nothing for 30 seconds. The HTTP server's own timeouts
//! only start after the first byte.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// Timeout for the client's first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(30);

/// A stream whose reads fail with `TimedOut` if the first byte does not arrive in time.
pub(crate) struct FirstByteTimeout<S> {
    stream: S,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> FirstByteTimeout<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            timer: Some(Box::pin(tokio::time::sleep(FIRST_BYTE_TIMEOUT))),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstByteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_ready() {
            self.timer = None;
        } else if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FirstByteTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_applies_only_to_first_byte() {
        let (silent, server) = tokio::io::duplex(10);
        let error = FirstByteTimeout::new(server).read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(silent);

        let (mut client, server) = tokio::io::duplex(10);
        let mut server = FirstByteTimeout::new(server);
        client.write_u8(1).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 1);
        let (second_byte, ()) = tokio::join!(server.read_u8(), async {
            tokio::time::sleep(FIRST_BYTE_TIMEOUT * 2).await;
            client.write_u8(2).await.unwrap();
        });
        assert_eq!(second_byte.unwrap(), 2);
    }
}
