//! The decisions of the three-way merge. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::files::{Entry, Expected, FilePath, Manifest, Step};

use super::baseline::{Synced, SyncedPaths};
use super::directory::Stamp;

/// The differences between a working copy and its baseline.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LocalChanges {
    /// New and modified paths, parents first.
    pub(super) changed: Vec<(FilePath, Stamp)>,
    /// Deleted paths, children first.
    pub(super) removed: Vec<FilePath>,
}

impl LocalChanges {
    pub(super) fn between(baseline: &SyncedPaths, local: &BTreeMap<FilePath, Stamp>) -> Self {
        let is_changed = |path: &FilePath, stamp: &Stamp| {
            *stamp != Stamp::Special && baseline.get(path).is_none_or(|synced| synced.stamp != Some(*stamp))
        };
        let changed = local.iter().filter(|(path, stamp)| is_changed(path, stamp));
        let is_removed = |path: &&FilePath| local.get(*path).is_none_or(|stamp| *stamp == Stamp::Special);
        Self {
            changed: changed.map(|(path, stamp)| (path.clone(), *stamp)).collect(),
            removed: baseline.keys().rev().filter(is_removed).cloned().collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

/// Returns the paths whose entry in the store differs from the baseline, with `None` for a deleted path. The result
/// includes the parents of every entry, because they may have been deleted locally.
pub(super) fn remote_changes(
    baseline: &SyncedPaths,
    manifest: &Manifest,
    root: &FilePath,
) -> BTreeMap<FilePath, Option<Entry>> {
    let (from, to) = root.descendant_range();
    let prefix = from.as_bytes().len();
    let mut known = baseline.iter().peekable();
    let mut changes = BTreeMap::new();
    for (path, live) in manifest.live().range(from..to) {
        let relative = &path.as_bytes()[prefix..];
        while let Some((deleted, _)) = known.next_if(|(path, _)| path.as_bytes() < relative) {
            changes.insert(deleted.clone(), None);
        }
        let synced = known.next_if(|(path, _)| path.as_bytes() == relative);
        if synced.is_some_and(|(_, synced)| synced.entry == live.entry) {
            continue;
        }
        for path in path.ancestors().chain([path.clone()]) {
            let relative = path.as_bytes().get(prefix..).and_then(|rest| FilePath::new(rest).ok());
            if let Some(relative) = relative {
                let entry = || manifest.get(&path).map(|live| live.entry.clone());
                changes.entry(relative).or_insert_with(entry);
            }
        }
    }
    changes.extend(known.map(|(deleted, _)| (deleted.clone(), None)));
    changes
}

/// Returns the steps that commit local changes. If the store has changed the same path meanwhile, a local write wins,
/// and a local deletion loses.
pub(super) fn push_steps(
    baseline: &SyncedPaths,
    manifest: &Manifest,
    root: &FilePath,
    written: &[(FilePath, Synced)],
    removed: &[FilePath],
) -> Vec<Step> {
    let (mut steps, mut deleted) = (Vec::new(), BTreeSet::new());
    for relative in removed {
        let Ok(path) = root.join(relative) else { continue };
        let Some(live) = manifest.get(&path) else { continue };
        let expected = if live.entry.is_directory() {
            let children = manifest.children(Some(&path));
            let is_empty = children.iter().all(|(child, _)| deleted.contains(*child));
            is_empty.then_some(Expected::Childless)
        } else {
            let is_unchanged = baseline.get(relative).is_some_and(|synced| synced.entry == live.entry);
            is_unchanged.then_some(Expected::Version(live.version))
        };
        if let Some(expected) = expected {
            deleted.insert(path.clone());
            steps.push(Step::Remove { root: path, expected });
        }
    }
    let mut puts = BTreeMap::new();
    for (relative, synced) in written {
        let Ok(path) = root.join(relative) else { continue };
        // The store may have replaced a parent directory with a file.
        for parent in path.ancestors().filter(|parent| parent.is_within(root)) {
            if manifest.get(&parent).is_some_and(|live| !live.entry.is_directory()) {
                puts.entry(parent).or_insert(Entry::Directory { mode: 0o755 });
            }
        }
        puts.insert(path, synced.entry.clone());
    }
    let put = |(path, entry)| Step::Put {
        path,
        entry,
        expected: Expected::Anything,
    };
    steps.extend(puts.into_iter().map(put));
    steps
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::files::{FilesCommand, LinkTarget};

    use super::*;

    const DIRECTORY: Entry = Entry::Directory { mode: 0o755 };

    fn path(text: &str) -> FilePath {
        FilePath::new(text).unwrap()
    }

    fn link(target: &str) -> Entry {
        Entry::Symlink {
            target: LinkTarget::new(target),
        }
    }

    fn synced(entries: &[(&str, Entry)]) -> Vec<(FilePath, Synced)> {
        let synced = |entry: &Entry| Synced {
            entry: entry.clone(),
            stamp: None,
        };
        entries
            .iter()
            .map(|(name, entry)| (path(name), synced(entry)))
            .collect()
    }

    /// Pushes changes to `top/root` in the manifest.
    fn push(manifest: &mut Manifest, baseline: &SyncedPaths, written: &[(&str, Entry)], removed: &[&str]) {
        let removed: Vec<FilePath> = removed.iter().copied().map(path).collect();
        let steps = push_steps(baseline, manifest, &path("top/root"), &synced(written), &removed);
        let change = FilesCommand::Change { set: None, steps };
        manifest.apply(manifest.version() + 1, change).unwrap();
    }

    fn listing(manifest: &Manifest) -> Vec<String> {
        let all = remote_changes(&SyncedPaths::new(), manifest, &path("top/root"));
        all.keys().map(ToString::to_string).collect()
    }

    #[test]
    fn remote_changes_include_deletions_and_parents() {
        let before = [
            ("a", link("1")),
            ("d", DIRECTORY),
            ("d/x", link("1")),
            ("e", link("1")),
            ("z", link("1")),
        ];
        let baseline = SyncedPaths::from_iter(synced(&before));
        let mut manifest = Manifest::default();
        push(&mut manifest, &SyncedPaths::new(), &before, &[]);
        assert!(remote_changes(&baseline, &manifest, &path("top/root")).is_empty());
        push(&mut manifest, &baseline, &[("d/x", link("2"))], &["z", "a"]);
        let expected = [
            ("a", None),
            ("d", Some(DIRECTORY)),
            ("d/x", Some(link("2"))),
            ("z", None),
        ];
        assert_eq!(
            remote_changes(&baseline, &manifest, &path("top/root")),
            expected.map(|(name, entry)| (path(name), entry)).into()
        );
    }

    #[test]
    fn deleting_a_directory_keeps_what_another_writer_put_there() {
        let before = [("d", DIRECTORY), ("d/changed", link("1")), ("d/old", link("1"))];
        let baseline = SyncedPaths::from_iter(synced(&before));
        let mut manifest = Manifest::default();
        push(&mut manifest, &SyncedPaths::new(), &before, &[]);
        push(
            &mut manifest,
            &baseline,
            &[("d/changed", link("2")), ("d/new", link("1"))],
            &[],
        );
        push(&mut manifest, &baseline, &[], &["d/old", "d/changed", "d"]);
        assert_eq!(listing(&manifest), ["d", "d/changed", "d/new"]);
    }

    #[test]
    fn a_write_restores_a_parent_that_another_writer_replaced() {
        let baseline = SyncedPaths::from_iter(synced(&[("d", DIRECTORY)]));
        let mut manifest = Manifest::default();
        push(&mut manifest, &baseline, &[("d", link("elsewhere"))], &[]);
        push(&mut manifest, &baseline, &[("d/x", link("1"))], &[]);
        assert_eq!(listing(&manifest), ["d", "d/x"]);
    }
}
