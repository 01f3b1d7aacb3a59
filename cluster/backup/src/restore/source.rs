//! The backup and the WAL that a restore uses.

use conclave_cluster_state::backup::RestoreOrigin;
use conclave_cluster_state::database::Lsn;

use crate::plan::{Inventory, RestorePlan, Target};
use crate::state::{self, ArchivedState, RestorePoint};
use crate::{BackupError, BackupRepository, Manifest, RestoredDatabase};

/// What a restore reads from a repository.
pub struct RestoreSource {
    pub repository: BackupRepository,
    pub manifest: Manifest,
    pub plan: RestorePlan,
    pub target: Target,
    /// The position of the last change, if the target is in an idle period whose WAL is archived. That WAL may have no
    /// commit after the target.
    pub(super) idle_since: Option<Lsn>,
    inventory: Inventory,
}

impl RestoreSource {
    /// Chooses the backup and the WAL as [`Inventory::plan`] does.
    ///
    /// # Errors
    /// Fails if the repository cannot be read, or cannot be restored to the target.
    pub async fn plan(
        repository: BackupRepository,
        system_id: &str,
        mut target: Target,
        backup: Option<&str>,
        timeline: Option<u32>,
    ) -> Result<Self, BackupError> {
        let contents = repository.contents(system_id).await?;
        if let Some((id, reason)) = backup.and_then(|id| contents.unusable.get_key_value(id)) {
            return Err(BackupError::Other(format!("backup {id} cannot be used: {reason}")));
        }
        let inventory = contents.inventory;
        let mut plan = inventory.plan(target, backup, timeline)?;
        let mut idle_period = None;
        if let Target::Time(time) = target {
            let last_period = repository.idle_period(system_id, plan.timeline).await?;
            idle_period = last_period.filter(|period| period.contains(time));
        }
        let archived_period = idle_period.filter(|period| period.is_archived(&plan));
        if let Some(period) = idle_period
            && archived_period.is_none()
            && let Ok(earlier) = inventory.plan(Target::Time(period.start.time), backup, Some(plan.timeline))
        {
            target = Target::Time(period.start.time);
            plan = earlier;
        }
        Ok(Self {
            manifest: inventory.backups[&plan.backup].clone(),
            repository,
            plan,
            target,
            idle_since: archived_period.map(|period| period.start.lsn),
            inventory,
        })
    }

    pub fn system_id(&self) -> &str {
        &self.manifest.system_id
    }

    /// Returns the earlier timelines whose last writes are not part of this restore.
    pub fn abandoned_timelines(&self) -> Vec<u32> {
        self.inventory.abandoned_before(self.plan.timeline)
    }

    /// Returns what a later claim needs to know about this restore.
    pub fn origin(&self, restored: &RestoredDatabase) -> RestoreOrigin {
        let wal_until = match self.target {
            // The last segment can end with a part of a record.
            Target::Latest => self.plan.until,
            Target::Time(_) | Target::Lsn(_) => restored.reached,
        };
        RestoreOrigin {
            target_id: self.repository.id().map(str::to_owned),
            system_id: self.system_id().to_owned(),
            source_timeline: self.plan.timeline,
            wal_until,
            last_commit: restored.last_commit,
            new_timeline: restored.timeline,
        }
    }

    /// Returns the files and Consul keys for the point in time that the restored database has reached, or `None` if
    /// files were not being archived yet at that time.
    ///
    /// # Errors
    /// Fails if the repository cannot be read or a record is damaged.
    pub async fn state(&self, restored: &RestoredDatabase) -> Result<Option<ArchivedState>, BackupError> {
        let time = match self.target {
            Target::Time(time) => Some(time),
            Target::Latest | Target::Lsn(_) => None,
        };
        let lsn = restored.reached;
        let point = RestorePoint { lsn, time };
        state::state_at(
            &self.repository,
            &self.inventory,
            self.system_id(),
            self.plan.timeline,
            point,
        )
        .await
    }
}
