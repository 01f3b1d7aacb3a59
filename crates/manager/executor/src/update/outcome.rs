//! Records what an update has left undone: the changes that it did not apply, and the instances that its rollback did
//! not restore.

use conclave_runtime::compute;
use conclave_store::RollbackMarks;
use conclave_types::ExecutionStatus;
use conclave_workflow::{Phase, Program};
use serde_json::json;

use crate::run::{Run, StopReason};

impl Run {
    /// Ends a workflow that has succeeded. An update's list of unapplied changes is stored in the same transaction, so
    /// a takeover can neither lose nor repeat it.
    pub(crate) async fn finish_program(&self, program: &Program, completed: &[Phase]) -> Result<(), StopReason> {
        let mut notice = None;
        if program.is_update() {
            let topology = self.topology_for_consent().await?;
            let program = program.clone();
            let completed = completed.to_vec();
            notice = compute(move || program.unapplied_changes(&completed, &topology)).await?;
        }
        if notice.is_some() {
            self.retry(|| self.mask.refresh()).await?;
        }
        self.finish_with_notice(ExecutionStatus::Terminated, None, notice).await
    }

    /// Marks the instances that a rollback has not restored. The rollback may have ended early.
    pub(crate) async fn record_rollback(&self, program: &Program, completed: &[Phase]) -> Result<(), StopReason> {
        if !program.is_rolling_back(completed) {
            return Ok(());
        }
        let topology = self.topology().await?;
        let program = program.clone();
        let completed = completed.to_vec();
        let result = compute(move || program.rollback_result(&completed, &topology)).await?;
        let unrestored = result.unrestored.into_iter().map(|(id, links)| (id, json!(links)));
        self.set_rollback_marks(RollbackMarks {
            restored: result.restored.into_iter().collect(),
            unrestored: unrestored.collect(),
        })
        .await
    }

    /// Removes the marks of the instances that a phase of a heal has repaired.
    pub(crate) async fn record_repairs(&self, program: &Program, phase: &Phase) -> Result<(), StopReason> {
        self.set_rollback_marks(RollbackMarks {
            restored: program.healed_instances(phase),
            ..RollbackMarks::default()
        })
        .await
    }

    async fn set_rollback_marks(&self, marks: RollbackMarks) -> Result<(), StopReason> {
        if self.claim.is_dry_run || marks.restored.is_empty() && marks.unrestored.is_empty() {
            return Ok(());
        }
        self.retry(|| self.store().rollback_marks_set(&self.claim, &marks))
            .await
    }
}
