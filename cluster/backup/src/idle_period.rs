//! The record with which the recovery point of an idle cluster advances, although no WAL is archived.

use conclave_cluster_state::backup::RecoveryPoint;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::plan::RestorePlan;
use crate::{BackupError, BackupRepository};

/// A period in which the files and the keys did not change, and only the health probes wrote to the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdlePeriod {
    pub(crate) start: RecoveryPoint,
    pub(crate) end: RecoveryPoint,
}

impl IdlePeriod {
    pub(crate) fn contains(&self, time: Timestamp) -> bool {
        self.start.time < time && time <= self.end.time
    }

    /// Returns whether the plan has the WAL of this period. That WAL then decides, so a record from a clock that was
    /// wrong cannot hide later commits. Otherwise, a restore uses the start of the period.
    pub(crate) fn is_archived(&self, plan: &RestorePlan) -> bool {
        plan.until > self.end.lsn
    }
}

fn object_name(system_id: &str, timeline: u32) -> String {
    format!("{system_id}/idle/{timeline:08X}.json")
}

impl BackupRepository {
    pub(crate) async fn put_idle_period(
        &self,
        system_id: &str,
        timeline: u32,
        period: IdlePeriod,
    ) -> Result<(), BackupError> {
        let text = serde_json::to_vec(&period).map_err(BackupError::other)?;
        self.put_overwrite(&object_name(system_id, timeline), text.into()).await
    }

    pub(crate) async fn remove_idle_periods_before(&self, system_id: &str, timeline: u32) -> Result<(), BackupError> {
        let first_kept = object_name(system_id, timeline);
        for object in self.list(&format!("{system_id}/idle")).await? {
            let name = format!("{system_id}/idle/{}", object.name);
            if name < first_kept {
                self.remove(&name).await?;
            }
        }
        Ok(())
    }

    /// Returns a timeline's last idle period. A damaged record counts as missing, so that it blocks no other restore.
    pub(crate) async fn idle_period(&self, system_id: &str, timeline: u32) -> Result<Option<IdlePeriod>, BackupError> {
        let text = self.get_if_intact(&object_name(system_id, timeline)).await?;
        Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
    }
}
