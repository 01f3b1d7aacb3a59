//! Opens and recycles the connections of a pool.
//!
//! A failover closes all connections, and every task that was waiting then wants a new one. Opening them all at once
//! delays each of them, because a new session costs the server far more than a query. A pool therefore grows by slow
//! start: it opens at most as many connections at a time as it already has, and the other callers share those.

use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_runtime::FailureTimeout;
use deadpool::managed::{self, Metrics, PoolError, RecycleError, RecycleResult};
use deadpool_postgres::ClientWrapper;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio_postgres::NoTls;

use crate::StoreError;
use crate::connection::connection_checks::ConnectionChecks;
use crate::connection::connector::{Connector, describe_error};
use crate::connection::promotion::Promotion;
use crate::connection::warm_sessions::{WarmSessions, activate};
use crate::schema::identity::{IdentityGuard, check_connection};

/// Planner settings for each session. A cached plan may have been created for a table of ten rows that now has a
/// million. The settings therefore favor indexes even where a sequential scan is cheaper, and plans expire; see
/// [`ConnectionChecks`]. `enable_seqscan = off` is not used, because one unavoidable scan then costs so much that all
/// plans look alike.
const PLANNER_SETTINGS: &str = "SET plan_cache_mode = force_generic_plan; SET seq_page_cost = 10; SET jit = off";
/// A statement that waits longer for a lock fails, so that one forgotten lock cannot occupy the pool. A transaction
/// that its manager has abandoned is rolled back.
const TIMEOUT_SETTINGS: &str = "SET lock_timeout = '30s'; SET idle_in_transaction_session_timeout = '10min'";
/// Makes the session's changes of executions queue their hooks.
const HOOK_SETTINGS: &str = "SET conclave.queues_hooks = on";
const IDENTITY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of cached statements per connection. Each uses server memory, and list requests can generate any
/// number of distinct statements.
const MAX_CACHED_STATEMENTS: usize = 256;
/// Timeout for the statements that configure and check a connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a caller that may not open a connection waits before it looks for a free one again.
const THROTTLE_DELAY: Duration = Duration::from_millis(4);
/// An attempt that takes longer may hang, so it no longer holds back others.
const SLOW_ATTEMPT: FailureTimeout = FailureTimeout::from_millis(500);
/// For this long after a promotion, callers share the warm session, which is free again sooner than a new one is ready.
const WARM_SESSION_PERIOD: Duration = Duration::from_millis(150);

pub(crate) type Pool = managed::Pool<ConnectionManager>;
pub(crate) type Object = managed::Object<ConnectionManager>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("other connections are being opened")]
    Throttled,
    #[error("timed out waiting for a response")]
    Timeout,
    #[error("{0}")]
    Refused(String),
    #[error("{}", describe_error(.0))]
    Postgres(#[from] tokio_postgres::Error),
}

#[derive(Debug, Default)]
struct Counts {
    open: usize,
    /// The start of each attempt that is in progress.
    opening: Vec<Instant>,
    /// The time at which the pool last began to use a warm session.
    activated_at: Option<Instant>,
}

/// Counts a connection as being opened until it is dropped.
struct Opening<'a> {
    shared: &'a Mutex<Counts>,
    started: Instant,
}

impl<'a> Opening<'a> {
    /// Returns `None` if too many connections are being opened.
    fn begin(shared: &'a Mutex<Counts>, now: Instant) -> Option<Self> {
        let mut counts = shared.lock();
        let has_warm_session = counts.open > 0 && counts.activated_at.is_some_and(|at| now < at + WARM_SESSION_PERIOD);
        if has_warm_session {
            return None;
        }
        let is_recent = |started: &&Instant| now.saturating_duration_since(**started) < SLOW_ATTEMPT.get();
        if counts.opening.iter().filter(is_recent).count() >= counts.open.max(1) {
            return None;
        }
        counts.opening.push(now);
        Some(Self { shared, started: now })
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        let opening = &mut self.shared.lock().opening;
        if let Some(index) = opening.iter().position(|started| *started == self.started) {
            opening.swap_remove(index);
        }
    }
}

pub(crate) struct ConnectionManager {
    connector: Connector,
    counts: Mutex<Counts>,
    pub(crate) checks: ConnectionChecks,
    pub(crate) warm: WarmSessions,
    pub(crate) promotion: Promotion,
    guard: Option<Arc<dyn IdentityGuard>>,
}

impl ConnectionManager {
    pub(crate) fn new(connector: impl Into<Connector>, guard: Option<Arc<dyn IdentityGuard>>) -> Self {
        Self {
            connector: connector.into(),
            counts: Mutex::default(),
            checks: ConnectionChecks::new(),
            warm: WarmSessions::default(),
            promotion: Promotion::default(),
            guard,
        }
    }

    fn session_settings(&self) -> String {
        let common = self.connector.session_settings();
        format!("{common}; {PLANNER_SETTINGS}; {TIMEOUT_SETTINGS}; {HOOK_SETTINGS}")
    }

    async fn connect(&self) -> Result<ClientWrapper, ConnectError> {
        let config = self.connector.current_config().await.map_err(ConnectError::Refused)?;
        let client = managed::Manager::create(&deadpool_postgres::Manager::new(config, NoTls)).await?;
        let settings = self.session_settings();
        // The statements are pipelined, so the check adds no round trip to a failover.
        futures::future::try_join(run_statement(&client, &settings), self.check_identity(&client)).await?;
        Ok(client)
    }

