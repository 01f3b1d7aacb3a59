//! The replication slot that retains WAL until it is archived, up to `max_slot_wal_keep_size`.
//!
//! PostgreSQL does not replicate slots. Each standby therefore has its own, so that it can continue the archive after a
//! failover.

use std::path::PathBuf;

use conclave_cluster_state::database::Lsn;
use conclave_postgres::LocalServer;
use conclave_types::TargetRole;
use tokio_postgres::Client;

use crate::BackupError;
use crate::session::query;

/// One target's slot on this node's server.
pub(crate) struct ArchiveSlot<'a> {
    pub(crate) client: &'a Client,
    pub(crate) server: &'a LocalServer,
    pub(crate) role: TargetRole,
}

impl ArchiveSlot<'_> {
    fn name(&self) -> &'static str {
        self.role.pick("conclave_archive", "conclave_second_archive")
    }

    /// Creates the slot if it is missing, or if PostgreSQL has invalidated it because it retained too much.
    pub(crate) async fn ensure(&self) -> Result<(), BackupError> {
        match self.is_valid().await? {
            Some(true) => return Ok(()),
            Some(false) => self.remove().await?,
            None => {
                let marker = self.marker();
                let written = tokio::fs::write(&marker, "").await;
                written.map_err(BackupError::file("write", &marker))?;
            }
        }
        let sql = "SELECT pg_create_physical_replication_slot($1, true)";
        query("create the archive's slot", self.client.execute(sql, &[&self.name()])).await?;
        Ok(())
    }

    /// Releases the WAL before `position`, and retains the WAL after it. A slot never moves backwards.
    pub(crate) async fn retain_from(&self, position: Lsn) -> Result<(), BackupError> {
        self.ensure().await?;
        let sql = "SELECT pg_replication_slot_advance(slot_name, $2::text::pg_lsn) FROM pg_replication_slots
            WHERE slot_name = $1 AND restart_lsn < $2::text::pg_lsn
                AND (NOT pg_is_in_recovery() OR restart_lsn < pg_last_wal_replay_lsn())";
        let position = position.to_string();
        query(
            "advance the archive's slot",
            self.client.execute(sql, &[&self.name(), &position]),
        )
        .await?;
        Ok(())
    }

    pub(crate) async fn remove(&self) -> Result<(), BackupError> {
        let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1";
        query("drop the archive's slot", self.client.execute(sql, &[&self.name()])).await?;
        Ok(())
    }

    /// Returns whether one of releases 1 to 3 created the slot. They did so only after claiming a target.
    pub(crate) async fn is_from_old_release(&self) -> Result<bool, BackupError> {
        Ok(self.exists().await? && !self.marker().exists())
    }

    pub(crate) async fn exists(&self) -> Result<bool, BackupError> {
        Ok(self.is_valid().await?.is_some())
    }

    /// Returns `None` if there is no slot.
    async fn is_valid(&self) -> Result<Option<bool>, BackupError> {
        let sql = "SELECT coalesce(wal_status <> 'lost', false) FROM pg_replication_slots WHERE slot_name = $1";
        let row = query("find the archive's slot", self.client.query_opt(sql, &[&self.name()])).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Returns the file that exists unless the slot is from an old release.
    fn marker(&self) -> PathBuf {
        self.server.data.with_file_name("archive-slot")
    }
}
