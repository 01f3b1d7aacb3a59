//! Merges concurrent calls into one statement.
//!
//! The operations of an execution start and end in waves. A statement and a replicated commit for each of them would
//! cost the database more than the rows do. A call that finds no batch in progress starts immediately, and the calls
//! that arrive meanwhile share the next batch.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Tasks;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{StoreError, request_transaction};

/// A batch that takes longer may hang or wait for a lock, so it no longer holds back the next one.
const SLOW_BATCH: Duration = Duration::from_secs(1);

/// Runs the items of concurrent calls that have the same key together.
///
/// A caller's item is only ever part of a statement that started after the call, so a read sees every earlier change.
pub(crate) struct Batcher<Key, Item, Output> {
    /// A key has an entry for as long as a task runs its batches.
    queues: Mutex<HashMap<Key, Vec<Call<Item, Output>>>>,
}

struct Call<Item, Output> {
    item: Item,
    /// If this is dropped, the caller runs its item alone.
    reply: oneshot::Sender<Result<Output, StoreError>>,
}

impl<Key, Item, Output> Default for Batcher<Key, Item, Output> {
    fn default() -> Self {
        Self {
            queues: Mutex::default(),
        }
    }
}

impl<Key, Item, Output> Batcher<Key, Item, Output>
where
    Key: Clone + Eq + Hash + Send + Sync + 'static,
    Item: Send + 'static,
    Output: Send + 'static,
{
    /// Returns the output for `item`. `statement` returns one output for each item, in their order. It must be the same
    /// for all callers with this key, and it must be idempotent.
    ///
    /// # Errors
    /// Returns the error of a statement that had only this item. If a batch fails, each item runs alone, so that a bad
    /// value or a locked row fails no other caller.
    pub(crate) async fn run<F>(
        self: &Arc<Self>,
        key: Key,
        item: Item,
        statement: impl Fn(Vec<Item>) -> F + Send + Sync + 'static,
    ) -> Result<Output, StoreError>
    where
        Item: Clone,
        F: Future<Output = Result<Vec<Output>, StoreError>> + Send + 'static,
    {
        let statement = Arc::new(statement);
        // The statements of a request belong to its transaction.
        if !request_transaction::is_active() {
            let response = self.submit(key, item.clone(), Arc::clone(&statement));
            if let Ok(result) = response.await {
                return result;
            }
        }
        let output = statement(vec![item]).await?.pop();
        output.ok_or_else(|| StoreError::Internal("a batch returned no result".into()))
    }

    /// Adds an item to its key's next batch, and returns the receiver of the item's result.
    fn submit<F>(
        self: &Arc<Self>,
        key: Key,
        item: Item,
        statement: Arc<impl Fn(Vec<Item>) -> F + Send + Sync + 'static>,
    ) -> oneshot::Receiver<Result<Output, StoreError>>
    where
        F: Future<Output = Result<Vec<Output>, StoreError>> + Send + 'static,
    {
        let (reply, response) = oneshot::channel();
        // A task runs the batches, because a caller may be dropped, or may not be polled for a long time.
        if self.enqueue(key.clone(), Call { item, reply }) {
            let draining = Arc::clone(self).drain(key, statement);
            Tasks::new("store").spawn("batch queue", draining);
        }
        response
    }

    /// Queues a call. Returns whether its key has no task yet.
    fn enqueue(&self, key: Key, call: Call<Item, Output>) -> bool {
        let mut queues = self.queues.lock();
        let is_new = !queues.contains_key(&key);
        queues.entry(key).or_default().push(call);
        is_new
    }

    /// Takes the calls whose callers still wait. If there are none, it removes the key.
    fn take_batch(&self, key: &Key) -> Option<Vec<Call<Item, Output>>> {
        let mut queues = self.queues.lock();
        let mut calls = std::mem::take(queues.get_mut(key)?);
        calls.retain(|call| !call.reply.is_closed());
        if calls.is_empty() {
            queues.remove(key);
            return None;
        }
        Some(calls)
    }

    async fn drain<F>(self: Arc<Self>, key: Key, statement: Arc<impl Fn(Vec<Item>) -> F + Send + Sync + 'static>)
    where
        F: Future<Output = Result<Vec<Output>, StoreError>> + Send + 'static,
    {
        let tasks = Tasks::new("store");
        while let Some(calls) = self.take_batch(&key) {
            let batch = tasks.spawn("batch", run_batch(calls, Arc::clone(&statement)));
            let _finished_or_slow = tokio::time::timeout(SLOW_BATCH, batch.join()).await;
        }
    }
}

/// Runs one statement, and replies to its callers. It gives up when all of them have.
async fn run_batch<Item, Output, F>(calls: Vec<Call<Item, Output>>, statement: Arc<impl Fn(Vec<Item>) -> F>)
where
    F: Future<Output = Result<Vec<Output>, StoreError>>,
{
    let (items, mut replies): (Vec<_>, Vec<_>) = calls.into_iter().map(|call| (call.item, call.reply)).unzip();
    let abandoned = join_all(replies.iter_mut().map(oneshot::Sender::closed));
    let result = tokio::select! {
        biased;
        _ = abandoned => return,
        result = statement(items) => result,
    };
    match result {
        Ok(outputs) => {
            for (reply, output) in replies.into_iter().zip(outputs) {
                let _caller_left = reply.send(Ok(output));
            }
        }
        Err(error) if replies.len() > 1 => tracing::debug!(%error, "a batch failed; running its items separately"),
        Err(error) => {
            if let Some(reply) = replies.pop() {
                let _caller_left = reply.send(Err(error));
            }
        }
    }
}

type QueryResult<T> = Result<T, StoreError>;
type Query<T> = BoxFuture<'static, QueryResult<T>>;

/// Batches identical queries (single-flight): each batch runs one of them, and all its callers get that result.
#[derive(Clone)]
pub struct QueryBatcher<T> {
    timeout: Duration,
    batcher: Arc<Batcher<String, Query<T>, QueryResult<T>>>,
}

impl<T: Clone + Send + 'static> QueryBatcher<T> {
    /// Creates a batcher whose callers wait for at most `timeout`.
    pub fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            batcher: Arc::default(),
        }
    }

    /// Returns the result of `query`, or of another query with the same `key` that started after this call. The query
    /// is not part of the caller's transaction.
    ///
    /// # Errors
    /// Returns the query's error, or [`StoreError::Unavailable`] if the timeout expires.
    pub async fn run(
        &self,
        key: String,
        query: impl Future<Output = QueryResult<T>> + Send + 'static,
    ) -> QueryResult<T> {
        let mut query = query.boxed();
        // The batch's task must choose the same connection pool as the caller would.
        if request_transaction::is_outside() {
            query = request_transaction::outside(query).boxed();
        }
        let response = self.batcher.submit(key, query, Arc::new(run_newest_query::<T>));
        match tokio::time::timeout(self.timeout, response).await {
            Ok(Ok(result)) => result?,
            Ok(Err(_)) => Err(StoreError::Internal("a batch returned no result".into())),
            Err(_) => Err(StoreError::Unavailable("timed out waiting for a response".into())),
        }
    }
}

