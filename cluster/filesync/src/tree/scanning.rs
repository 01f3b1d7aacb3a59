//! Scans the tree. The startup scan compares it with the manifest, and later scans compare it with the tracked stamps.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::fd::AsFd;

use conclave_cluster_state::files::{Entry, FilePath, LiveEntry, Manifest, Origin};
use rustix::fs::OFlags;

use super::disk::{Disk, EntryKind, Stamp, is_not_found, names, stamp_at};
use crate::FileSyncError;
use crate::chunk::split_into_chunks;
use crate::core::plan::{MaterializedTree, invalidate_incomplete_trees};

/// The result of the scan at startup.
pub(crate) struct StartupScan {
    pub(crate) materialized: MaterializedTree,
    pub(crate) stamps: BTreeMap<FilePath, Stamp>,
    /// Paths that match neither the current nor a previous manifest version.
    pub(crate) untracked: Vec<FilePath>,
    /// Paths that may not have been synced before a machine crash, and that match no manifest version.
    pub(crate) corrupt: Vec<FilePath>,
}

/// The differences between the tree and the tracked stamps.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Scan {
    /// New or modified paths.
    pub(crate) changed: Vec<FilePath>,
    /// Paths that no longer exist.
    pub(crate) vanished: Vec<FilePath>,
    /// The number of scanned paths.
    pub(crate) paths: usize,
}

fn walk(disk: &Disk, top: Option<&FilePath>, mut visit: impl FnMut(&FilePath, Stamp)) -> Result<(), FileSyncError> {
    let mut pending: Vec<Option<FilePath>> = vec![top.cloned()];
    while let Some(dir) = pending.pop() {
        let failed = |error: std::io::Error| match &dir {
            Some(path) => disk.system("list", path)(error),
            None => FileSyncError::system("list", "the resource directory")(error),
        };
        let opened = match disk.open_at(dir.as_ref(), OFlags::RDONLY | OFlags::DIRECTORY) {
            Err(error) if is_not_found(&error) => continue,
            other => other.map_err(failed)?,
        };
        let names = names(opened.as_fd()).map_err(failed)?;
        for name in names {
            let path = match &dir {
                Some(dir) => dir.join(&name),
                None => FilePath::new(&name),
            };
            // The path is too long for the manifest, so the entry is ignored and left in place.
            let Ok(path) = path else { continue };
            let stamp = stamp_at(opened.as_fd(), &name).map_err(disk.system("inspect", &path))?;
            let Some(stamp) = stamp else { continue };
            visit(&path, stamp);
            if stamp.kind == EntryKind::Directory {
                pending.push(Some(path));
            }
        }
    }
    Ok(())
}

/// Compares the tree with the manifest. A file with the expected size and modification time is assumed to be correct,
/// because the scrub verifies it later. Files in `doubtful` are read and verified immediately.
pub(crate) fn scan_at_startup(
    disk: &Disk,
    manifest: &Manifest,
    doubtful: &HashSet<FilePath>,
) -> Result<StartupScan, FileSyncError> {
    let mut materialized = MaterializedTree::new();
    let mut stamps = BTreeMap::new();
    let mut untracked = Vec::new();
    let mut corrupt = Vec::new();
    let mut unknown_dirs = Vec::new();
    let mut stale = BTreeSet::new();
    walk(disk, None, |path, stamp| {
        let live = manifest.get(path);
        if stamp.kind == EntryKind::Directory {
            match live {
                Some(live) if live.entry.is_directory() => {
                    let entry = Entry::Directory { mode: stamp.mode };
                    materialized.insert(path.clone(), LiveEntry { entry, ..live.clone() });
                    stamps.insert(path.clone(), stamp);
                }
                _ => unknown_dirs.push((path.clone(), stamp)),
            }
            return;
        }
        let trusted = |entry: &Entry| !doubtful.contains(path) || has_content(disk, path, entry);
        if let Some(live) = live
            && let Some(entry) = entry_on_disk(disk, path, &live.entry, stamp)
            && trusted(&entry)
        {
            materialized.insert(path.clone(), LiveEntry { entry, ..live.clone() });
            stamps.insert(path.clone(), stamp);
            return;
        }
        let is_past = |entry: &Entry| matches_metadata(disk, path, entry, stamp) && trusted(entry);
        let past = manifest.past(path).find(|past| is_past(&past.entry));
        match past {
            Some(past) => {
                let live = LiveEntry {
                    entry: past.entry.clone(),
                    version: past.version,
                    origin: Origin::Put,
                };
                materialized.insert(path.clone(), live);
                stamps.insert(path.clone(), stamp);
                stale.extend(path.ancestors());
            }
            None if doubtful.contains(path) => corrupt.push(path.clone()),
            None => untracked.push(path.clone()),
        }
    })?;
    let used: BTreeSet<FilePath> = untracked.iter().flat_map(FilePath::ancestors).collect();
    for (path, stamp) in unknown_dirs {
        // A directory that contains an untracked file belongs to a user. Any other directory came from an earlier
        // manifest version and will be removed.
        if used.contains(&path) && !stale.contains(&path) {
            continue;
        }
        let live = LiveEntry {
            entry: Entry::Directory { mode: stamp.mode },
            version: 0,
            origin: Origin::Put,
        };
        materialized.insert(path.clone(), live);
        stamps.insert(path, stamp);
    }
    invalidate_incomplete_trees(&mut materialized, manifest);
    Ok(StartupScan {
        materialized,
        stamps,
        untracked,
        corrupt,
    })
}

