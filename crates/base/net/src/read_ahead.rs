//! Limits how far a parser reads into a request body without producing anything.
//!
//! The multipart parser buffers a part's headers and everything before the first part, whatever their size.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::extract::Request;
use futures::StreamExt;

const MAX_READ_AHEAD_BYTES: usize = 32 << 20;

/// Counts the bytes that were read from a body since the last progress.
#[derive(Debug, Clone, Default)]
pub struct ReadAhead(Arc<AtomicUsize>);

impl ReadAhead {
    /// Makes the request's body fail when more than 32 MiB are read without a call to [`Self::progress`].
    pub fn limit(request: Request) -> (Request, Self) {
        let read_ahead = Self::default();
        let count = Arc::clone(&read_ahead.0);
        let counted = move |chunk: Result<bytes::Bytes, axum::Error>| {
            let chunk = chunk?;
            if count.fetch_add(chunk.len(), Ordering::Relaxed) + chunk.len() > MAX_READ_AHEAD_BYTES {
                return Err(axum::Error::new("a header or text field of the form is too large"));
            }
            Ok(chunk)
        };
        (
            request.map(|body| Body::from_stream(body.into_data_stream().map(counted))),
            read_ahead,
        )
    }

    /// Reports that the data read so far is no longer buffered in memory.
    pub fn progress(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_endless_body_fails_unless_it_is_consumed() {
        let chunk = bytes::Bytes::from(vec![0; 1 << 20]);
        let endless = futures::stream::repeat(Ok::<_, std::convert::Infallible>(chunk));
        let (request, read_ahead) = ReadAhead::limit(Request::new(Body::from_stream(endless)));
        let mut chunks = request.into_body().into_data_stream();
        for _ in 0..100 {
            chunks.next().await.unwrap().unwrap();
            read_ahead.progress();
        }
        assert_eq!(
            chunks
                .take_while(|chunk| std::future::ready(chunk.is_ok()))
                .count()
                .await,
            32
        );
    }
}
