//! The connection pool and its retries.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::progress;
use conclave_types::{Credential, ExecutionId};
use deadpool::managed::QueueMode;
use deadpool_postgres::Runtime;
use futures::FutureExt;
use tokio::sync::watch;
use tokio_postgres::Config;

use crate::cluster::pending_work::PendingWork;
use crate::connection::batcher::Batcher;
use crate::connection::connection_manager::{ConnectionManager, Object, Pool, check_out};
use crate::connection::connector::Connector;
use crate::connection::promotion::BACKGROUND_DELAY;
use crate::connection::sessions::APPLICATION_NAME;
use crate::connection::{Connection, Writer};
use crate::list::TotalsCache;
use crate::request_transaction::{self, RequestTransaction};
use crate::schema::identity::IdentityGuard;
use crate::{Authority, InstanceRow, NewLease, StoreError, TaskLease, request_retry};

/// See [`Store::revision`]. It is the number of transactions that have ended, without the probe commits.
pub(crate) const REVISION: &str = "(pg_snapshot_xmax(pg_current_snapshot())::text::bigint
    - (SELECT count(*) FROM pg_snapshot_xip(pg_current_snapshot()))
    - (SELECT sum(commits)::bigint FROM health.probes))";
/// Keeps a statement that records only a time of contact out of the revision. The caller appends its own condition, and
/// must write nothing else in the transaction. Half of the slots stay free for the probes, and without a free slot the
/// commit counts as a change.
pub(crate) const KEEP_REVISION: &str = "UPDATE health.probes SET commits = commits + 1
    WHERE slot = (SELECT slot FROM health.probes WHERE slot > 8 LIMIT 1 FOR UPDATE SKIP LOCKED)";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection that has been idle for this long is probably not needed before a switchover pauses the writes.
const SURPLUS_AFTER: Duration = Duration::from_millis(200);

/// Database connection settings.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// Address of this node's proxy.
    pub host: String,
    /// Port of the proxy.
    pub port: u16,
    /// PostgreSQL role.
    pub user: String,
    pub password: Credential,
    pub database: String,
    /// Maximum number of connections in both pools together.
    pub connections: usize,
    /// Timeout for getting a connection while there is no primary.
    pub timeout: Duration,
    /// While this is true, no connections are handed out. It is set before a planned switchover, which would interrupt
    /// any newly started work.
    pub pause: watch::Receiver<bool>,
}

/// A handle to the database. It is cheap to clone.
#[derive(Clone)]
pub struct Store {
    pool: Pool,
    /// Write requests can hold a connection for a long time, and must leave some for workflows and reads.
    request_pool: Pool,
    connector: Arc<Connector>,
    timeout: Duration,
    pause: watch::Receiver<bool>,
    pub(crate) guard: Option<Arc<dyn IdentityGuard>>,
    pub(crate) health_turn: Arc<tokio::sync::Mutex<()>>,
    pub(crate) totals: Arc<TotalsCache>,
    pub(crate) pending_work: Arc<PendingWork>,
    /// The key is an execution and its owner epoch.
    pub(crate) new_leases: Arc<Batcher<(ExecutionId, i64), NewLease, TaskLease>>,
    /// The key is a deployment's row ID, and an item is a token hash.
    pub(crate) ended_leases: Arc<Batcher<i64, String, ()>>,
    /// The key is a deployment's row ID, and an item is a list of instance IDs.
    pub(crate) instance_reads: Arc<Batcher<i64, Vec<String>, Vec<InstanceRow>>>,
}

fn build_pool(
    connector: &Connector,
    size: usize,
    timeout: Duration,
    guard: Option<Arc<dyn IdentityGuard>>,
) -> Result<Pool, StoreError> {
    Pool::builder(ConnectionManager::new(connector.clone(), guard))
        // LIFO order reuses the most recent connection, which has cached plans.
        .queue_mode(QueueMode::Lifo)
        .max_size(size)
        .runtime(Runtime::Tokio1)
        .wait_timeout(Some(timeout))
        .create_timeout(Some(CONNECT_TIMEOUT))
        .build()
        .map_err(|error| StoreError::Internal(error.to_string()))
}

impl Store {
    /// Creates a store that connects on first use.
    ///
    /// # Errors
    /// Fails if the options are inconsistent.
    pub fn open(options: &StoreOptions) -> Result<Self, StoreError> {
        Self::open_as(options, APPLICATION_NAME)
    }