    pub(crate) async fn connect_to_standby(&self, options: &str) -> Result<ClientWrapper, ConnectError> {
        let mut config = self.connector.current_config().await.map_err(ConnectError::Refused)?;
        config.options(options);
        let client = managed::Manager::create(&deadpool_postgres::Manager::new(config, NoTls)).await?;
        run_statement(&client, &self.session_settings()).await?;
        Ok(client)
    }

    /// Returns a warm session as a connection to the primary, or a new connection if that session has ended.
    async fn adopt(&self, session: ClientWrapper) -> Result<ClientWrapper, ConnectError> {
        if !activate(&session).await {
            return Box::pin(self.connect()).await;
        }
        self.check_identity(&session).await?;
        self.counts.lock().activated_at = Some(Instant::now());
        Ok(session)
    }

    async fn check_identity(&self, client: &ClientWrapper) -> Result<(), ConnectError> {
        let response = tokio::time::timeout(STATEMENT_TIMEOUT, check_connection(self.guard.as_deref(), client)).await;
        match response.map_err(|_| ConnectError::Timeout)? {
            Err(StoreError::Unavailable(reason)) => Err(ConnectError::Refused(reason)),
            checked => checked.map_err(|error| ConnectError::Refused(error.to_string())),
        }
    }
}

impl managed::Manager for ConnectionManager {
    type Type = ClientWrapper;
    type Error = ConnectError;

    async fn create(&self) -> Result<ClientWrapper, ConnectError> {
        if let Some(reason) = self.guard.as_ref().and_then(|guard| guard.begin_check().err()) {
            return Err(ConnectError::Refused(reason));
        }
        let Some(_opening) = Opening::begin(&self.counts, Instant::now()) else {
            // The caller holds a slot of the pool meanwhile, so the pool's size limits the number of callers that poll.
            tokio::time::sleep(THROTTLE_DELAY).await;
            return Err(ConnectError::Throttled);
        };
        // During a failover, a new connection waits at the proxy until there is a primary.
        let client = tokio::select! {
            biased;
            session = self.warm.take_promoted() => self.adopt(session).await?,
            connected = self.promotion.connect_after(Duration::ZERO, || self.connect().boxed()) => connected?,
        };
        self.counts.lock().open += 1;
        Ok(client)
    }

    /// Limits the statement cache, expires cached plans and checks the connection. The proxy closes connections to a
    /// deposed primary, and the pool must not hand those out.
    async fn recycle(&self, client: &mut ClientWrapper, metrics: &Metrics) -> RecycleResult<ConnectError> {
        if client.is_closed() {
            return Err(RecycleError::message("the connection is closed"));
        }
        if client.statement_cache.size() > MAX_CACHED_STATEMENTS {
            client.statement_cache.clear();
        }
        let age = metrics.age();
        let idle = metrics.last_used();
        let period = |age: Duration| age.as_millis() / IDENTITY_CHECK_INTERVAL.as_millis();
        let has_new_verdict = self
            .guard
            .as_ref()
            .is_some_and(|guard| guard.changed_at().elapsed() <= idle);
        if has_new_verdict || period(age) != period(age.saturating_sub(idle)) {
            // A dump can be restored into the database without closing its connections.
            self.check_identity(client).await?;
        }
        if self.checks.may_be_blocked(metrics) {
            run_statement(client, "").await?;
        }
        let measured = tokio::time::timeout(STATEMENT_TIMEOUT, self.checks.measure_tables_if_due(client)).await;
        measured
            .map_err(|_| ConnectError::Timeout)?
            .map_err(ConnectError::from)?;
        if self.checks.has_outdated_plans(metrics) {
            run_statement(client, "DISCARD PLANS").await?;
        }
        Ok(())
    }

    fn detach(&self, _client: &mut ClientWrapper) {
        self.counts.lock().open -= 1;
    }
}

/// Returns a free connection of the pool, or a new one.
pub(crate) async fn check_out(pool: &Pool) -> Result<Object, PoolError<ConnectError>> {
    loop {
        match pool.get().await {
            Err(PoolError::Backend(ConnectError::Throttled)) => {}
            result => return result,
        }
    }
}

async fn run_statement(client: &ClientWrapper, sql: &str) -> Result<(), ConnectError> {
    let result = tokio::time::timeout(STATEMENT_TIMEOUT, client.batch_execute(sql)).await;
    Ok(result.map_err(|_| ConnectError::Timeout)??)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_pool_opens_at_most_as_many_connections_as_it_has() {
        let now = Instant::now();
        for (open, allowed) in [(0, 1), (1, 1), (4, 4)] {
            let counts = Mutex::new(Counts::default());
            counts.lock().open = open;
            let mut opening: Vec<_> = std::iter::from_fn(|| Opening::begin(&counts, now)).collect();
            assert_eq!(opening.len(), allowed);
            opening.pop();
            let next = Opening::begin(&counts, now);
            assert!(next.is_some(), "a cancelled attempt still counts");
        }
    }

    #[test]
    fn a_hung_attempt_does_not_block_an_empty_pool() {
        let counts = Mutex::new(Counts::default());
        let start = Instant::now();
        let hung = Opening::begin(&counts, start).unwrap();
        let later = start + SLOW_ATTEMPT.get();
        let _second = Opening::begin(&counts, later).unwrap();
        drop(hung);
        assert!(Opening::begin(&counts, later).is_none());
    }
}
