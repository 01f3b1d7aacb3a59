//! One database transaction for a whole request
//! (docs/development/decisions/0070-run-each-write-request-in-one-transaction.md).
//!
//! Inside [`run`], all calls to the [`Store`](crate::Store) share one transaction, which begins with the first write.
//! A call that has its own transaction is rolled back alone if it fails, so its caller can handle the error and
//! continue. If PostgreSQL rejects any other statement, the rest of the request fails with the same error. The
//! transaction is task-local: work in another task takes part only through [`inherit`].

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use conclave_runtime::FailureTimeout;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::MutexGuard;
use tokio_postgres::error::SqlState;

use crate::connection::commit_markers::CommitMarker;
use crate::connection::connection_manager::Object;
use crate::connection::send_without_waiting;
use crate::{Store, StoreError};

/// PostgreSQL rolls back the transaction of a manager that is silent for this long, which releases its locks.
const IDLE_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(30);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(IDLE_TIMEOUT.unscaled().as_millis() > 2 * HEARTBEAT_INTERVAL.as_millis());
/// Maximum time that a request waits for a lock. It occupies a pooled connection while it waits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(2);

tokio::task_local! {
    static CURRENT: Option<Arc<RequestTransaction>>;
}

/// How a request's transaction ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    RolledBack,
    /// The connection was lost during the commit, and the database has not responded since.
    Unknown,
}

type Callback = Box<dyn FnOnce(Outcome) -> BoxFuture<'static, ()> + Send>;

/// The start of a request's latest nested transaction.
#[derive(Clone, Copy, Default)]
pub(crate) enum RollbackPoint {
    /// The request had written nothing before, so no savepoint is needed.
    #[default]
    Start,
    /// Names are not reused. If creating a savepoint fails, a rollback must not find an earlier one.
    Savepoint(u64),
}

impl RollbackPoint {
    /// Advances to a new savepoint, and returns the SQL that creates it.
    fn advance(&mut self) -> String {
        let Self::Savepoint(previous) = *self else {
            *self = Self::Savepoint(1);
            return "SAVEPOINT step_1".to_owned();
        };
        let next = previous + 1;
        *self = Self::Savepoint(next);
        format!("RELEASE step_{previous}; SAVEPOINT step_{next}")
    }

    pub(crate) fn rollback_sql(self) -> String {
        match self {
            Self::Start => with_timeouts("ROLLBACK AND CHAIN"),
            Self::Savepoint(number) => format!("ROLLBACK TO step_{number}"),
        }
    }
}

/// Appends the timeouts of a request to a statement that begins a transaction.
fn with_timeouts(begin: &str) -> String {
    format!(
        "{begin}; SET LOCAL idle_in_transaction_session_timeout = {}; SET LOCAL lock_timeout = {}",
        IDLE_TIMEOUT.get().as_millis(),
        LOCK_TIMEOUT.as_millis()
    )
}

/// The transaction of one request. Dropping it rolls it back.
#[derive(Default)]
pub(crate) struct RequestTransaction {
    connection: OnceLock<Arc<Object>>,
    /// The store that the connection belongs to.
    pub(crate) store: OnceLock<Store>,
    /// The lock serializes the request's concurrent calls, whose nested transactions must not overlap.
    pub(crate) rollback_point: tokio::sync::Mutex<RollbackPoint>,
    /// The error of the last statement that failed for its own reason.
    pub(crate) last_error: Mutex<Option<StoreError>>,
    last_writes: Mutex<Vec<BoxFuture<'static, Result<(), StoreError>>>>,
    callbacks: Mutex<Vec<Callback>>,
}

impl RequestTransaction {
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }

    /// Returns the transaction's connection, if the request has started to write.
    pub(crate) fn connection(&self) -> Option<&Arc<Object>> {
        self.connection.get()
    }

    /// Begins the transaction on `connection`, unless it has already begun.
    pub(crate) async fn begin(&self, connection: &Arc<Object>) -> Result<(), tokio_postgres::Error> {
        let _guard = self.rollback_point.lock().await;
        if self.connection.set(Arc::clone(connection)).is_err() {
            return Ok(());
        }
        connection.batch_execute(&with_timeouts("BEGIN")).await
    }

    /// Like [`Self::begin`], for work that may be rolled back alone. Returns the connection of the transaction.
    pub(crate) async fn begin_nested(
        &self,
        connection: &Arc<Object>,
    ) -> Result<(&Object, MutexGuard<'_, RollbackPoint>), tokio_postgres::Error> {
        let mut point = self.rollback_point.lock().await;
        let has_begun = self.connection().is_some();
        let client: &Object = self.connection.get_or_init(|| Arc::clone(connection));
        if has_begun {
            send_without_waiting(client, &point.advance());
        } else {
            client.batch_execute(&with_timeouts("BEGIN")).await?;
        }
        Ok((client, point))
    }

    /// Returns the earlier error that has aborted the transaction, if `error` is only its consequence.
    pub(crate) fn cause_of_abort(&self, error: &tokio_postgres::Error) -> Option<StoreError> {
        if error.code() != Some(&SqlState::IN_FAILED_SQL_TRANSACTION) {
            return None;
        }
        self.last_error.lock().clone()
    }

    async fn send_heartbeats(&self) -> Infallible {
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            if let Some(connection) = self.connection() {
                send_without_waiting(connection, "SELECT");
            }
        }
    }

    async fn commit(&mut self) -> Result<(), StoreError> {
        let Some(connection) = self.connection() else {
            return Ok(());
        };
        let marker = CommitMarker::new();
        let Err(error) = connection.batch_execute(&marker.commit_sql()).await else {
            self.connection.take();
            return Ok(());
        };
        // A switchover waits until this manager has released its connections.
        self.roll_back().await;
        if let Some(cause) = self.cause_of_abort(&error) {
            return Err(cause);
        }
        match (StoreError::from_write(error), self.store.get()) {
            (StoreError::UnknownOutcome, Some(store)) => Box::pin(marker.resolve(store)).await,
            (error, _) => Err(error),
        }
    }

    async fn roll_back(&mut self) {
        let Some(connection) = self.connection.take() else {
            return;
        };
        let rolled_back = tokio::time::timeout(ROLLBACK_TIMEOUT, connection.batch_execute("ROLLBACK")).await;
        if !matches!(rolled_back, Ok(Ok(()))) {
            // Closing the connection also rolls back, and keeps the pool from giving a broken one to the next caller.
            drop(Arc::into_inner(connection).map(Object::take));
        }
    }

    /// Rolls back unless the transaction has committed, releases the connection, and runs the callbacks.
    async fn finish(mut self, outcome: Outcome) {
        let callbacks = std::mem::take(self.callbacks.get_mut());
        self.roll_back().await;
        for callback in callbacks {
            callback(outcome).await;
        }
    }
}

