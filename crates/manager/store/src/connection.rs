//! A pooled connection with a prepared statement cache. Parsing and planning a statement takes the server longer than
//! executing it, and costs an extra round trip.

use std::ops::Deref;
use std::time::Duration;

use deadpool_postgres::{ClientWrapper, Hook, HookError, Metrics, Object};
use serde::de::DeserializeOwned;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row};

use crate::{JsonText, StoreError};

/// Planner settings for each session. A cached plan may have been created for a table of ten rows that now has a
/// million. The settings therefore favor indexes even where a sequential scan is cheaper, and plans are only cached for
/// [`PLAN_CACHE_TTL`]. `enable_seqscan = off` is not used, because one unavoidable scan then costs so much that all
/// plans look alike.
const PLANNER_SETTINGS: &str = "SET plan_cache_mode = auto; SET seq_page_cost = 10; SET jit = off";
const PLAN_CACHE_TTL: Duration = Duration::from_secs(2);
/// Maximum number of cached statements per connection. Each uses server memory, and list requests can generate any
/// number of distinct statements.
const MAX_CACHED_STATEMENTS: usize = 128;
/// A connection that was last checked out within this interval is reused without a health check.
const HEALTH_CHECK_IDLE_THRESHOLD: Duration = Duration::from_millis(5);
/// Timeout for the statements that the pool hooks run.
const HOOK_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of large rows per `INSERT`. The server holds all rows of a statement in memory and spills them to
/// disk if there are too many.
pub(crate) const INSERT_BATCH_SIZE: usize = 500;

type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

/// A connection from the pool.
pub(crate) struct Connection(pub(crate) Object);

/// A transaction that is rolled back unless it is committed.
pub(crate) struct Transaction<'c>(deadpool_postgres::Transaction<'c>);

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

macro_rules! prepared {
    () => {
        prepared!(query -> Vec<Row>, query_one -> Row, query_opt -> Option<Row>, execute -> u64);
        prepared!(from_read: read = query -> Vec<Row>, read_one = query_one -> Row, read_opt = query_opt -> Option<Row>);
        prepared!(from_write: write = execute -> u64, write_rows = query -> Vec<Row>);
        prepared!(from_write: write_one = query_one -> Row, write_opt = query_opt -> Option<Row>);
    };
    // A lost connection makes a read unavailable, and gives a write an unknown outcome.
    ($classify:ident: $($name:ident = $method:ident -> $answer:ty),*) => {
        $(#[allow(dead_code, reason = "connections and transactions have the same methods")]
        pub(crate) async fn $name(&self, sql: &str, parameters: Parameters<'_>) -> Result<$answer, StoreError> {
            self.$method(sql, parameters).await.map_err(StoreError::$classify)
        })*
    };
    ($($method:ident -> $answer:ty),*) => {
        $(pub(crate) async fn $method(&self, sql: &str, parameters: Parameters<'_>) -> Result<$answer, Error> {
            self.0.$method(&self.0.prepare_cached(sql).await?, parameters).await
        })*
    };
}

impl Connection {
    prepared!();

    /// Runs a query without the statement cache, so that it is planned for these parameter values. A cached statement
    /// may switch to a generic plan from its sixth execution on.
    pub(crate) async fn query_uncached(&self, sql: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, Error> {
        self.0.query(sql, parameters).await
    }

    pub(crate) async fn transaction(&mut self) -> Result<Transaction<'_>, StoreError> {
        self.0
            .transaction()
            .await
            .map(Transaction)
            .map_err(StoreError::from_read)
    }
}

impl Transaction<'_> {
    prepared!();

    pub(crate) async fn commit(self) -> Result<(), StoreError> {
        self.0.commit().await.map_err(StoreError::from_write)
    }

    /// Ends a transaction that has only read.
    pub(crate) async fn commit_read(self) -> Result<(), StoreError> {
        self.0.commit().await.map_err(StoreError::from_read)
    }
}

impl Deref for Connection {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'c> Deref for Transaction<'c> {
    type Target = tokio_postgres::Transaction<'c>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// Returns the pool hook that configures a new connection.
pub(crate) fn post_create_hook() -> Hook {
    Hook::async_fn(|client, _| Box::pin(run_hook_statement(client, PLANNER_SETTINGS)))
}

/// Returns the pool hook that runs before a connection is reused. It limits the statement cache, expires cached plans
/// and checks the connection. The proxy closes connections to a deposed primary, and the pool must not hand those out.
pub(crate) fn pre_recycle_hook() -> Hook {
    Hook::async_fn(|client: &mut ClientWrapper, metrics: &Metrics| {
        Box::pin(async move {
            if client.statement_cache.size() > MAX_CACHED_STATEMENTS {
                client.statement_cache.clear();
            }
            let (age, idle) = (metrics.age(), metrics.last_used());
            let period = |age: Duration| age.as_millis() / PLAN_CACHE_TTL.as_millis();
            if period(age) != period(age.saturating_sub(idle)) {
                run_hook_statement(client, "DISCARD PLANS").await
            } else if idle > HEALTH_CHECK_IDLE_THRESHOLD {
                run_hook_statement(client, "").await
            } else {
                Ok(())
            }
        })
    })
}

async fn run_hook_statement(client: &ClientWrapper, sql: &str) -> Result<(), HookError> {
    let result = tokio::time::timeout(HOOK_TIMEOUT, client.batch_execute(sql)).await;
    let result = result.map_err(|_| HookError::message("timed out waiting for a response"))?;
    result.map_err(HookError::Backend)
}
