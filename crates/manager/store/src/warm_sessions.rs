//! One pool's sessions on the standbys. They have prepared and planned the pool's recent statements, so the first
//! requests after a promotion need no login. Some versions of PostgreSQL, such as 15.18, discard the plans when they
//! are promoted.
//!
//! The proxy lets such a session run no statement until it is activated on the confirmed primary. A server is named by
//! the value of the connection parameter `options` that makes the proxy choose it.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use conclave_runtime::FailureTimeout;
use deadpool_postgres::ClientWrapper;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Error, Statement};

use crate::connection_manager::{ConnectError, ConnectionManager, Object};

/// The number of most recently used statements that a session must have.
const WARM_STATEMENTS: usize = 24;
/// A statement that has run less often is probably part of the manager's start.
const MIN_USES: u32 = 3;
const MAX_TRACKED_STATEMENTS: usize = 512;
/// A session that has accumulated more statements is replaced.
const MAX_SESSION_STATEMENTS: usize = 200;
/// A statement that is still in use is planned again after this time, if `ANALYZE` has invalidated its plan.
const REPLAN_INTERVAL: Duration = Duration::from_secs(60);
const ROW_LOCKS: [&str; 4] = ["FOR UPDATE", "FOR NO KEY UPDATE", "FOR SHARE", "FOR KEY SHARE"];
const WARMING_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
const ACTIVATION_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(500);

struct Usage {
    count: u32,
    last: Instant,
}

struct WarmSession {
    client: ClientWrapper,
    planned_at: HashMap<Arc<str>, Instant>,
}

#[derive(Default)]
pub(crate) struct WarmSessions {
    usage: Mutex<HashMap<Arc<str>, Usage>>,
    sessions: Mutex<HashMap<String, WarmSession>>,
    primary: watch::Sender<String>,
}

/// Returns a cached statement of a pooled connection, and records its use.
pub(crate) async fn prepare_and_record(client: &Object, sql: &str) -> Result<Statement, Error> {
    if let Some(pool) = Object::pool(client) {
        pool.manager().warm.record_use(sql);
    }
    client.prepare_cached(sql).await
}

impl WarmSessions {
    fn record_use(&self, sql: &str) {
        let last = Instant::now();
        let mut usage = self.usage.lock();
        if let Some(known) = usage.get_mut(sql) {
            known.count = known.count.saturating_add(1);
            known.last = last;
            return;
        }
        if usage.len() >= MAX_TRACKED_STATEMENTS {
            usage.clear();
        }
        usage.insert(sql.into(), Usage { count: 1, last });
    }

    /// Returns the statements that a session must have, each with the time of its last use.
    fn recent_statements(&self) -> Vec<(Arc<str>, Instant)> {
        let usage = self.usage.lock();
        let repeated = usage.iter().filter(|(_, usage)| usage.count >= MIN_USES);
        let mut statements: Vec<_> = repeated.map(|(sql, usage)| (Arc::clone(sql), usage.last)).collect();
        statements.sort_unstable_by_key(|(_, last)| Reverse(*last));
        statements.truncate(WARM_STATEMENTS);
        statements
    }

    pub(crate) fn set_primary(&self, server: &str) {
        if *self.primary.borrow() != server {
            self.primary.send_replace(server.to_owned());
        }
    }

    /// Waits until the server of a session is the primary, and takes that session. It still needs [`activate`].
    pub(crate) async fn take_promoted(&self) -> ClientWrapper {
        let mut primary = self.primary.subscribe();
        loop {
            let server = primary.borrow_and_update().clone();
            let session = self.sessions.lock().remove(&server);
            if let Some(session) = session {
                return session.client;
            }
            conclave_runtime::job::changed(&mut primary).await;
        }
    }

    /// Opens the missing sessions, adds the recent statements, and closes the sessions on all other servers.
    pub(crate) async fn refresh(&self, manager: &ConnectionManager, standbys: &[String]) {
        self.sessions.lock().retain(|server, session| {
            let is_usable = !session.client.is_closed() && session.planned_at.len() <= MAX_SESSION_STATEMENTS;
            is_usable && standbys.contains(server)
        });
        for server in standbys {
            let result = tokio::time::timeout(WARMING_TIMEOUT.get(), self.warm(manager, server)).await;
            // A standby that does not work has its own cause in the status.
            if let Err(error) = result.unwrap_or(Err(ConnectError::Timeout)) {
                tracing::debug!(%error, server, "failed to prepare a session on a standby; retrying");
            }
        }
    }

    async fn warm(&self, manager: &ConnectionManager, server: &str) -> Result<(), ConnectError> {
        let existing = self.sessions.lock().remove(server);
        let mut session = match existing {
            Some(session) => session,
            None => WarmSession {
                client: manager.connect_to_standby(server).await?,
                planned_at: HashMap::new(),
            },
        };
        for (sql, last_use) in self.recent_statements() {
            let planned_at = session.planned_at.get(&sql);
            if planned_at.is_some_and(|at| last_use < *at + REPLAN_INTERVAL) {
                continue;
            }
            match plan(&mut session.client, &sql).await {
                // The standby may lack a new table. The session is still useful for the other statements.
                Err(error) if error.as_db_error().is_some() => {
                    tracing::debug!(?error, "a standby rejected a statement");
                    session.client.check_connection().await?;
                }
                result => result?,
            }
            session.planned_at.insert(sql, Instant::now());
        }
        self.sessions.lock().insert(server.to_owned(), session);
        Ok(())
    }
}

/// Asks the proxy to treat a warm session as a connection to the primary. Returns whether it has agreed.
pub(crate) async fn activate(client: &ClientWrapper) -> bool {
    let response = tokio::time::timeout(ACTIVATION_TIMEOUT.get(), client.batch_execute("")).await;
    tracing::debug!(?response, "requested the activation of a warm session");
    matches!(response, Ok(Ok(())))
}

/// Makes the server create a statement's generic plan, which it does when parameters are first bound.
async fn plan(client: &mut ClientWrapper, sql: &str) -> Result<(), Error> {
    let statement = client.prepare_cached(sql).await?;
    let parameters: Vec<&(dyn ToSql + Sync)> = vec![&Null; statement.params().len()];
    // A standby would log an error for a query that locks rows.
    if ROW_LOCKS.iter().any(|clause| sql.contains(clause)) {
        return Ok(());
    }
    let transaction = client.transaction().await?;
    drop(transaction.bind(&statement, &parameters).await?);
    transaction.rollback().await
}

/// The null value of any type.
#[derive(Debug)]
struct Null;

impl ToSql for Null {
    fn to_sql(&self, _: &Type, _: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        Ok(IsNull::Yes)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
