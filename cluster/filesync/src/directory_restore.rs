//! Restores a directory of resource files as it was at a given time.

use std::time::{Duration, Instant};

use conclave_cluster_state::files::{FilePath, Rewind};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::copies::Repair;
use crate::tree::is_editable;
use crate::{FileSync, FileSyncError, run_blocking};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What the restore of a directory changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryRestore {
    /// The new version, or `None` if nothing was changed.
    pub version: Option<u64>,
    /// The paths that get their earlier content.
    pub restored: Vec<FilePath>,
    /// The paths that did not exist at that time.
    pub removed: Vec<FilePath>,
    /// The paths whose earlier content has expired or is damaged. They stay as they are.
    pub unavailable: Vec<FilePath>,
    /// The number of files that return to this node because the mass-delete guard has held their deletion.
    pub held_deletions: usize,
}

/// The time to which a directory returns.
#[derive(Debug, Clone, Copy)]
pub struct RestorePoint {
    pub time: Timestamp,
    /// Whether the changes are only reported.
    pub is_dry_run: bool,
}

impl RestorePoint {
    /// Returns the error for a directory whose history does not reach back to this time.
    pub fn too_early(self, root: &FilePath, earliest: Option<Timestamp>) -> FileSyncError {
        let reason = match earliest {
            Some(earliest) => format!("its history begins at {earliest}"),
            None => "its history has no times yet".to_owned(),
        };
        FileSyncError::NoHistory(format!("{root} cannot be restored to {}: {reason}", self.time))
    }
}

impl FileSync {
    /// Waits until this node's disk has no change that the manifest lacks, because the restore would not undo it.
    /// Returns the number of held deletions that were undone.
    async fn settle_local_changes(&self) -> Result<usize, FileSyncError> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut held_deletions = self.status().held_deletions;
        self.maintenance.scan_tree().await?;
        loop {
            let status = self.status();
            if status.held_deletions > 0 {
                held_deletions += status.held_deletions;
                self.maintenance.scan_tree().await?;
            } else if status.edits == 0 && status.missing == 0 {
                return Ok(held_deletions);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            if Instant::now() > deadline {
                let reason = "files on this node keep changing, or are not replicated yet: see `conclave files status`";
                return Err(FileSyncError::Unavailable(reason.into()));
            }
        }
    }

    pub(crate) async fn restore_editable_directory(
        &self,
        root: &FilePath,
        point: RestorePoint,
    ) -> Result<DirectoryRestore, FileSyncError> {
        if !is_editable(root) {
            let reason = "only tenant-resources, global-resources and a deployment's directories can return to a time";
            return Err(FileSyncError::Rejected(root.to_string(), reason));
        }
        let held_deletions = match point.is_dry_run {
            true => self.status().held_deletions,
            false => self.settle_local_changes().await?,
        };
        self.catch_up().await?;
        let state = self.consensus().state().borrow().clone();
        let directory = root.clone();
        let mut rewind = run_blocking(move || {
            let manifest = state.files();
            let is_known = |(path, _): (&FilePath, _)| path.is_within(&directory);
            if manifest.get(&directory).is_none() && !manifest.all_previous_versions().any(is_known) {
                return Err(FileSyncError::NotFound(directory.to_string()));
            }
            let times = manifest.change_times();
            let Some(version) = times.version_at(point.time.as_millisecond()) else {
                let earliest = times.earliest().and_then(|time| Timestamp::from_millisecond(time).ok());
                return Err(point.too_early(&directory, earliest));
            };
            let reason = "the history no longer has all changes since that time; restore single files instead";
            Rewind::of(manifest, &directory, version).ok_or(FileSyncError::Rejected(directory.to_string(), reason))
        })
        .await?;
        // A reader's lease keeps the chunks if their version is released before the commit.
        let mut readers = Vec::new();
        let mut repair = Repair::new(&self.sources);
        for (path, past) in std::mem::take(&mut rewind.restored) {
            if let Some(file) = past.entry.file() {
                if !repair.make_intact(&path, file).await? {
                    rewind.unavailable.push(path);
                    continue;
                }
                readers.push(self.open_entry(&path, file, past.version).await?);
            }
            rewind.restored.push((path, past));
        }
        let mut report = DirectoryRestore {
            version: None,
            held_deletions,
            restored: rewind.restored.iter().map(|(path, _)| path.clone()).collect(),
            removed: rewind.removed.iter().map(|(path, _)| path.clone()).collect(),
            unavailable: rewind.unavailable.clone(),
        };
        let steps = rewind.into_steps();
        if !point.is_dry_run && !steps.is_empty() {
            report.version = Some(self.commit_and_wait(steps).await?);
        }
        Ok(report)
    }
}
