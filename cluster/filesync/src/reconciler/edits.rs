//! Detects the changes that users have made on disk.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use conclave_cluster_state::files::FilePath;

use super::{Applier, EDITABLE_DIRS, EntryKind, Stamp, is_editable, scan};
use crate::FileSyncError;
use crate::core::plan::MaterializedTree;
use crate::publish::Edit;

/// Returns the local edits at these paths and, for directories, below them. The second result lists changed files in
/// those directories that must be debounced first.
pub(super) fn edits(
    applier: &Applier,
    materialized: &MaterializedTree,
    due_paths: Vec<FilePath>,
) -> Result<(Vec<Edit>, Vec<FilePath>), FileSyncError> {
    let mut edits = BTreeMap::new();
    let mut deferred = Vec::new();
    let due_set: BTreeSet<FilePath> = due_paths.iter().cloned().collect();
    for path in due_paths {
        if !is_editable(&path) || edits.contains_key(&path) {
            continue;
        }
        let disk = &applier.disk;
        let stat = |path: &FilePath| disk.stamp(path).map_err(disk.system("inspect", path));
        let is_editable_root = EDITABLE_DIRS.contains(&path.as_bytes());
        match stat(&path)? {
            None if is_editable_root => {}
            None => record_deletion(applier, materialized, &path, &mut edits),
            Some(stamp) => {
                record_change(applier, &path, stamp, &mut edits);
                if stamp.kind == EntryKind::Directory {
                    let differences = scan(disk, Some(&path), &applier.stamps)?;
                    for below in differences.changed {
                        let Some(stamp) = stat(&below)? else { continue };
                        if stamp.kind == EntryKind::Directory {
                            record_change(applier, &below, stamp, &mut edits);
                        } else if !due_set.contains(&below) {
                            // The file may still be open for writing.
                            deferred.push(below);
                        }
                    }
                    for below in differences.vanished {
                        record_deletion(applier, materialized, &below, &mut edits);
                    }
                }
            }
        }
    }
    Ok((edits.into_values().collect(), deferred))
}

fn record_change(applier: &Applier, path: &FilePath, stamp: Stamp, edits: &mut BTreeMap<FilePath, Edit>) {
    let known = applier.stamps.get(path);
    if !known.is_some_and(|known| known.same_bytes(&stamp) && known.mode == stamp.mode) {
        edits.insert(path.clone(), Edit::Put(path.clone(), stamp));
    }
}

fn record_deletion(
    applier: &Applier,
    materialized: &MaterializedTree,
    path: &FilePath,
    edits: &mut BTreeMap<FilePath, Edit>,
) {
    // A path that this node never had cannot have been deleted locally.
    if !applier.stamps.contains_key(path) {
        return;
    }
    let (from, to) = path.descendant_range();
    let below = materialized
        .range(from..to)
        .map(|(path, live)| (path.clone(), live.clone()));
    let own = materialized.get(path).map(|live| (path.clone(), live.clone()));
    for (path, live) in own.into_iter().chain(below) {
        let version = (!live.entry.is_directory()).then_some(live.version);
        edits.insert(path.clone(), Edit::Deleted(path, version));
    }
}

/// Counts how many of the missing files were renamed within the editable directories. This scans the entire tree.
pub(super) fn count_renamed(applier: &Applier, missing: &[FilePath]) -> Result<usize, FileSyncError> {
    let stamps = missing.iter().filter_map(|path| applier.stamps.get(path));
    let mut unmatched: HashMap<u64, &Stamp> = stamps.map(|stamp| (stamp.inode, stamp)).collect();
    let total = unmatched.len();
    // The new name may or may not be tracked already.
    let known = applier
        .stamps
        .iter()
        .filter(|(_, stamp)| unmatched.contains_key(&stamp.inode));
    let mut candidates: Vec<FilePath> = known.map(|(path, _)| path.clone()).collect();
    candidates.extend(scan(&applier.disk, None, &applier.stamps)?.changed);
    for path in candidates.iter().filter(|path| is_editable(path)) {
        if let Some(now) = applier.disk.stamp(path).map_err(applier.disk.system("inspect", path))?
            && unmatched.get(&now.inode).is_some_and(|before| before.same_bytes(&now))
        {
            unmatched.remove(&now.inode);
        }
    }
    Ok(total - unmatched.len())
}
