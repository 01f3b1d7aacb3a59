//! A pooled connection with a prepared statement cache. Parsing and planning a statement takes the server longer than
//! executing it, and costs an extra round trip.

pub(crate) mod batcher;
pub mod check_only;
pub(crate) mod commit_markers;
pub(crate) mod connection_checks;
pub(crate) mod connection_manager;
pub(crate) mod connector;
pub(crate) mod json_text;
pub(crate) mod named_parameters;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod promotion;
pub mod request_transaction;
pub(crate) mod reserved_rows;
pub(crate) mod retry;
pub(crate) mod sessions;
pub(crate) mod warm_sessions;

use std::convert::identity;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use serde::de::DeserializeOwned;
use tokio::sync::MutexGuard;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row};

use crate::connection::connection_manager::Object;
use crate::connection::reserved_rows::{RowUse, read_rows};
use crate::request_transaction::{RequestTransaction, RollbackPoint};
use crate::{Authority, JsonText, StoreError};

/// Maximum number of large rows per `INSERT`. The server holds all rows of a statement in memory and spills them to
/// disk if there are too many.
pub(crate) const INSERT_BATCH_SIZE: usize = 500;
/// A statement that its caller abandons after this time may be blocked, and would then block its connection.
const SLOW_STATEMENT: Duration = Duration::from_millis(250);

type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

/// A connection from the pool. Inside a request's transaction, its statements become part of that transaction.
pub(crate) struct Connection<Access = ReadOnly> {
    client: Arc<Object>,
    request: Option<Arc<RequestTransaction>>,
    access: PhantomData<Access>,
}

pub(crate) struct ReadOnly;
pub(crate) struct ReadWrite;

/// A connection that can also write.
pub(crate) type Writer = Connection<ReadWrite>;

/// A transaction that is rolled back unless it is committed. Inside a request's transaction, it is nested in that.
pub(crate) struct Transaction<'c> {
    client: &'c Object,
    /// Only a nested transaction has this guard.
    nested: Option<MutexGuard<'c, RollbackPoint>>,
    is_open: bool,
}

/// Sends a statement and discards its response. The server runs it before any later statement, and a lost connection
/// makes that later statement fail.
pub(crate) fn send_without_waiting(client: &tokio_postgres::Client, sql: &str) {
    // The first poll puts the statement into the connection's queue.
    let _response = client.batch_execute(sql).now_or_never();
}

/// Decodes the JSON in the first column of a row.
pub(crate) fn decode<T: DeserializeOwned>(row: &Row) -> Result<T, StoreError> {
    row.get::<_, JsonText>(0).decode()
}

/// A statement whose response is outstanding.
struct RunningStatement<'c> {
    client: &'c Object,
    started: Instant,
    is_finished: bool,
}

impl Drop for RunningStatement<'_> {
    fn drop(&mut self) {
        if !self.is_finished
            && self.started.elapsed() > SLOW_STATEMENT
            && let Some(pool) = Object::pool(self.client)
        {
            pool.manager().checks.record_abandoned_statement();
        }
    }
}

impl<'c> RunningStatement<'c> {
    fn on(client: &'c Object) -> Self {
        Self {
            client,
            started: Instant::now(),
            is_finished: false,
        }
    }

    fn finish<T>(mut self, response: T) -> T {
        self.is_finished = true;
        response
    }
}

/// Runs a cached statement with a method of the client.
macro_rules! run_cached {
    ($client:expr, $method:ident, $sql:ident, $parameters:ident) => {{
        let running = RunningStatement::on($client);
        let response = match $client.prepare_cached($sql).await {
            Ok(statement) => $client.$method(&statement, $parameters).await,
            Err(error) => Err(error),
        };
        running.finish(response)
    }};
}

/// Lets a session plan new statements for their parameter values, until it is dropped.
struct CustomPlans<'c>(&'c Object);

impl<'c> CustomPlans<'c> {
    fn enable(client: &'c Object) -> Self {
        send_without_waiting(client, "SET plan_cache_mode = auto");
        Self(client)
    }
}

