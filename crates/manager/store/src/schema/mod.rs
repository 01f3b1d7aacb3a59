//! Migrates the schema, so that the previous release can use it until the upgrade is finalized.
//!
//! The files in `migrations/` run when the first upgraded node starts, and may only add to the schema. Whatever removes
//! or changes something belongs in [`FINAL_MIGRATIONS`]. A build therefore accepts migrations that it does not know,
//! unless a newer version has been finalized. See docs/development/stored-data.md.

pub(crate) mod concurrent_index;
pub(crate) mod identity;
pub(crate) mod recovered;
pub mod tables;
mod view_fields;
pub(crate) mod views;

use std::time::Duration;

use conclave_types::Feature;
use refinery::{Migration, Runner, Target};
use tokio::time::Instant;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::connection::connection_manager::Object;
use crate::schema::concurrent_index::ConcurrentIndex;
use crate::snapshots::dump::schema_version;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

mod embedded {
    refinery::embed_migrations!("migrations");
}

/// The SQL that runs once when each cluster version is finalized, oldest first.
const FINAL_MIGRATIONS: &[(u32, &str)] = &[(7, "DROP INDEX node_instances_drifted")];
/// Advisory lock key that serializes the migrations of managers that start concurrently. The value is arbitrary but
/// must not be used for any other lock.
const MIGRATION_LOCK: i64 = 0x434f_4e43_4c41_5645;
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Every query of a table queues behind a statement that waits for that table's exclusive lock, so the wait is short.
const TABLE_LOCK_TIMEOUT: &str = "lock_timeout = '200ms'";
/// The time for which the other nodes work undisturbed after a migration has failed to get its lock.
const TABLE_LOCK_PAUSE: Duration = Duration::from_secs(3);
const TABLE_IN_USE: &str = "a migration is waiting for a table that a long transaction uses";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The migrations of a release.
#[derive(Clone)]
pub struct SchemaRelease {
    version: u32,
    migrations: Vec<Migration>,
    final_migrations: Vec<(u32, String)>,
}

impl SchemaRelease {
    pub fn current() -> Self {
        let final_migrations = FINAL_MIGRATIONS
            .iter()
            .map(|(version, sql)| (*version, (*sql).to_owned()));
        let mut migrations = embedded::migrations::runner().get_migrations().clone();
        migrations.sort();
        Self {
            version: conclave_types::CLUSTER_VERSION,
            migrations,
            final_migrations: final_migrations.collect(),
        }
    }

    /// Returns the next release, which has two more migrations. Tests of rollbacks use it.
    ///
    /// # Errors
    /// Fails if the migration cannot be named.
    pub fn successor(mut self, migration: &str, final_migration: &str) -> Result<Self, StoreError> {
        let last = self.last_migration();
        let next = Migration::unapplied(&format!("V{}__successor", last + 1), migration);
        self.migrations.push(next.map_err(|error| migration_error(&error))?);
        self.version += 1;
        self.final_migrations.push((self.version, final_migration.to_owned()));
        Ok(self)
    }

    /// Returns the version of the release's last migration.
    pub(crate) fn last_migration(&self) -> i32 {
        self.migrations.iter().map(Migration::version).max().unwrap_or(0)
    }

    /// Returns the newest cluster version that the release supports.
    pub fn version(&self) -> u32 {
        self.version
    }
}

impl Store {
    /// Migrates the schema and the views to this build's version.
    ///
    /// # Errors
    /// The same as [`Self::migrate_to`].
    pub async fn migrate(&self) -> Result<(), StoreError> {
        self.migrate_to(&SchemaRelease::current()).await
    }

    /// Runs the migrations of a release that its predecessor can live with.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] while there is no primary; [`StoreError::InUse`] if a transaction keeps a table
    /// locked; [`StoreError::Illegal`] if a newer version has been finalized.
    pub async fn migrate_to(&self, release: &SchemaRelease) -> Result<(), StoreError> {
        pause_if_locked(self.try_migrate_to(release).await).await
    }

    async fn try_migrate_to(&self, release: &SchemaRelease) -> Result<(), StoreError> {
        // The connection leaves the pool and is closed afterwards, which releases the lock even after a cancellation.
        let mut client = Object::take(self.pooled_client().await?);
        let setting = format!("SET {TABLE_LOCK_TIMEOUT}");
        client.batch_execute(&setting).await.map_err(StoreError::from_read)?;
        // A node that has nothing to change does not wait for another node's migration.
        if has_changes(&client, release).await? {
            lock_migrations(&client).await?;
        }
        run_migrations(&mut client, release).await?;
        update_views(&client, release).await
    }

    /// Runs the final migrations up to a cluster version that has been finalized. Each runs once, whichever node asks.
    ///
    /// # Errors
    /// Fails if the database cannot be written. Nothing has changed then.
    pub async fn schema_finalize(&self, release: &SchemaRelease, version: u32) -> Result<(), StoreError> {
        pause_if_locked(self.try_finalize(release, version).await).await
    }

    /// Returns whether the database has been finalized for the cluster version that a feature needs.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn supports(&self, feature: Feature) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let row = client.read_one("SELECT finalized FROM upgrades.state", &[]).await?;
        Ok(feature.is_enabled_in(row.get::<_, i32>(0).cast_unsigned()))
    }

    async fn try_finalize(&self, release: &SchemaRelease, version: u32) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        transaction
            .write("SELECT pg_advisory_xact_lock($1)", &[&MIGRATION_LOCK])
            .await?;
        let row = transaction
            .read_one("SELECT finalized FROM upgrades.state", &[])
            .await?;
        let finalized = row.get::<_, i32>(0).cast_unsigned();
        if finalized >= version {
            return transaction.commit_read().await;
        }
        for (needed, sql) in &release.final_migrations {
            if finalized < *needed && *needed <= version {
                let statements = format!("SET LOCAL {TABLE_LOCK_TIMEOUT}; {sql}");
                transaction.batch_execute(&statements).await.map_err(schema_error)?;
            }
        }
        let sql = "UPDATE upgrades.state SET finalized = $1";
        transaction.write(sql, &[&version.cast_signed()]).await?;
        transaction.commit().await
    }
}

