//! Pages that are asked for again and again, as by dashboards and by clients that wait: while nothing changes, they are read once a second.
//!
//! Invariant: nobody gets a page that lacks what was committed before he asked. That rests on the record's revision being part of the question.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::{Bytes, to_bytes};
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::error::ApiError;
use crate::guard::Caller;

/// Some fields follow the clock alone, such as whether an agent is silent.
const FRESH_FOR: Duration = Duration::from_secs(1);
const PAGES_MAX: usize = 32;
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The pages that were asked for lately.
#[derive(Default)]
pub struct RecentPages(Answers<(Uri, Caller)>);

impl RecentPages {
    /// The page at an address for a caller, with his rights and at his revision: `read`, unless somebody has it or is about to.
    pub(crate) async fn get(&self, uri: Uri, caller: Caller, read: impl Future<Output = Response>) -> Response {
        self.0.get((uri, caller), read).await
    }
}

type Answer = Arc<OnceCell<Response<Bytes>>>;

/// By question, the oldest first.
struct Answers<Q>(Mutex<Vec<(Q, Instant, Answer)>>);

impl<Q> Default for Answers<Q> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Q: PartialEq> Answers<Q> {
    async fn get(&self, question: Q, read: impl Future<Output = Response>) -> Response {
        let answer = self.find(question);
        // When the one who reads gives up, the next who waits reads.
        let response = answer.get_or_init(async || whole(read.await).await).await.clone();
        if !response.status().is_success() || response.body().len() > PAGE_BYTES_MAX {
            let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            known.retain(|(.., other)| !Arc::ptr_eq(other, &answer));
        }
        response.map(Into::into)
    }

    fn find(&self, question: Q) -> Answer {
        let (mut known, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        known.retain(|(_, asked, _)| now - *asked < FRESH_FOR);
        if let Some((.., answer)) = known.iter().find(|(other, ..)| *other == question) {
            return Arc::clone(answer);
        }
        if known.len() == PAGES_MAX {
            known.remove(0);
        }
        let answer = Answer::default();
        known.push((question, now, Arc::clone(&answer)));
        answer
    }
}

/// A page is in memory already.
async fn whole(response: Response) -> Response<Bytes> {
    let (parts, body) = response.into_parts();
    match to_bytes(body, usize::MAX).await {
        Ok(bytes) => Response::from_parts(parts, bytes),
        Err(error) => ApiError::internal(error.to_string())
            .into_response()
            .map(|_| Bytes::new()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use axum::http::StatusCode;
    use futures::FutureExt;

    use super::*;

    #[derive(Default)]
    struct Record {
        answers: Answers<usize>,
        readings: Cell<u32>,
    }

    impl Record {
        /// How often it has been read when the question is answered.
        async fn ask(&self, question: usize, status: StatusCode, bytes: usize) -> u32 {
            let read = async {
                self.readings.set(self.readings.get() + 1);
                tokio::task::yield_now().await;
                (status, vec![0; bytes]).into_response()
            };
            let answer = whole(self.answers.get(question, read).await).await;
            assert_eq!((answer.status(), answer.body().len()), (status, bytes));
            self.readings.get()
        }

        async fn page(&self, question: usize) -> u32 {
            self.ask(question, StatusCode::OK, question).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_is_read_once_a_second() {
        let record = Record::default();
        assert_eq!(tokio::join!(record.page(1), record.page(1)), (1, 1));
        assert_eq!((record.page(2).await, record.page(1).await), (2, 2));
        tokio::time::advance(FRESH_FOR).await;
        assert_eq!(record.page(1).await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn errors_and_large_pages_are_not_kept_and_few_others() {
        let record = Record::default();
        record.ask(1, StatusCode::SERVICE_UNAVAILABLE, 0).await;
        record.ask(1, StatusCode::OK, PAGE_BYTES_MAX + 1).await;
        assert_eq!(record.page(1).await, 3);
        for question in 0..100 {
            record.page(question).await;
        }
        assert_eq!(record.answers.0.lock().unwrap().len(), PAGES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn who_gives_up_leaves_the_reading_to_the_next() {
        let record = Record::default();
        assert!(record.page(1).now_or_never().is_none());
        assert_eq!(record.page(1).await, 2);
    }
}
