//! Connections.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::Backoff;
use deadpool::managed::QueueMode;
use deadpool_postgres::{Manager, Pool, Runtime};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_postgres::{Config, NoTls};

use crate::connection::{self, Connection};
use crate::list::Totals;
use crate::{Door, StoreError, Together};

mod embedded {
    refinery::embed_migrations!("migrations");
}

/// Serialises migrations of managers that start together. Any number that nobody else uses.
const MIGRATION_LOCK: i64 = 0x434f_4e43_4c41_5645;
/// See [`Store::revision`].
pub(crate) const REVISION: &str = "hashtextextended(pg_current_snapshot()::text, 0)";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Where the database is.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// Address of this node's proxy.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Role.
    pub user: String,
    /// Its password.
    pub password: String,
    /// Database.
    pub database: String,
    /// Most connections at once.
    pub connections: usize,
    /// How long a caller waits for a connection while there is no primary.
    pub patience: Duration,
    /// While true, nobody gets a connection: the primary is about to be another, as planned, and what would be begun now
    /// would be cut off.
    pub hold: watch::Receiver<bool>,
}

/// A handle on the record. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pool: Pool,
    config: Arc<Config>,
    patience: Duration,
    hold: watch::Receiver<bool>,
    pub(crate) totals: Arc<Totals>,
    pub(crate) doors: Arc<Together<Door>>,
}

impl Store {
    /// A store that connects when it is first used.
    ///
    /// # Errors
    /// When the options are contradictory.
    pub fn open(options: &StoreOptions) -> Result<Self, StoreError> {
        let mut config = Config::new();
        config
            .host(&options.host)
            .port(options.port)
            .user(&options.user)
            .password(&options.password)
            .dbname(&options.database)
            .application_name("conclave manager")
            .connect_timeout(CONNECT_TIMEOUT)
            .keepalives_idle(Duration::from_secs(5));
        let pool = Pool::builder(Manager::new(config.clone(), NoTls))
            // The one that was used last has the plans.
            .queue_mode(QueueMode::Lifo)
            .post_create(connection::set_up())
            .pre_recycle(connection::check())
            .max_size(options.connections)
            .runtime(Runtime::Tokio1)
            .wait_timeout(Some(options.patience))
            .create_timeout(Some(CONNECT_TIMEOUT))
            .build()
            .map_err(|error| StoreError::Internal(error.to_string()))?;
        Ok(Self {
            pool,
            config: config.into(),
            patience: options.patience,
            hold: options.hold.clone(),
            totals: Arc::default(),
            doors: Arc::new(Together::new(options.patience)),
        })
    }

    /// A connection; waits through a failover until the patience is over.
    pub(crate) async fn client(&self) -> Result<Connection, StoreError> {
        let end = Instant::now() + self.patience;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
        loop {
            let mut hold = self.hold.clone();
            // A closed channel holds nobody: its owner has ended, and this process with it.
            if let Err(_elapsed) = tokio::time::timeout_at(end, hold.wait_for(|hold| !hold)).await {
                return Err(StoreError::Unavailable(
                    "a failover or switchover is in progress".into(),
                ));
            }
            let error = match tokio::time::timeout_at(end, self.pool.get()).await {
                // The hold began while it was logging in, and this process may have been called quiet since.
                Ok(Ok(_)) if *hold.borrow() && hold.has_changed().is_ok() => continue,
                Ok(Ok(client)) => return Ok(Connection(client)),
                Ok(Err(error)) => error.to_string(),
                Err(_) => return Err(StoreError::Unavailable("timed out connecting".into())),
            };
            if Instant::now() >= end {
                return Err(StoreError::Unavailable(error));
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// How long a caller waits while there is no primary.
    pub fn patience(&self) -> Duration {
        self.patience
    }

    /// Whether nobody in this process has a connection at the moment.
    pub fn is_quiet(&self) -> bool {
        let status = self.pool.status();
        status.size == status.available
    }

    /// Whether the database answers now, without patience.
    pub async fn is_ready(&self) -> bool {
        let look = async {
            let client = self.pool.get().await.ok()?;
            // In one round trip: it is asked all the time.
            client.batch_execute("SELECT 1").await.ok()
        };
        matches!(tokio::time::timeout(Duration::from_secs(1), look).await, Ok(Some(())))
    }

    /// A number that is another one after each commit that has changed anything.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn revision(&self) -> Result<i64, StoreError> {
        let client = self.client().await?;
        let row = client
            .query_one(&format!("SELECT {REVISION}"), &[])
            .await
            .map_err(StoreError::reading)?;
        Ok(row.get(0))
    }

    /// Brings the schema to this program's version. Managers that start together take turns.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] while there is no primary; [`StoreError::Illegal`] when the schema is a newer program's.
    pub async fn migrate(&self) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        client
            .execute("SELECT pg_advisory_lock($1)", &[&MIGRATION_LOCK])
            .await
            .map_err(StoreError::reading)?;
        let outcome = embedded::migrations::runner().run_async(&mut **client.0).await;
        client
            .execute("SELECT pg_advisory_unlock($1)", &[&MIGRATION_LOCK])
            .await
            .map_err(StoreError::reading)?;
        outcome.map(drop).map_err(|error| match error.kind() {
            refinery::error::Kind::MissingVersion(unknown) if unknown.applied_on().is_some() => {
                StoreError::Illegal(format!(
                    "the database was migrated by a newer conclave (unknown migration {unknown}): upgrade this node"
                ))
            }
            _ => StoreError::Internal(format!("migration: {error}")),
        })
    }

    /// A connection of its own, outside the pool, for LISTEN.
    pub(crate) fn config(&self) -> &Config {
        &self.config
    }
}

/// Repeats what the database could not answer, for as long as it takes. A repetition must change nothing.
///
/// # Errors
/// All but those of a database that is away.
pub async fn patiently<T, F, Fut>(look: F) -> Result<T, StoreError>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Result<T, StoreError>>,
{
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
    loop {
        match look().await {
            Err(StoreError::Unavailable(_) | StoreError::UnknownOutcome) => {}
            other => return other,
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