/// Converts the error of a statement that changes the schema.
fn schema_error(error: tokio_postgres::Error) -> StoreError {
    if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
        return StoreError::InUse(TABLE_IN_USE.into());
    }
    StoreError::from_read(error)
}

/// Delays the error of a change that has not got its lock, because the callers retry at once.
async fn pause_if_locked(result: Result<(), StoreError>) -> Result<(), StoreError> {
    if matches!(result, Err(StoreError::InUse(_))) {
        tokio::time::sleep(TABLE_LOCK_PAUSE).await;
    }
    result
}

/// Returns whether the database lacks one of the release's migrations or views.
async fn has_changes(client: &Client, release: &SchemaRelease) -> Result<bool, StoreError> {
    let views = views_version(client).await.map_err(StoreError::from_read)?;
    if views == 0 || schema_version(client).await? < release.last_migration() {
        return Ok(true);
    }
    Ok(views <= release.version && !crate::schema::views::changes(client).await?.is_empty())
}

/// Polls for the lock. A statement that waited for it would deadlock with the holder's concurrent index build, which
/// waits for all older statements.
async fn lock_migrations(client: &Client) -> Result<(), StoreError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let sql = "SELECT pg_try_advisory_lock($1)";
    while Instant::now() < deadline {
        let locked = client.query_one(sql, &[&MIGRATION_LOCK]).await;
        if locked.map_err(StoreError::from_read)?.get(0) {
            return Ok(());
        }
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
    }
    Err(StoreError::Unavailable(
        "another node is still migrating the schema".into(),
    ))
}

async fn run_migrations(client: &mut Client, release: &SchemaRelease) -> Result<(), StoreError> {
    let finalized = finalized_version(client).await.map_err(StoreError::from_read)?;
    if finalized > release.version {
        return Err(StoreError::Illegal(format!(
            "the database was migrated by a newer conclave (cluster version {finalized}): upgrade this node"
        )));
    }
    for migration in &release.migrations {
        let Some(index) = migration.sql().and_then(ConcurrentIndex::parse) else {
            continue;
        };
        let version = migration.version();
        run_until(client, release, Target::Version(version - 1)).await?;
        if schema_version(client).await? < version {
            index.build(client).await.map_err(StoreError::from_read)?;
            // This target records the migration without running it.
            run_until(client, release, Target::FakeVersion(version)).await?;
        }
    }
    run_until(client, release, Target::Latest).await
}

/// Runs the missing migrations up to a target, each in its own transaction.
async fn run_until(client: &mut Client, release: &SchemaRelease, target: Target) -> Result<(), StoreError> {
    let runner = Runner::new(&release.migrations).set_abort_missing(false);
    let report = runner.set_target(target).run_async(client).await;
    report.map(drop).map_err(|error| migration_error(&error))
}

/// Returns 0 for a database that is empty, or that version 0.3 or earlier has last migrated.
pub(crate) async fn finalized_version(client: &Client) -> Result<u32, tokio_postgres::Error> {
    upgrade_state(client, "SELECT finalized FROM upgrades.state").await
}

/// Returns the newest version that has defined the views, or 0 like [`finalized_version`].
async fn views_version(client: &Client) -> Result<u32, tokio_postgres::Error> {
    upgrade_state(client, "SELECT views FROM upgrades.state").await
}

async fn upgrade_state(client: &Client, sql: &str) -> Result<u32, tokio_postgres::Error> {
    let exists = client
        .query_one("SELECT to_regclass('upgrades.state') IS NOT NULL", &[])
        .await?;
    if !exists.get::<_, bool>(0) {
        return Ok(0);
    }
    let row = client.query_one(sql, &[]).await?;
    Ok(row.get::<_, i32>(0).cast_unsigned())
}

/// Updates the views, unless a newer build has. Its definitions have everything that this one reads.
async fn update_views(client: &Client, release: &SchemaRelease) -> Result<(), StoreError> {
    let raise = "UPDATE upgrades.state SET views = $1 WHERE views < $1";
    let raised = client.execute(raise, &[&release.version.cast_signed()]).await;
    raised.map_err(StoreError::from_write)?;
    let changes = crate::schema::views::changes(client).await?;
    // This is read last. A newer build raises the version before it changes a view.
    if views_version(client).await.map_err(StoreError::from_read)? > release.version {
        return Ok(());
    }
    for statements in changes {
        // Repeating them is harmless, so a lost connection is not a write error.
        client.batch_execute(&statements).await.map_err(schema_error)?;
    }
    Ok(())
}

/// Adds PostgreSQL's own message, which the library's error omits. A migration can deadlock with the queries of running
/// managers, and then succeeds on the next attempt.
fn migration_error(error: &refinery::Error) -> StoreError {
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source());
    let database_error = causes.find_map(|cause| cause.downcast_ref::<tokio_postgres::error::DbError>());
    match database_error {
        Some(cause) if *cause.code() == SqlState::T_R_DEADLOCK_DETECTED => {
            StoreError::Unavailable(format!("{error}: {}", cause.message()))
        }
        Some(cause) if *cause.code() == SqlState::LOCK_NOT_AVAILABLE => StoreError::InUse(TABLE_IN_USE.into()),
        Some(cause) => StoreError::Internal(format!("{error}: {}", cause.message())),
        None => StoreError::Internal(format!("migration: {error}")),
    }
}
