//! Request coalescing (single-flight) for database queries that several callers make concurrently.

use std::collections::HashMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};

use crate::StoreError;

type QueryResult<T> = Result<T, StoreError>;
type SharedQuery<T> = Shared<BoxFuture<'static, QueryResult<T>>>;

/// Coalesces concurrent queries that have the same key.
///
/// Invariant: a caller never receives the result of a query that started before its call, so it sees every earlier
/// change and deletion. Callers that arrive while a query is running share the next query.
pub struct Coalescer<T: Clone> {
    timeout: Duration,
    in_flight: Mutex<HashMap<String, InFlight<T>>>,
}

struct InFlight<T: Clone> {
    running: SharedQuery<T>,
    /// The query that starts when `running` has finished.
    next: Option<SharedQuery<T>>,
    /// Number of callers that are waiting for either query.
    callers: usize,
}

/// Guard for a waiting caller. Dropping it unregisters the caller.
struct CallerGuard<'a, T: Clone> {
    coalescer: &'a Coalescer<T>,
    key: &'a str,
}

impl<T: Clone> Drop for CallerGuard<'_, T> {
    fn drop(&mut self) {
        let mut in_flight = self.coalescer.lock();
        if let Some(entry) = in_flight.get_mut(self.key) {
            entry.callers = entry.callers.saturating_sub(1);
            // The entry is also removed when all callers have given up, so keys from unauthenticated requests do not
            // accumulate.
            if entry.callers == 0 {
                in_flight.remove(self.key);
            }
        }
    }
}

impl<T: Clone + Send + Sync + 'static> Coalescer<T> {
    /// Creates a coalescer whose callers wait for at most `timeout`.
    pub fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            in_flight: Mutex::default(),
        }
    }

    /// Returns the result of `query`, or of another caller's query with the same `key`. It is cancellation-safe.
    ///
    /// # Errors
    /// Returns the query's error, or [`StoreError::Unavailable`] if the timeout expires.
    pub async fn run<F>(&self, key: &str, query: impl FnOnce() -> F + Send + 'static) -> QueryResult<T>
    where
        F: Future<Output = QueryResult<T>> + Send + 'static,
    {
        let shared_query = self.join(key, query);
        let _caller = CallerGuard { coalescer: self, key };
        let timed_out = |_| StoreError::Unavailable("timed out waiting for a response".into());
        tokio::time::timeout(self.timeout, shared_query)
            .await
            .map_err(timed_out)?
    }

    fn join<F>(&self, key: &str, query: impl FnOnce() -> F + Send + 'static) -> SharedQuery<T>
    where
        F: Future<Output = QueryResult<T>> + Send + 'static,
    {
        let future = async move { query().await };
        let mut in_flight = self.lock();
        let Some(entry) = in_flight.get_mut(key) else {
            let first = InFlight {
                running: future.boxed().shared(),
                next: None,
                callers: 1,
            };
            let running = first.running.clone();
            in_flight.insert(key.to_owned(), first);
            return running;
        };
        entry.callers += 1;
        // If the running query has finished, the next one may already have started.
        if entry.running.peek().is_some()
            && let Some(next) = entry.next.take()
        {
            entry.running = next;
        }
        let previous = entry.running.clone();
        let next = entry.next.get_or_insert_with(|| {
            let after_previous = async move {
                // The previous query's result is ignored here, because its own callers receive it.
                let _over = previous.await;
                future.await
            };
            after_previous.boxed().shared()
        });
        next.clone()
    }
}

impl<T: Clone> Coalescer<T> {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, InFlight<T>>> {
        self.in_flight.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::Semaphore;

    use super::*;

    /// A fake database. Each query reads the current value when it starts, and returns it once a permit is available.
    #[derive(Clone)]
    struct FakeDatabase {
        value: Arc<AtomicU32>,
        query_count: Arc<AtomicU32>,
        permits: Arc<Semaphore>,
    }

    impl FakeDatabase {
        fn new() -> Self {
            Self {
                value: Arc::default(),
                query_count: Arc::default(),
                permits: Arc::new(Semaphore::new(0)),
            }
        }

        async fn query(self) -> QueryResult<u32> {
            self.query_count.fetch_add(1, Ordering::SeqCst);
            let result = self.value.load(Ordering::SeqCst);
            self.permits.acquire().await.unwrap().forget();
            Ok(result)
        }
    }

    fn call(coalescer: &Arc<Coalescer<u32>>, database: &FakeDatabase) -> tokio::task::JoinHandle<QueryResult<u32>> {
        let coalescer = Arc::clone(coalescer);
        let database = database.clone();
        #[allow(clippy::disallowed_methods, reason = "a test that ends with its runtime")]
        tokio::spawn(async move { coalescer.run("a", move || database.query()).await })
    }

    async fn yield_to_tasks() {
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn caller_never_gets_result_of_earlier_query() {
        let coalescer = Arc::new(Coalescer::new(Duration::from_secs(10)));
        let database = FakeDatabase::new();
        let first = call(&coalescer, &database);
        yield_to_tasks().await;
        database.value.store(1, Ordering::SeqCst);
        let second_batch: Vec<_> = (0..5).map(|_| call(&coalescer, &database)).collect();
        yield_to_tasks().await;
        assert_eq!(
            database.query_count.load(Ordering::SeqCst),
            1,
            "later callers wait for the next query"
        );
        database.permits.add_permits(1);
        assert_eq!(first.await.unwrap().unwrap(), 0);
        yield_to_tasks().await;
        database.value.store(2, Ordering::SeqCst);
        let later = call(&coalescer, &database);
        yield_to_tasks().await;
        database.permits.add_permits(1);
        for call in second_batch {
            assert_eq!(call.await.unwrap().unwrap(), 1);
        }
        database.permits.add_permits(1);
        assert_eq!(later.await.unwrap().unwrap(), 2);
        assert_eq!(database.query_count.load(Ordering::SeqCst), 3);
        assert!(coalescer.lock().is_empty(), "no entry remains");
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_or_timed_out_caller_leaves_no_entry() {
        let coalescer = Arc::new(Coalescer::new(Duration::from_secs(10)));
        let database = FakeDatabase::new();
        let first = call(&coalescer, &database);
        let second = call(&coalescer, &database);
        yield_to_tasks().await;
        first.abort();
        assert!(first.await.unwrap_err().is_cancelled());
        database.permits.add_permits(2);
        assert_eq!(
            second.await.unwrap().unwrap(),
            0,
            "the second caller drives the query that the first one started"
        );
        let third = call(&coalescer, &database);
        let rejected = third.await.unwrap();
        assert!(matches!(rejected, Err(StoreError::Unavailable(_))), "{rejected:?}");
        assert!(coalescer.lock().is_empty());
    }
}