/// Returns the entry with its on-disk metadata, if its content matches the manifest.
fn entry_on_disk(disk: &Disk, path: &FilePath, entry: &Entry, stamp: Stamp) -> Option<Entry> {
    match entry {
        Entry::File(file) if stamp.kind == EntryKind::File && stamp.size == file.size => {
            let same = stamp.modified == file.modified || has_content(disk, path, entry);
            let found = conclave_cluster_state::files::FileEntry {
                mode: stamp.mode,
                modified: stamp.modified,
                ..file.clone()
            };
            same.then_some(Entry::File(found))
        }
        Entry::Symlink { .. } => matches_metadata(disk, path, entry, stamp).then(|| entry.clone()),
        _ => None,
    }
}

fn matches_metadata(disk: &Disk, path: &FilePath, entry: &Entry, stamp: Stamp) -> bool {
    match entry {
        Entry::File(file) => {
            stamp.kind == EntryKind::File && (stamp.size, stamp.modified) == (file.size, file.modified)
        }
        Entry::Symlink { target } => {
            stamp.kind == EntryKind::Symlink && disk.read_link(path).is_ok_and(|found| found == target.as_bytes())
        }
        Entry::Directory { .. } => stamp.kind == EntryKind::Directory,
    }
}

/// Reads a file and returns whether its content matches the entry.
pub(crate) fn has_content(disk: &Disk, path: &FilePath, entry: &Entry) -> bool {
    let Some(expected) = entry.file() else { return false };
    let found = disk
        .read(path)
        .ok()
        .and_then(|file| split_into_chunks(file, |_| true).ok());
    found.is_some_and(|found| (found.content, found.layout) == (expected.content, expected.layout))
}

/// Compares the tree, or the subtree at `top`, with the tracked stamps.
pub(crate) fn scan(
    disk: &Disk,
    top: Option<&FilePath>,
    stamps: &BTreeMap<FilePath, Stamp>,
) -> Result<Scan, FileSyncError> {
    let mut result = Scan::default();
    let mut seen = BTreeSet::new();
    walk(disk, top, |path, stamp| {
        result.paths += 1;
        seen.insert(path.clone());
        let known = stamps.get(path);
        if !known.is_some_and(|known| known.same_bytes(&stamp) && known.mode == stamp.mode) {
            result.changed.push(path.clone());
        }
    })?;
    let tracked: Box<dyn Iterator<Item = &FilePath>> = match top {
        Some(top) => {
            let (from, to) = top.descendant_range();
            Box::new(stamps.range(from..to).map(|(path, _)| path))
        }
        None => Box::new(stamps.keys()),
    };
    result.vanished = tracked.filter(|path| !seen.contains(path)).cloned().collect();
    Ok(result)
}
