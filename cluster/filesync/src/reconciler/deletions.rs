//! Applies the mass-delete guard to the files that were deleted locally.

use std::time::Duration;

use conclave_cluster_state::files::{FilePath, LiveEntry};

use super::TreeState;
use super::edits::count_renamed;
use crate::FileSyncError;
use crate::core::plan::MaterializedTree;
use crate::error::run_blocking;
use crate::tree::is_editable;

/// Returns whether the mass-delete guard allows replicating the deletion of these files. Renamed files do not count.
pub(super) async fn may_replicate_deletions(
    tree: &mut TreeState,
    deleted: Vec<FilePath>,
    now: Duration,
) -> Result<bool, FileSyncError> {
    let count = deleted.len();
    let all = count_editable_files(&tree.materialized);
    if tree.delete_guard.allows(now, count, all) {
        return Ok(true);
    }
    let applier = tree.applier.take().ok_or(FileSyncError::Interrupted)?;
    let (renamed, applier) = run_blocking(move || Ok((count_renamed(&applier, &deleted), applier))).await?;
    tree.applier = Some(applier);
    Ok(tree.delete_guard.allows(now, count - renamed?, all))
}

/// Returns the status message for deletions that the mass-delete guard has held back.
pub(super) fn describe_held_deletions(tree: &TreeState) -> Option<String> {
    (!tree.held_deletions.is_empty()).then(|| {
        format!(
            "{} files disappeared from disk at once, and the deletions were not replicated: `conclave files scrub` \
             restores the files, `conclave files rm` deletes them on all nodes",
            tree.held_deletions.len()
        )
    })
}

/// Counts the files in the editable directories. This iterates over the entire tree.
fn count_editable_files(materialized: &MaterializedTree) -> usize {
    let is_editable_file = |(path, live): &(&FilePath, &LiveEntry)| is_editable(path) && !live.entry.is_directory();
    materialized.iter().filter(is_editable_file).count()
}
