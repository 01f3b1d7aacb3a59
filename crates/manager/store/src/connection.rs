//! A pooled connection with a prepared statement cache. Parsing and planning a statement takes the server longer than
//! executing it, and costs an extra round trip.

use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use futures::FutureExt;
use serde::de::DeserializeOwned;
use tokio::sync::MutexGuard;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row};

use crate::connection_manager::Object;
use crate::request_transaction::RequestTransaction;
use crate::{Authority, JsonText, StoreError};

/// Maximum number of large rows per `INSERT`. The server holds all rows of a statement in memory and spills them to
/// disk if there are too many.
pub(crate) const INSERT_BATCH_SIZE: usize = 500;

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

/// A transaction that is rolled back unless it is committed. Inside a request's transaction, it is a savepoint.
pub(crate) struct Transaction<'c> {
    client: &'c Object,
    /// Only a savepoint has this guard.
    savepoint_guard: Option<MutexGuard<'c, ()>>,
    is_open: bool,
}

/// Sends a statement and discards its response. The server runs it before any later statement, and a lost connection
/// makes that later statement fail.
pub(crate) fn send_without_waiting(client: &tokio_postgres::Client, sql: &str) {
    // The first poll puts the statement into the connection's queue.
    let _response = client.batch_execute(sql).now_or_never();
}

/// Builds a struct from a row. Each field gets the column of the same name, unless it has its own expression.
macro_rules! from_row {
    ($row:ident => $name:ident, $($field:ident $(: $value:expr)?),*) => {
        $name { $($field: from_row!(@ $row $field $($value)?)),* }
    };
    (@ $row:ident $field:ident) => {
        $row.get(stringify!($field))
    };
    (@ $row:ident $field:ident $value:expr) => {
        $value
    };
}

/// Decodes the JSON in the first column of a row.
pub(crate) fn decode<T: DeserializeOwned>(row: &Row) -> Result<T, StoreError> {
    row.get::<_, JsonText>(0).decode()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StatementKind {
    Read,
    Write,
}

/// Defines the methods that run one cached statement, on a connection and in a transaction. A lost connection makes a
/// read unavailable, and gives a write an unknown outcome.
macro_rules! statement_methods {
    ($result:ty, $method:ident, $read:ident, $write:ident) => {
        impl<Access> Connection<Access> {
            pub(crate) async fn $method(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, Error> {
                let Some(savepoint) = self.statement_savepoint(StatementKind::Read).await? else {
                    return self
                        .client
                        .$method(&self.client.prepare_cached(sql).await?, parameters)
                        .await;
                };
                let result = savepoint.$method(sql, parameters).await?;
                savepoint.release();
                Ok(result)
            }

            pub(crate) async fn $read(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, StoreError> {
                self.$method(sql, parameters).await.map_err(StoreError::from_read)
            }
        }

        impl Writer {
            pub(crate) async fn $write(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, StoreError> {
                self.begin_request_if_writing(StatementKind::Write)
                    .await
                    .map_err(StoreError::from_read)?;
                self.$method(sql, parameters)
                    .await
                    .map_err(StoreError::from_write)
            }
        }

        impl Transaction<'_> {
            pub(crate) async fn $method(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, Error> {
                self.client
                    .$method(&self.client.prepare_cached(sql).await?, parameters)
                    .await
            }

            pub(crate) async fn $read(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, StoreError> {
                self.$method(sql, parameters).await.map_err(StoreError::from_read)
            }

            pub(crate) async fn $write(&self, sql: &str, parameters: Parameters<'_>) -> Result<$result, StoreError> {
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
        let Some(savepoint) = self.statement_savepoint(StatementKind::Write).await? else {
            return self
                .client
                .execute(&self.client.prepare_cached(sql).await?, parameters)
                .await;
        };
        let changed = savepoint.execute(sql, parameters).await?;
        savepoint.release();
        Ok(changed)
    }

    pub(crate) async fn write(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, StoreError> {
        self.begin_request_if_writing(StatementKind::Write)
            .await
            .map_err(StoreError::from_read)?;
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

impl<Access> Connection<Access> {
    /// Runs a query without the statement cache, so that it is planned for these parameter values. A cached statement
    /// may switch to a generic plan from its sixth execution on.
    pub(crate) async fn query_uncached(&self, sql: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, Error> {
        let Some(savepoint) = self.statement_savepoint(StatementKind::Read).await? else {
            return self.client.query(sql, parameters).await;
        };
        let rows = savepoint.client.query(sql, parameters).await?;
        savepoint.release();
        Ok(rows)
    }

    async fn begin(&mut self) -> Result<Transaction<'_>, StoreError> {
        let savepoint = self.statement_savepoint(StatementKind::Write).await;
        if let Some(savepoint) = savepoint.map_err(StoreError::from_read)? {
            return Ok(savepoint);
        }
        // The value exists before `BEGIN` is sent, so that a cancelled call rolls back.
        let transaction = Transaction {
            client: &self.client,
            savepoint_guard: None,
            is_open: true,
        };
        transaction
            .batch_execute("BEGIN")
            .await
            .map_err(StoreError::from_read)?;
        Ok(transaction)
    }

    async fn begin_request_if_writing(&self, kind: StatementKind) -> Result<(), Error> {
        match &self.request {
            Some(request) if kind == StatementKind::Write => request.begin(&self.client).await,
            _ => Ok(()),
        }
    }

    /// Creates a savepoint if the next statement is part of a request's transaction.
    async fn statement_savepoint(&self, kind: StatementKind) -> Result<Option<Transaction<'_>>, Error> {
        self.begin_request_if_writing(kind).await?;
        let Some(request) = &self.request else {
            return Ok(None);
        };
        let Some(client) = request.connection() else {
            return Ok(None);
        };
        let guard = request.savepoint_lock.lock().await;
        send_without_waiting(client, "SAVEPOINT step");
        Ok(Some(Transaction {
            client,
            savepoint_guard: Some(guard),
            is_open: true,
        }))
    }
}

impl Transaction<'_> {
    pub(crate) async fn execute(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, Error> {
        self.client
            .execute(&self.client.prepare_cached(sql).await?, parameters)
            .await
    }

    pub(crate) async fn write(&self, sql: &str, parameters: Parameters<'_>) -> Result<u64, StoreError> {
        self.execute(sql, parameters).await.map_err(StoreError::from_write)
    }

    pub(crate) async fn commit(self) -> Result<(), StoreError> {
        self.end().await.map_err(StoreError::from_write)
    }

    /// Ends a transaction that has only read.
    pub(crate) async fn commit_read(self) -> Result<(), StoreError> {
        self.end().await.map_err(StoreError::from_read)
    }

    async fn end(mut self) -> Result<(), Error> {
        if self.savepoint_guard.is_some() {
            self.release();
            return Ok(());
        }
        self.is_open = false;
        self.client.batch_execute("COMMIT").await
    }

    /// Releases a savepoint. If that fails, the commit of the request fails too.
    fn release(mut self) {
        self.is_open = false;
        send_without_waiting(self.client, "RELEASE step");
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if !self.is_open {
            return;
        }
        let rollback = match self.savepoint_guard {
            Some(_) => "ROLLBACK TO step; RELEASE step",
            None => "ROLLBACK",
        };
        send_without_waiting(self.client, rollback);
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