    /// Creates the store of a node's manager, whose sessions [`Self::sessions_terminate`] can find.
    ///
    /// # Errors
    /// Fails if the options are inconsistent.
    pub fn open_for_node(options: &StoreOptions, node: &str) -> Result<Self, StoreError> {
        Self::open_as(options, &format!("{APPLICATION_NAME} {node}"))
    }

    fn open_as(options: &StoreOptions, application_name: &str) -> Result<Self, StoreError> {
        let mut config = Config::new();
        config
            .host(&options.host)
            .port(options.port)
            .user(&options.user)
            .password(options.password.expose())
            .dbname(&options.database)
            .application_name(application_name)
            .connect_timeout(CONNECT_TIMEOUT)
            .keepalives_idle(Duration::from_secs(5));
        let connector = Connector::from(config);
        let request_connections = options.connections.div_ceil(3);
        let other_connections = options.connections - request_connections;
        Ok(Self {
            pool: build_pool(&connector, other_connections.max(1), options.timeout, None)?,
            request_pool: build_pool(&connector, request_connections, options.timeout, None)?,
            connector: connector.into(),
            timeout: options.timeout,
            pause: options.pause.clone(),
            guard: None,
            health_turn: Arc::default(),
            totals: Arc::default(),
            pending_work: Arc::default(),
            new_leases: Arc::default(),
            ended_leases: Arc::default(),
            instance_reads: Arc::default(),
        })
    }

    /// Returns a store for an external database. Each new connection reads the password from a file, rejects a
    /// read-only server, and finds the schema that has the tables.
    ///
    /// # Errors
    /// Fails if the options are inconsistent.
    pub fn with_external_database(mut self, password_file: PathBuf) -> Result<Self, StoreError> {
        self.connector = Arc::new(self.connector.for_external_database(password_file));
        self.with_new_pools(self.guard.clone())
    }

    /// Returns a store whose connections must all pass the guard's check.
    ///
    /// # Errors
    /// Fails if the options are inconsistent.
    pub fn with_guard(&self, guard: Arc<dyn IdentityGuard>) -> Result<Self, StoreError> {
        self.with_new_pools(Some(guard))
    }

    /// Returns a store that opens new connections without a check, in order to examine the database.
    ///
    /// # Errors
    /// Fails if the options are inconsistent.
    pub fn without_guard(&self) -> Result<Self, StoreError> {
        self.with_new_pools(None)
    }

    fn with_new_pools(&self, guard: Option<Arc<dyn IdentityGuard>>) -> Result<Self, StoreError> {
        let rebuild = |pool: &Pool| build_pool(&self.connector, pool.status().max_size, self.timeout, guard.clone());
        Ok(Self {
            pool: rebuild(&self.pool)?,
            request_pool: rebuild(&self.request_pool)?,
            guard,
            ..self.clone()
        })
    }

    /// Returns the connection of the current request's transaction if that has begun, and otherwise a pooled one.
    pub(crate) async fn client(&self) -> Result<Connection, StoreError> {
        let request = RequestTransaction::current();
        if let Some(request) = &request {
            request.store.get_or_init(|| self.clone());
        }
        let client = match request.as_deref().and_then(RequestTransaction::connection) {
            Some(client) => Arc::clone(client),
            None => Arc::new(self.pooled_client().boxed().await?),
        };
        Ok(Connection::new(client, request))
    }

    /// Like [`Store::client`], for a connection that can write.
    pub(crate) async fn writer(&self, authority: &(impl Authority + ?Sized)) -> Result<Writer, StoreError> {
        Ok(self.client().await?.into_writer(authority))
    }

    /// Authentication borrows a connection for requests while most of those are free. After a failover, a write then
    /// needs one new session instead of two, and does not wait behind the background tasks.
    fn pool_of_caller(&self) -> &Pool {
        let has_room = || {
            let status = self.request_pool.status();
            status.size - status.available + status.waiting < status.max_size / 2
        };
        if request_transaction::is_active() || request_transaction::is_outside() && has_room() {
            return &self.request_pool;
        }
        &self.pool
    }

