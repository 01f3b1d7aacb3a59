//! Carries out the requests of `conclave backup prune`, also while nothing can be written to the repository.

use conclave_cluster_state::backup::{BackupCleanup, CleanupOutcome, CleanupScope};

use super::Backlog;
use crate::BackupError;
use crate::retention::reject_newer_backups;
use crate::state::KeptBackups;
use crate::state::pruning::{Pruner, current_files, records_until};

impl Backlog {
    pub(super) async fn clean_up_if_requested(&mut self) -> Result<(), BackupError> {
        let consensus = self.context.options.consensus.clone();
        let state = consensus.state().borrow().clone();
        let epoch = self.context.options.database.serving_epoch();
        let setting = self.context.options.settings().cleanup;
        let request = state.setting(&setting).map_err(BackupError::other)?;
        let is_due = |request: &BackupCleanup| request.outcome.is_none() && Some(request.epoch) == epoch;
        let Some(mut request) = request.filter(is_due) else {
            return Ok(());
        };
        // The next writer lists the remaining chunks, and begins with a full record.
        if let Some(open) = self.open_writer.take() {
            self.close_writer(open);
        }
        request.outcome = Some(match self.clean_up(request.scope).await {
            Ok(chunks) => CleanupOutcome::Removed { chunks },
            Err(error) => CleanupOutcome::Failed {
                error: error.to_string(),
            },
        });
        consensus.propose(setting.put_if_unchanged(&state, &request)).await?;
        Ok(())
    }

    /// Returns the number of removed chunks.
    async fn clean_up(&self, scope: CleanupScope) -> Result<usize, BackupError> {
        let options = &self.context.options;
        let repository = &self.context.target.repository().await?;
        let system_id = &self.system_id;
        let pruner = Pruner { repository, system_id };
        repository.claim(system_id, &(options.owner)()).await?;
        let position = self.database.mark().await?;
        let contents = repository.base_backups(system_id).await?;
        reject_newer_backups(&contents)?;
        let backups = contents.inventory.oldest_first();
        let records = repository.records(system_id).await?;
        let (old, kept) = match KeptBackups::of(&contents.inventory) {
            Some(backups) => backups.split(&records),
            None if scope == CleanupScope::Everything => {
                self.context
                    .status
                    .send_modify(|status| status.discarded_until = position);
                pruner.remove_wal_and_keys(self.timeline, position).await?;
                (records, Vec::new())
            }
            None => (Vec::new(), records),
        };
        let mut needed = kept.as_slice();
        if scope != CleanupScope::Unused {
            needed = backups
                .last()
                .map(|newest| records_until(&kept, newest))
                .unwrap_or_default();
            self.queue.send_modify(|queue| queue.merge_all());
        }
        let state = options.consensus.linearizable().await?;
        let files = conclave_runtime::compute(move || current_files(&state)).await;
        let unused = pruner.unused_chunks(needed, files.map_err(BackupError::other)?).await?;
        let count = unused.len();
        pruner.remove(unused, &old, &kept).await?;
        Ok(count)
    }
}
