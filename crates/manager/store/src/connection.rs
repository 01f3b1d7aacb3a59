//! A connection that prepares each statement once: to parse and plan one takes the server longer than to answer it, and a round trip more.

use std::ops::Deref;
use std::time::Duration;

use deadpool_postgres::{ClientWrapper, Hook, HookError, Metrics, Object};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row};

/// A plan that is kept may have been made for a table of ten rows that has a million now. So it uses indexes even where a scan was cheaper, and is
/// kept for [`PLAN_LIFE`] only. Not `enable_seqscan = off`: one scan that can't be avoided then costs so much that all plans look alike.
const SETTINGS: &str = "SET plan_cache_mode = auto; SET seq_page_cost = 10; SET jit = off";
const PLAN_LIFE: Duration = Duration::from_secs(2);
/// Each takes memory in the server, and requests for lists can make any number of them.
const STATEMENTS_MAX: usize = 128;
/// A connection that was handed out so lately is not asked whether it is still there.
const TRUSTED_FOR: Duration = Duration::from_millis(5);
/// For the statements of the hooks.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Large rows that one statement inserts: the server holds them all at once, and writes them to a file when they are many.
pub(crate) const BATCH: usize = 500;

type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

/// One of the pool.
pub(crate) struct Connection(pub(crate) Object);

/// It is rolled back unless it is committed.
pub(crate) struct Transaction<'c>(deadpool_postgres::Transaction<'c>);

macro_rules! prepared {
    () => {
        prepared!(query -> Vec<Row>, query_one -> Row, query_opt -> Option<Row>, execute -> u64);
    };
    ($($method:ident -> $answer:ty),*) => {
        $(pub(crate) async fn $method(&self, sql: &str, parameters: Parameters<'_>) -> Result<$answer, Error> {
            self.0.$method(&self.0.prepare_cached(sql).await?, parameters).await
        })*
    };
}

impl Connection {
    prepared!();

    /// With a plan for these very values: from its sixth use on, a statement that is kept may have one for any.
    pub(crate) async fn query_anew(&self, sql: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, Error> {
        self.0.query(sql, parameters).await
    }

    pub(crate) async fn transaction(&mut self) -> Result<Transaction<'_>, Error> {
        self.0.transaction().await.map(Transaction)
    }
}

impl Transaction<'_> {
    prepared!();

    pub(crate) async fn commit(self) -> Result<(), Error> {
        self.0.commit().await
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

/// What the pool does with a new connection.
pub(crate) fn set_up() -> Hook {
    Hook::async_fn(|client, _| Box::pin(tell(client, SETTINGS)))
}

/// What it does before it hands one out again: one to a deposed primary is cut by the proxy, and must not be.
pub(crate) fn check() -> Hook {
    Hook::async_fn(|client: &mut ClientWrapper, used: &Metrics| {
        Box::pin(async move {
            if client.statement_cache.size() > STATEMENTS_MAX {
                client.statement_cache.clear();
            }
            let (age, idle) = (used.age(), used.last_used());
            let period = |age: Duration| age.as_millis() / PLAN_LIFE.as_millis();
            if period(age) != period(age.saturating_sub(idle)) {
                tell(client, "DISCARD PLANS").await
            } else if idle > TRUSTED_FOR {
                tell(client, "").await
            } else {
                Ok(())
            }
        })
    })
}

async fn tell(client: &ClientWrapper, sql: &str) -> Result<(), HookError> {
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.batch_execute(sql)).await;
    let answer = answer.map_err(|_| HookError::message("timed out waiting for a response"))?;
    answer.map_err(HookError::Backend)
}