fn run_newest_query<T: Clone + Send + 'static>(mut queries: Vec<Query<T>>) -> Query<Vec<QueryResult<T>>> {
    let callers = queries.len();
    let newest = queries.pop();
    Box::pin(async move {
        match newest {
            Some(query) => Ok(vec![query.await; callers]),
            None => Ok(Vec::new()),
        }
    })
}

#[cfg(test)]
mod tests {
    use conclave_runtime::TaskHandle;
    use tokio::sync::Semaphore;

    use super::*;

    const BAD: u32 = 13;
    const HANGS: u32 = 408;

    /// A fake database that doubles each item. A statement ends when it gets a permit.
    #[derive(Clone)]
    struct FakeDatabase {
        batcher: Arc<Batcher<char, u32, u32>>,
        statements: Arc<Mutex<Vec<Vec<u32>>>>,
        permits: Arc<Semaphore>,
    }

    impl FakeDatabase {
        fn new() -> Self {
            Self {
                batcher: Arc::default(),
                statements: Arc::default(),
                permits: Arc::new(Semaphore::new(0)),
            }
        }

        async fn statement(self, items: Vec<u32>) -> Result<Vec<u32>, StoreError> {
            self.statements.lock().push(items.clone());
            if items.contains(&HANGS) {
                std::future::pending::<()>().await;
            }
            self.permits.acquire().await.unwrap().forget();
            if items.contains(&BAD) {
                return Err(StoreError::BadQuery("bad".into()));
            }
            Ok(items.into_iter().map(|item| 2 * item).collect())
        }

