//! Compares a baseline with the local directory and with the store. This module does no I/O.

use std::collections::{BTreeMap, HashSet};

use conclave_cluster_state::files::FilePath;

use super::baseline::{Synced, SyncedPaths};
use super::directory::Stamp;
use crate::{Entries, Item};

/// The differences between a working copy and its baseline.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LocalChanges {
    /// New and modified paths, parents first.
    pub(super) changed: Vec<(FilePath, Stamp)>,
    pub(super) removed: Vec<FilePath>,
}

impl LocalChanges {
    /// Compares the sorted entries of a baseline, or of a part of it, with the local entries in that part.
    pub(super) fn between<'a>(
        baseline: impl IntoIterator<Item = (&'a FilePath, &'a Synced)>,
        mut local: Vec<(FilePath, Stamp)>,
    ) -> Self {
        local.sort_unstable_by(|left, right| left.0.cmp(&right.0));
        // A listing can repeat a name that is replaced while it is read.
        local.dedup_by(|left, right| left.0 == right.0);
        let mut changes = Self::default();
        let mut known = baseline.into_iter().peekable();
        for (path, stamp) in local {
            while let Some((removed, _)) = known.next_if(|(other, _)| **other < path) {
                changes.removed.push(removed.clone());
            }
            let synced = known.next_if(|(other, _)| **other == path);
            if synced.is_none_or(|(_, synced)| synced.stamp != Some(stamp)) {
                changes.changed.push((path, stamp));
            }
        }
        changes.removed.extend(known.map(|(removed, _)| removed.clone()));
        changes
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &FilePath> {
        self.changed.iter().map(|(path, _)| path).chain(&self.removed)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

/// Returns the paths whose entry in the store differs from the baseline, with `None` for a deleted path. The result
/// includes the parents of every entry, because they may have been deleted locally, and all its hard links.
pub(super) fn remote_changes(baseline: &SyncedPaths, stored: &Entries) -> BTreeMap<FilePath, Option<Item>> {
    let mut changes = BTreeMap::new();
    let mut known = baseline.iter().peekable();
    for (path, entry) in stored {
        while let Some((deleted, _)) = known.next_if(|(other, _)| *other < path) {
            changes.insert(deleted.clone(), None);
        }
        let synced = known.next_if(|(other, _)| *other == path);
        if synced.is_some_and(|(_, synced)| synced.item == *entry) {
            continue;
        }
        add_with_parents(&mut changes, stored, path);
    }
    changes.extend(known.map(|(deleted, _)| (deleted.clone(), None)));
    let link_ids: HashSet<u64> = changes.values().flatten().filter_map(Item::link_id).collect();
    for (path, item) in stored {
        if item.link_id().is_some_and(|id| link_ids.contains(&id)) {
            add_with_parents(&mut changes, stored, path);
        }
    }
    changes
}

fn add_with_parents(changes: &mut BTreeMap<FilePath, Option<Item>>, stored: &Entries, path: &FilePath) {
    let mut next = Some(path.clone());
    while let Some(path) = next.filter(|path| !changes.contains_key(path)) {
        next = path.parent();
        let item = stored.get(&path).cloned();
        changes.insert(path, item);
    }
}
