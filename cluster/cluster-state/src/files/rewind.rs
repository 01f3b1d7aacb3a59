//! Finds the steps that return a directory to an earlier version of the manifest.

use std::collections::BTreeSet;

use super::{Entry, Expected, FilePath, MAX_PREVIOUS_VERSIONS, Manifest, PreviousVersion, Retention, Step};

/// The differences between a directory and an earlier version of it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Rewind {
    /// The files and links that were changed or deleted since.
    pub restored: Vec<(FilePath, PreviousVersion)>,
    /// The entries that were created since, with children before their parents.
    pub removed: Vec<(FilePath, Expected)>,
    /// The paths whose version of that time has expired. They stay as they are.
    pub unavailable: Vec<FilePath>,
}

impl Rewind {
    /// Returns `None` if the history no longer has all changes after `version`.
    pub fn of(manifest: &Manifest, root: &FilePath, version: u64) -> Option<Self> {
        if !manifest.has_history_since(version) {
            return None;
        }
        let changed = manifest.tree(root).filter(|(_, live)| live.version > version);
        let mut paths = BTreeSet::from_iter(changed.map(|(path, _)| path));
        let replaced = manifest
            .all_previous_versions()
            .filter(|(_, past)| past.until > version);
        paths.extend(replaced.map(|(path, _)| path).filter(|path| path.is_within(root)));
        let mut rewind = Self::default();
        let mut created = Vec::new();
        for path in paths {
            let history = Vec::from_iter(manifest.past(path));
            let live = manifest.get(path);
            let is_truncated = history.len() == MAX_PREVIOUS_VERSIONS && history[0].version > version;
            match history
                .into_iter()
                .find(|past| (past.version..past.until).contains(&version))
            {
                Some(past) if live.is_some_and(|live| live.entry == past.entry) => {}
                Some(past) if past.retention == Retention::Released => rewind.unavailable.push(path.clone()),
                Some(past) => rewind.restored.push((path.clone(), past.clone())),
                None if is_truncated => rewind.unavailable.push(path.clone()),
                None => created.extend(live.map(|live| (path, live))),
            }
        }
        // A directory has a new version after it was recreated, and stays if anything below it does.
        let created_paths = BTreeSet::from_iter(created.iter().map(|(path, _)| *path));
        let mut kept = Vec::from_iter(manifest.tree(root).map(|(path, _)| path));
        kept.retain(|path| !created_paths.contains(path));
        kept.extend(rewind.restored.iter().map(|(path, _)| path));
        let parents = BTreeSet::from_iter(kept.into_iter().flat_map(FilePath::ancestors));
        for (path, live) in created.into_iter().rev() {
            match live.entry {
                Entry::Directory { .. } if parents.contains(path) || path.parent().is_none() => {}
                Entry::Directory { .. } => rewind.removed.push((path.clone(), Expected::Childless)),
                _ => rewind.removed.push((path.clone(), Expected::Version(live.version))),
            }
        }
        Some(rewind)
    }

    pub fn into_steps(self) -> Vec<Step> {
        let removals = self
            .removed
            .into_iter()
            .map(|(root, expected)| Step::Remove { root, expected });
        let put = |(path, past): (FilePath, PreviousVersion)| Step::Put {
            path,
            entry: past.entry,
            expected: Expected::Anything,
        };
        removals.chain(self.restored.into_iter().map(put)).collect()
    }
}