        async fn run(self, key: char, item: u32) -> Result<u32, StoreError> {
            let batcher = Arc::clone(&self.batcher);
            batcher.run(key, item, move |items| self.clone().statement(items)).await
        }

        /// Starts a call, and lets all tasks run until they wait.
        async fn call(&self, key: char, item: u32) -> TaskHandle<Result<u32, StoreError>> {
            let call = Tasks::new("test").spawn("call", self.clone().run(key, item));
            settle().await;
            call
        }

        async fn finish_all(&self) {
            self.permits.add_permits(100);
            settle().await;
        }

        fn statements(&self) -> Vec<Vec<u32>> {
            self.statements.lock().clone()
        }
    }

    /// The paused clock advances only when no task can run.
    async fn settle() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn calls_during_a_batch_share_the_next_one_of_their_key() {
        let database = FakeDatabase::new();
        let mut calls = Vec::new();
        for (key, item) in [('a', 1), ('a', 2), ('b', 3), ('a', 4)] {
            calls.push((item, database.call(key, item).await));
        }
        assert_eq!(database.statements(), [[1], [3]]);
        database.finish_all().await;
        for (item, call) in calls {
            assert_eq!(call.join().await.unwrap().unwrap(), 2 * item);
        }
        assert_eq!(database.statements()[2..], [[2, 4]]);
        assert!(database.batcher.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_bad_item_fails_only_its_caller() {
        let database = FakeDatabase::new();
        database.call('a', 1).await;
        let bad = database.call('a', BAD).await;
        let good = database.call('a', 2).await;
        database.finish_all().await;
        assert!(matches!(bad.join().await.unwrap(), Err(StoreError::BadQuery(_))));
        assert_eq!(good.join().await.unwrap().unwrap(), 4);
        assert_eq!(database.statements()[1], [BAD, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_item_that_fails_alone_is_not_repeated() {
        let database = FakeDatabase::new();
        database.finish_all().await;
        assert!(database.clone().run('a', BAD).await.is_err());
        assert_eq!(database.statements(), [[BAD]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_call_is_not_run_and_does_not_stop_the_others() {
        let database = FakeDatabase::new();
        let running = database.call('a', 1).await;
        let queued = database.call('a', 2).await;
        let other = database.call('a', 3).await;
        queued.abort();
        settle().await;
        running.abort();
        settle().await;
        assert_eq!(database.statements(), [[1], [3]]);
        database.permits.add_permits(1);
        assert_eq!(other.join().await.unwrap().unwrap(), 6);
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_hangs_does_not_block_later_calls() {
        let database = FakeDatabase::new();
        database.finish_all().await;
        let hung = database.call('a', HANGS).await;
        let later = database.call('a', 1).await;
        let result = tokio::time::timeout(2 * SLOW_BATCH, later.join()).await;
        assert_eq!(result.unwrap().unwrap().unwrap(), 2);
        assert!(!hung.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn identical_queries_share_a_result_that_is_newer_than_their_calls() {
        let database = FakeDatabase::new();
        let queries = QueryBatcher::new(10 * SLOW_BATCH);
        let mut calls = Vec::new();
        for item in [1, BAD, BAD] {
            let queries = queries.clone();
            let query = database.clone().statement(vec![item]);
            let call = async move { queries.run("key".into(), query).await };
            calls.push(Tasks::new("test").spawn("call", call));
            settle().await;
        }
        database.finish_all().await;
        assert_eq!(calls.remove(0).join().await.unwrap().unwrap(), [2]);
        for call in calls {
            assert!(matches!(call.join().await.unwrap(), Err(StoreError::BadQuery(_))));
        }
        assert_eq!(database.statements(), [[1], [BAD]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_that_times_out_leaves_no_key() {
        let queries = QueryBatcher::<u32>::new(SLOW_BATCH / 2);
        let result = queries.run("key".into(), std::future::pending()).await;
        assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
        settle().await;
        assert!(queries.batcher.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_of_a_request_may_use_the_pool_for_requests() {
        let queries = QueryBatcher::new(SLOW_BATCH);
        let call = || queries.run("key".into(), async { Ok(request_transaction::is_outside()) });
        assert!(request_transaction::outside(call()).await.unwrap());
        assert!(!call().await.unwrap());
    }
}
