//! Records the recovery point of a cluster whose database is external. It covers only the files and the keys.

use conclave_cluster_state::backup::{BackupProgress, RecoveryPoint};
use tokio::time::Instant;

use super::{MAX_LISTING_INTERVAL, MAX_MARKER_INTERVAL, Monitor, Term};
use crate::BackupError;

impl Monitor {
    pub(super) async fn update_external(&self, system_id: &str, term: &mut Term) -> Result<(), BackupError> {
        // The target check reports a target that cannot be used.
        let Ok(Some(repository)) = self.target.current() else {
            return Ok(());
        };
        let archived = self.state.borrow().clone();
        let marker = archived.complete_until;
        if let Some((listed_at, newest_marker)) = term.listed {
            // A backup writes its manifest shortly after its marker has been archived.
            let expects_backup = newest_marker < Some(marker);
            let max_age = if expects_backup {
                MAX_MARKER_INTERVAL
            } else {
                MAX_LISTING_INTERVAL
            };
            if listed_at.elapsed() < self.options.interval.min(max_age) {
                return Ok(());
            }
        }
        let contents = repository.base_backups(system_id).await?;
        let status = self.describe(&repository, &contents).await;
        self.status.send_replace(status);
        let Some(time) = archived.complete_at else {
            term.listed = Some((Instant::now(), None));
            return Ok(());
        };
        let newest = contents.inventory.oldest_first().pop();
        let recorded = self
            .options
            .consensus
            .state()
            .borrow()
            .backup_progress(self.options.role);
        let current = BackupProgress {
            target_id: repository.id().unwrap_or_default().to_owned(),
            system_id: system_id.to_owned(),
            backup_created_at: newest.map(|backup| backup.ended_at),
            recovery_point: newest.map(|_| RecoveryPoint { time, lsn: marker }),
            archived_until: marker,
            max_lag_seconds: self.max_lag_seconds(),
        };
        if recorded.as_ref() != Some(&current) && self.options.database.serving_epoch().is_some() {
            let command = self.options.settings().progress.put(&current);
            self.options.consensus.propose(command).await?;
        }
        term.listed = Some((Instant::now(), newest.map(|backup| backup.end_lsn)));
        Ok(())
    }
}
