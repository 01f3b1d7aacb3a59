//! Migrates the schema, so that the previous release can use it until the upgrade is finalized.
//!
//! The files in `migrations/` run when the first upgraded node starts, and may only add to the schema. Whatever removes
//! or changes something belongs in [`FINAL_MIGRATIONS`]. A build therefore accepts migrations that it does not know,
//! unless a newer version has been finalized.

use std::sync::Arc;

use refinery::{Migration, Runner};

use crate::authority::Bookkeeping;
use crate::connection::{Connection, Writer};
use crate::{Store, StoreError};

mod embedded {
    refinery::embed_migrations!("migrations");
}

/// The SQL that runs once when each cluster version is finalized, oldest first.
const FINAL_MIGRATIONS: &[(u32, &str)] = &[];
/// Advisory lock key that serializes the migrations of managers that start concurrently. The value is arbitrary but
/// must not be used for any other lock.
const MIGRATION_LOCK: i64 = 0x434f_4e43_4c41_5645;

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
        Self {
            version: conclave_types::CLUSTER_VERSION,
            migrations: embedded::migrations::runner().get_migrations().clone(),
            final_migrations: final_migrations.collect(),
        }
    }

    /// Returns the next release, which has two more migrations. Tests of rollbacks use it.
    ///
    /// # Errors
    /// Fails if the migration cannot be named.
    pub fn successor(mut self, migration: &str, final_migration: &str) -> Result<Self, StoreError> {
        let last = self.migrations.iter().map(Migration::version).max().unwrap_or(0);
        let next = Migration::unapplied(&format!("V{}__successor", last + 1), migration);
        self.migrations.push(next.map_err(|error| migration_error(&error))?);
        self.version += 1;
        self.final_migrations.push((self.version, final_migration.to_owned()));
        Ok(self)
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
    /// [`StoreError::Unavailable`] while there is no primary; [`StoreError::Illegal`] if a newer version has been
    /// finalized.
    pub async fn migrate_to(&self, release: &SchemaRelease) -> Result<(), StoreError> {
        let mut client = self.pooled_client().await?;
        let locked = client.execute("SELECT pg_advisory_lock($1)", &[&MIGRATION_LOCK]).await;
        locked.map_err(StoreError::from_read)?;
        let migrated = run_migrations(&mut client, release).await;
        let client = Connection::new(Arc::new(client), None).into_writer(&Bookkeeping);
        let outcome = match migrated {
            Ok(()) => update_views(&client, release).await,
            failed => failed,
        };
        client
            .write("SELECT pg_advisory_unlock($1)", &[&MIGRATION_LOCK])
            .await?;
        outcome
    }

    /// Runs the final migrations up to a cluster version that has been finalized. Each runs once, whichever node asks.
    ///
    /// # Errors
    /// Fails if the database cannot be written. Nothing has changed then.
    pub async fn schema_finalize(&self, release: &SchemaRelease, version: u32) -> Result<(), StoreError> {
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
                transaction.batch_execute(sql).await.map_err(StoreError::from_read)?;
            }
        }
        let sql = "UPDATE upgrades.state SET finalized = $1";
        transaction.write(sql, &[&version.cast_signed()]).await?;
        transaction.commit().await
    }
}

async fn run_migrations(client: &mut tokio_postgres::Client, release: &SchemaRelease) -> Result<(), StoreError> {
    let finalized = finalized_version(client).await.map_err(StoreError::from_read)?;
    if finalized > release.version {
        return Err(StoreError::Illegal(format!(
            "the database was migrated by a newer conclave (cluster version {finalized}): upgrade this node"
        )));
    }
    let runner = Runner::new(&release.migrations).set_abort_missing(false);
    let report = runner.run_async(client).await;
    report.map(drop).map_err(|error| migration_error(&error))
}

/// Returns 0 for a database that is empty, or that release 3 or earlier has last migrated.
pub(crate) async fn finalized_version(client: &tokio_postgres::Client) -> Result<u32, tokio_postgres::Error> {
    let exists = client
        .query_one("SELECT to_regclass('upgrades.state') IS NOT NULL", &[])
        .await?;
    if !exists.get::<_, bool>(0) {
        return Ok(0);
    }
    let row = client.query_one("SELECT finalized FROM upgrades.state", &[]).await?;
    Ok(row.get::<_, i32>(0).cast_unsigned())
}

/// Updates the views, unless a newer build has. Its definitions have everything that this one reads.
async fn update_views(client: &Writer, release: &SchemaRelease) -> Result<(), StoreError> {
    let version = release.version.cast_signed();
    client
        .write("UPDATE upgrades.state SET views = $1 WHERE views < $1", &[&version])
        .await?;
    let newest = client.read_one("SELECT views FROM upgrades.state", &[]).await?;
    if newest.get::<_, i32>(0) > version {
        return Ok(());
    }
    crate::views::update(client).await
}

/// Adds PostgreSQL's own message, which the library's error omits. A migration can deadlock with the queries of running
/// managers, and then succeeds on the next attempt.
fn migration_error(error: &refinery::Error) -> StoreError {
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source());
    let database_error = causes.find_map(|cause| cause.downcast_ref::<tokio_postgres::error::DbError>());
    match database_error {
        Some(cause) if *cause.code() == tokio_postgres::error::SqlState::T_R_DEADLOCK_DETECTED => {
            StoreError::Unavailable(format!("{error}: {}", cause.message()))
        }
        Some(cause) => StoreError::Internal(format!("{error}: {}", cause.message())),
        None => StoreError::Internal(format!("migration: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last migration of the releases that cannot be rolled back to.
    const LAST_UNRESTRICTED: i64 = 58;

    /// Returns the first part of a migration that the previous release could not live with.
    fn incompatible_part(sql: &str) -> Option<&'static str> {
        let code = sql.lines().map(|line| line.split("--").next().unwrap_or_default());
        let code = code.collect::<Vec<_>>().join(" ").to_uppercase();
        let words = code.split_whitespace().collect::<Vec<_>>().join(" ");
        let forbidden = [
            "DROP TABLE",
            "DROP COLUMN",
            "DROP VIEW",
            "DROP FUNCTION",
            "RENAME",
            "ALTER COLUMN",
        ];
        let is_required_column = |added: &str| {
            let definition = added.split([',', ';']).next().unwrap_or_default();
            definition.contains("NOT NULL") && !definition.contains("DEFAULT")
        };
        let required = words.split("ADD COLUMN").skip(1).any(is_required_column);
        let found = forbidden.into_iter().find(|part| words.contains(part));
        found.or(required.then_some("a required column"))
    }

    #[test]
    fn migrations_before_the_finalization_only_add() {
        assert_eq!(incompatible_part("alter table a\n drop  column b"), Some("DROP COLUMN"));
        assert!(incompatible_part("ALTER TABLE a ADD COLUMN b text NOT NULL;").is_some());
        for migration in SchemaRelease::current().migrations {
            let part = incompatible_part(migration.sql().unwrap());
            let is_restricted = i64::from(migration.version()) > LAST_UNRESTRICTED;
            assert!(
                !is_restricted || part.is_none(),
                "move {part:?} of {migration} to FINAL_MIGRATIONS"
            );
        }
    }
}
