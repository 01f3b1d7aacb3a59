//! Maintains the archive's replication slot on the servers that do not archive.

use std::time::Duration;

use conclave_cluster_state::database::Lsn;
use conclave_consensus::Consensus;
use conclave_postgres::Database;
use conclave_postgres::coordinator::Role;
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};
use conclave_runtime::{Live, Tasks};
use conclave_types::TargetRole;
use tokio_postgres::Client;

use crate::BackupError;
use crate::archive_slot::ArchiveSlot;
use crate::session::connect;

const INTERVAL: Duration = Duration::from_secs(2);

/// Starts the task that makes a standby retain unarchived WAL, and drops the slot when backups are disabled.
/// `has_archiver` tells whether this node archives to the target, which maintains the slot of a primary.
pub fn start_slot_maintenance(
    role: TargetRole,
    database: Database,
    consensus: Consensus,
    has_archiver: Live<bool>,
    tasks: &Tasks,
) {
    let observed = database.clone();
    let is_responsible = Condition::poll(INTERVAL, move || {
        let is_standby = observed.status().observation.role == Role::Standby;
        let is_idle_primary = observed.serving_epoch().is_some() && !has_archiver.get();
        is_standby || is_idle_primary
    });
    let job = Job::new(role.pick("archive slot", "second archive slot"))
        .every(INTERVAL)
        .only_while(is_responsible)
        .quiet();
    let task = SlotMaintenance {
        role,
        database,
        consensus,
        client: None,
        is_removed: false,
    };
    tasks.spawn_job(job, task);
}

struct SlotMaintenance {
    role: TargetRole,
    database: Database,
    consensus: Consensus,
    client: Option<Client>,
    /// Whether the server is known to have no slot. A cluster without backups then needs no further queries.
    is_removed: bool,
}

impl Work for SlotMaintenance {
    async fn round(&mut self) -> RoundResult {
        self.maintain().await?;
        Ok(Round::Done)
    }

    fn suspend(&mut self) {
        self.client = None;
        self.is_removed = false;
    }
}

impl SlotMaintenance {
    async fn maintain(&mut self) -> Result<(), BackupError> {
        let client = self.client.take().filter(|client| !client.is_closed());
        let was_removed = std::mem::take(&mut self.is_removed);
        let position = self.archived_until()?;
        if position.is_none() && was_removed {
            self.is_removed = true;
            return Ok(());
        }
        let server = self.database.local();
        let client = match client {
            Some(client) => client,
            None => connect(server).await?,
        };
        let slot = ArchiveSlot {
            client: &client,
            server,
            role: self.role,
        };
        match position {
            // This is repeated for the same position, because a slot advances only as far as the standby has replayed.
            Some(position) => slot.retain_from(position).await?,
            None if slot.exists().await? => {
                // A node that has just started may not know the target yet.
                self.consensus.linearizable().await?;
                if self.archived_until()?.is_none() {
                    slot.remove().await?;
                }
            }
            None => self.is_removed = true,
        }
        self.client = Some(client);
        Ok(())
    }

    /// Returns the end of the archived WAL, or `None` if the cluster does not archive.
    fn archived_until(&self) -> Result<Option<Lsn>, BackupError> {
        let state = self.consensus.state().borrow().clone();
        if let Some(recorded) = state.backup_progress(self.role) {
            return Ok(Some(recorded.archived_until));
        }
        let target = state.known_target(self.role).map_err(BackupError::other)?;
        // A restored copy does not archive to the target of its original.
        let will_archive = target.is_some() && state.acts_as_production();
        Ok(will_archive.then_some(Lsn(0)))
    }
}