    /// Returns a pooled connection. During a failover, it retries with backoff until the store's timeout expires.
    pub(crate) async fn pooled_client(&self) -> Result<Object, StoreError> {
        let retry = request_retry(self.timeout).total_timeout(self.timeout, || Cow::from("timed out connecting"));
        match retry.run(|| self.check_out_after_pause(), |_| true).await {
            Ok(client) => Ok(client),
            Err(_) if self.is_pause_active() => Err(StoreError::Unavailable(
                "a failover or switchover is in progress".into(),
            )),
            Err(reason) => Err(StoreError::Unavailable(reason.into_owned())),
        }
    }

    async fn check_out_after_pause(&self) -> Result<Object, Cow<'static, str>> {
        let mut pause = self.pause.clone();
        loop {
            drop(pause.wait_for(|is_paused| !is_paused).await);
            let pool = self.pool_of_caller();
            let checked_out = if progress::is_in_job() {
                self.connect_after_requests(|| check_out(pool).boxed()).await
            } else {
                check_out(pool).await
            };
            let client = checked_out.map_err(|error| error.to_string())?;
            // If a pause began while the connection was being opened, this process may have been reported as idle.
            if !self.is_pause_active() {
                return Ok(client);
            }
        }
    }

    /// Runs `connect` for background work, which leaves a new primary to the waiting requests for a moment. An attempt
    /// may be cancelled and repeated.
    pub(crate) async fn connect_after_requests<F: Future>(&self, connect: impl Fn() -> F) -> F::Output {
        let promotion = &self.pool.manager().promotion;
        promotion.connect_after(BACKGROUND_DELAY, connect).await
    }

    /// A closed channel does not pause callers: its sender has stopped, so this process is shutting down.
    fn is_pause_active(&self) -> bool {
        *self.pause.borrow() && self.pause.has_changed().is_ok()
    }

    /// Returns the timeout for getting a connection while there is no primary.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Keeps an open session for each pool on these standbys. Each is named by the value of the connection
    /// parameter `options` that makes the proxy choose it.
    pub async fn warm_standbys(&self, standbys: &[String]) {
        for manager in [self.request_pool.manager(), self.pool.manager()] {
            manager.warm.refresh(manager, standbys).await;
        }
    }

    /// Makes the pools use the sessions that they have opened on this server, if they have any.
    pub fn set_primary(&self, server: &str) {
        self.request_pool.manager().warm.set_primary(server);
        self.pool.manager().warm.set_primary(server);
    }

    /// Records that a candidate is being promoted, so that no server can accept a connection.
    pub fn record_promotion_start(&self) {
        self.request_pool.manager().promotion.record_start();
        self.pool.manager().promotion.record_start();
    }

    /// Records that a new primary accepts connections. Background jobs then wait for a moment.
    pub fn record_promotion_end(&self) {
        self.request_pool.manager().promotion.record_end();
        self.pool.manager().promotion.record_end();
    }

    /// Closes the unused connections except one in each pool. A switchover waits for each remaining session to exit.
    pub fn close_surplus_connections(&self) {
        for pool in [&self.pool, &self.request_pool] {
            let mut idle = pool.status().available;
            pool.retain(|_, metrics| {
                let is_surplus = idle > 1 && metrics.last_used() >= SURPLUS_AFTER;
                idle -= usize::from(is_surplus);
                !is_surplus
            });
        }
    }

    /// Returns whether no pooled connection is currently in use.
    pub fn is_idle(&self) -> bool {
        let statuses = [self.pool.status(), self.request_pool.status()];
        statuses.iter().all(|status| status.size == status.available)
    }

    /// Returns whether the database responds. It waits through a short stall, but does not retry.
    pub async fn is_ready(&self) -> bool {
        let check = async {
            let client = check_out(&self.pool).await.ok()?;
            // This check runs frequently, so it uses a single round trip.
            client.batch_execute("SELECT 1").await.ok()
        };
        matches!(
            tokio::time::timeout(conclave_runtime::FailureTimeout::from_secs(3).get(), check).await,
            Ok(Some(()))
        )
    }

    /// Returns a number that changes after every commit that modified data, except probes and routine heartbeats.
    pub async fn revision(&self) -> Result<i64, StoreError> {
        let client = self.client().await?;
        let row = client.read_one(&format!("SELECT {REVISION}"), &[]).await?;
        Ok(row.get(0))
    }

    /// Returns the connector, which opens dedicated connections outside the pools.
    pub(crate) fn connector(&self) -> &Connector {
        &self.connector
    }
}