impl Drop for RequestTransaction {
    fn drop(&mut self) {
        if let Some(connection) = self.connection() {
            send_without_waiting(connection, "ROLLBACK");
        }
    }
}

/// Runs `work` in one transaction, which commits if `work` succeeds. It is rolled back if `work` fails or is dropped.
/// A nested call is part of the outer transaction, and only the outer result decides whether it commits.
///
/// # Errors
/// Returns the error of `work` or of the commit. Nothing was written, except after [`StoreError::UnknownOutcome`].
pub async fn run<T, E: From<StoreError>>(work: BoxFuture<'_, Result<T, E>>) -> Result<T, E> {
    if is_active() {
        return work.await;
    }
    let shared = Arc::new(RequestTransaction::default());
    let work = async {
        let value = work.await?;
        let last_writes = std::mem::take(&mut *shared.last_writes.lock());
        for write in last_writes {
            write.await?;
        }
        Ok::<T, E>(value)
    };
    let result = tokio::select! {
        result = CURRENT.scope(Some(Arc::clone(&shared)), work) => result,
        never = shared.send_heartbeats() => match never {},
    };
    let Some(mut transaction) = Arc::into_inner(shared) else {
        return Err(StoreError::Internal("a task outlived the request whose transaction it uses".into()).into());
    };
    if result.is_err() {
        transaction.finish(Outcome::RolledBack).await;
        return result;
    }
    let committed = transaction.commit().await;
    let outcome = match committed {
        Ok(()) => Outcome::Committed,
        Err(StoreError::UnknownOutcome) => Outcome::Unknown,
        Err(_) => Outcome::RolledBack,
    };
    transaction.finish(outcome).await;
    committed?;
    result
}

/// Returns whether the caller is inside [`run`].
pub fn is_active() -> bool {
    RequestTransaction::current().is_some()
}

/// Returns whether the caller works for a request, but [`outside`] its transaction.
pub(crate) fn is_outside() -> bool {
    CURRENT.try_with(Option::is_none).unwrap_or(false)
}

/// Returns whether the caller's transaction has begun, and so holds one of the connections for requests.
pub fn holds_connection() -> bool {
    RequestTransaction::current().is_some_and(|request| request.connection().is_some())
}

/// Makes `work` use the caller's transaction, even if another task or thread runs it. The caller must await it.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(RequestTransaction::current(), Box::pin(work))
}

/// Runs `work` outside the caller's transaction. It sees only committed data, and its writes commit immediately.
pub fn outside<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(None, Box::pin(work))
}

/// Runs `write` just before the caller's transaction commits, or immediately if there is none.
///
/// # Errors
/// Returns the error of an immediate write. That of a deferred write fails the transaction.
pub async fn before_commit(write: BoxFuture<'static, Result<(), StoreError>>) -> Result<(), StoreError> {
    let Some(transaction) = RequestTransaction::current() else {
        return write.await;
    };
    transaction.last_writes.lock().push(write);
    Ok(())
}

/// Runs `callback` when the caller's transaction has ended, or immediately if there is none. The callback is lost if
/// the manager dies or [`run`] is dropped.
pub async fn after_end<F>(callback: impl FnOnce(Outcome) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    let callback: Callback = Box::new(|outcome| Box::pin(callback(outcome)));
    let Some(transaction) = RequestTransaction::current() else {
        return callback(Outcome::Committed).await;
    };
    let mut callbacks = transaction.callbacks.lock();
    callbacks.push(callback);
}

/// Like [`after_end`], but runs `effect` only if the transaction has committed.
pub async fn after_commit(effect: impl Future<Output = ()> + Send + 'static) {
    let if_committed = |outcome| async move {
        if outcome == Outcome::Committed {
            effect.await;
        }
    };
    after_end(if_committed).await;
}
