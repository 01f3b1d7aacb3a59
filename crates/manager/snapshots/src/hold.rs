//! Holds a cluster that has restored the work of another one, which may still be running that work.

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::backup::RestoreHold;
use conclave_cluster_state::settings::RESTORE_HOLD;
use conclave_runtime::clock;
use conclave_store::SnapshotJob;

use crate::SnapshotError;
use crate::snapshots::Inner;

impl Inner {
    /// Begins the hold unless the snapshot is this cluster's own. `origin` is the cluster ID in the snapshot. This is
    /// idempotent, and must be called before the restore ends, which keeps all work from starting until then.
    pub(crate) async fn hold_if_foreign(&self, job: &SnapshotJob, origin: Option<&str>) -> Result<(), SnapshotError> {
        let state = self.state_log.linearizable().await?;
        if self.is_own(job, origin, &state).await? {
            return Ok(());
        }
        // A manager that has lost the job must not bring back a hold that an operator has released since.
        self.store.snapshot_job_status(job).await?;
        if !state.is_held() {
            let hold = RestoreHold::after_snapshot(job.execution.0, clock::now());
            self.state_log.propose(RESTORE_HOLD.put(&hold)).await?;
        }
        Ok(self.store.hold_begin().await?)
    }

    async fn is_own(
        &self,
        job: &SnapshotJob,
        origin: Option<&str>,
        state: &ClusterState,
    ) -> Result<bool, SnapshotError> {
        // A copy has the ID and the snapshots of its original.
        if state.is_copy() {
            return Ok(false);
        }
        match origin {
            Some(origin) => Ok(state.facts().is_some_and(|facts| facts.cluster_id == origin)),
            None => Ok(self.store.snapshot_was_created_here(job).await?),
        }
    }
}