impl Drop for CustomPlans<'_> {
    fn drop(&mut self) {
        // This fails in an aborted transaction, whose rollback restores the setting too.
        send_without_waiting(self.0, "SET plan_cache_mode = force_generic_plan");
    }
}

/// Defines the methods that run one cached statement, on a connection and in a transaction. A lost connection makes a
/// read unavailable, and gives a write an unknown outcome.
macro_rules! statement_methods {
    ($result:ty, $method:ident, $read:ident, $write:ident) => {
        impl<Access> Connection<Access> {
            pub(crate) async fn $method(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, Error> {
                let (client, _guard) = self.session().await;
                run_cached!(client, $method, sql, parameters)
            }
        }

        impl Writer {
            pub(crate) async fn $write(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, StoreError> {
                self.begin_request().await.map_err(StoreError::from_read)?;
                self.$method(sql, parameters)
                    .await
                    .map_err(StoreError::from_write)
            }
        }

        impl Transaction<'_> {
            pub(crate) async fn $method(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, Error> {
                run_cached!(self.client, $method, sql, parameters)
            }

            pub(crate) async fn $read(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, StoreError> {
                self.$method(check_only::without_lock(sql), parameters)
                    .await
                    .map_err(StoreError::from_read)
            }

            pub(crate) async fn $write(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, StoreError> {
                check_only::stop().await;
                self.$method(sql, parameters)
                    .await
                    .map_err(StoreError::from_write)
            }
        }
    };
}

statement_methods!(Vec<Row>, query, read, write_rows);
statement_methods!(Row, query_one, read_one, write_one);
statement_methods!(Option<Row>, query_opt, read_opt, write_opt);

impl Writer {
    pub(crate) async fn execute(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, Error> {
        self.begin_request().await?;
        let (client, _guard) = self.session().await;
        run_cached!(client, execute, sql, parameters)
    }

    pub(crate) async fn write(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, StoreError> {
        self.begin_request().await.map_err(StoreError::from_read)?;
        self.execute(sql, parameters).await.map_err(StoreError::from_write)
    }

    pub(crate) async fn transaction(&mut self) -> Result<Transaction<'_>, StoreError> {
        self.begin().await
    }
}

impl Connection {
    pub(crate) fn new(client: Arc<Object>, request: Option<Arc<RequestTransaction>>) -> Self {
        Self {
            client,
            request,
            access: PhantomData,
        }
    }

    pub(crate) fn into_writer(self, _authority: &(impl Authority + ?Sized)) -> Writer {
        Writer {
            client: self.client,
            request: self.request,
            access: PhantomData,
        }
    }

    /// Begins a transaction for reading through a cursor.
    pub(crate) async fn read_transaction(&mut self) -> Result<Transaction<'_>, StoreError> {
        self.begin().await
    }
}

/// Runs a cached query within the request's memory.
async fn read_cached<T>(
    client: &Object,
    sql: &str,
    parameters: Parameters<'_>,
    row_use: RowUse,
    convert: fn(Row) -> T,
) -> Result<Vec<T>, StoreError> {
    let running = RunningStatement::on(client);
    let response = match client.prepare_cached(sql).await {
        Ok(statement) => read_rows(client, &statement, parameters, row_use, convert).await,
        Err(error) => Err(StoreError::from_read(error)),
    };
    running.finish(response)
}

impl<Access> Connection<Access> {
    pub(crate) async fn read(&self, sql: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, StoreError> {
        self.read_as(sql, parameters, RowUse::Decoded, identity).await
    }

    pub(crate) async fn read_one(&self, sql: &str, parameters: Parameters<'_>) -> Result<Row, StoreError> {
        let row = self.query_one(sql, parameters).await.map_err(StoreError::from_read)?;
        RowUse::Decoded.reserve(row.raw_size_bytes())?;
        Ok(row)
    }

    pub(crate) async fn read_opt(&self, sql: &str, parameters: Parameters<'_>) -> Result<Option<Row>, StoreError> {
        let row = self.query_opt(sql, parameters).await.map_err(StoreError::from_read)?;
        RowUse::Decoded.reserve(row.as_ref().map_or(0, Row::raw_size_bytes))?;
        Ok(row)
    }

    /// Like [`Self::read`], but converts each row as it arrives.
    pub(crate) async fn read_as<T>(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
        row_use: RowUse,
        convert: fn(Row) -> T,
    ) -> Result<Vec<T>, StoreError> {
        let (client, _guard) = self.session().await;
        read_cached(client, sql, parameters, row_use, convert).await
    }

    /// Runs a query that is planned for these parameter values. All other statements use a cached generic plan.
    pub(crate) async fn read_uncached(&self, sql: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, StoreError> {
        self.read_uncached_as(sql, parameters, RowUse::Decoded, identity).await
    }

    pub(crate) async fn read_uncached_as<T>(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
        row_use: RowUse,
        convert: fn(Row) -> T,
    ) -> Result<Vec<T>, StoreError> {
        let (client, _guard) = self.session().await;
        let _custom_plans = CustomPlans::enable(client);
        let running = RunningStatement::on(client);
        running.finish(read_rows(client, sql, parameters, row_use, convert).await)
    }

    async fn begin(&mut self) -> Result<Transaction<'_>, StoreError> {
        if let Some(request) = &self.request {
            let nested = request.begin_nested(&self.client).await;
            let (client, guard) = nested.map_err(StoreError::from_read)?;
            return Ok(Transaction {
                client,
                nested: Some(guard),
                is_open: true,
            });
        }
        // The value exists before `BEGIN` is sent, so that a cancelled call rolls back.
        let transaction = Transaction {
            client: &self.client,
            nested: None,
            is_open: true,
        };
        transaction
            .batch_execute("BEGIN")
            .await
            .map_err(StoreError::from_read)?;
        Ok(transaction)
    }

    /// Precedes every write outside a [`Transaction`].
    async fn begin_request(&self) -> Result<(), Error> {
        check_only::stop().await;
        match &self.request {
            Some(request) => request.begin(&self.client).await,
            None => Ok(()),
        }
    }

    /// Returns the session for the next statement. The guard keeps that out of another call's nested transaction.
    async fn session(&self) -> (&Object, Option<MutexGuard<'_, RollbackPoint>>) {
        if let Some(request) = &self.request
            && let Some(client) = request.connection()
        {
            return (client.as_ref(), Some(request.rollback_point.lock().await));
        }
        (self.client.as_ref(), None)
    }
}

impl Transaction<'_> {
    /// Reads the JSON of objects that a response forwards.
    pub(crate) async fn read_objects(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
    ) -> Result<Vec<JsonText>, StoreError> {
        read_cached(self.client, sql, parameters, RowUse::Forwarded, |row| row.get(0)).await
    }

    pub(crate) async fn execute(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, Error> {
        check_only::stop().await;
        run_cached!(self.client, execute, sql, parameters)
    }

    pub(crate) async fn write(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, StoreError> {
        self.execute(sql, parameters).await.map_err(StoreError::from_write)
    }

    pub(crate) async fn commit(self) -> Result<(), StoreError> {
        check_only::stop().await;
        self.end().await.map_err(StoreError::from_write)
    }

    /// Ends a transaction that has only read.
    pub(crate) async fn commit_read(self) -> Result<(), StoreError> {
        self.end().await.map_err(StoreError::from_read)
    }

    async fn end(mut self) -> Result<(), Error> {
        self.is_open = false;
        if self.nested.is_some() {
            return Ok(());
        }
        let running = RunningStatement::on(self.client);
        running.finish(self.client.batch_execute("COMMIT").await)
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if !self.is_open {
            return;
        }
        match &self.nested {
            Some(point) => send_without_waiting(self.client, &point.rollback_sql()),
            None => send_without_waiting(self.client, "ROLLBACK"),
        }
    }
}

impl Deref for Writer {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &Self::Target {
        &self.client
    }
}

impl Deref for Transaction<'_> {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &Self::Target {
        self.client
    }
}
