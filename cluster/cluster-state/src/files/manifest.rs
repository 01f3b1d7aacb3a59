//! The manifest, and how changes apply to it.

use std::ops::Bound;

use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};

use super::change_times::ChangeTimes;
use super::command::{
    ActualPathState, Expected, FilesCommand, FilesRejection, MAX_STAGED_SETS, STAGED_SET_TTL_ENTRIES, StagedSetId, Step,
};
use super::entry::Entry;
use super::eviction::EvictionQueue;
use super::path::FilePath;

/// Maximum number of previous versions to keep for each path.
pub const MAX_PREVIOUS_VERSIONS: usize = 10;
/// A previous version is evicted this many log entries after it was replaced.
const PREVIOUS_VERSION_TTL_ENTRIES: u64 = 200_000;
/// Memory limit for all previous versions on each node. The oldest are evicted first.
const MAX_PREVIOUS_VERSIONS_BYTES: usize = 32 << 20;
/// The mode of implicitly created directories.
const DEFAULT_DIR_MODE: u32 = 0o755;
const PERMISSION_BITS: u32 = 0o777;

/// The current entry at a path, with its version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveEntry {
    pub entry: Entry,
    /// The manifest version that wrote the entry.
    pub version: u64,
    #[serde(default)]
    pub origin: Origin,
}

/// The operation that put an entry at its path. It affects how the entry is materialized on disk, not its content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The entry was written individually.
    #[default]
    Put,
    /// The entry is the root of a tree that was replaced atomically and must appear atomically.
    Replaced,
    /// The entry is the root of a tree or file that was renamed from this path.
    Moved(FilePath),
}

/// A previous version of a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousVersion {
    pub entry: Entry,
    /// The manifest version that wrote the entry.
    pub version: u64,
    /// The manifest version that replaced or removed the entry.
    pub until: u64,
    #[serde(default)]
    pub retention: Retention,
}

/// The state of a previous version's contents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retention {
    /// The contents are kept, and their retention period has not started.
    #[default]
    Undated,
    /// The contents are kept, and their retention period started at this Unix time.
    Since(i64),
    /// The contents may be gone. The entry stays, so that a returning node can tell an outdated file from an edit.
    Released,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Staged {
    since: u64,
    parts: u32,
    steps: Vector<Step>,
}

/// All paths of the resource tree, with their previous versions. Cloning is cheap, because clones share unchanged data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    version: u64,
    live: OrdMap<FilePath, LiveEntry>,
    /// Each path has few versions. They are stored in a `Vec` because an [`imbl::Vector`] allocates kilobytes for its
    /// first element.
    past: OrdMap<FilePath, Vec<PreviousVersion>>,
    aging: EvictionQueue,
    staged: OrdMap<StagedSetId, Staged>,
    #[serde(default, skip_serializing_if = "ChangeTimes::is_empty")]
    change_times: ChangeTimes,
}

impl Manifest {
    /// Returns the log index of the last change.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the current entry of every path, in byte order.
    pub fn live(&self) -> &OrdMap<FilePath, LiveEntry> {
        &self.live
    }

    /// Returns the number of paths.
    pub fn len(&self) -> usize {
        self.live.len()
    }

    pub fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    /// Returns the current entry at `path`.
    pub fn get(&self, path: &FilePath) -> Option<&LiveEntry> {
        self.live.get(path)
    }

    /// Returns the retained previous versions of `path`, oldest first.
    pub fn past(&self, path: &FilePath) -> impl DoubleEndedIterator<Item = &PreviousVersion> {
        self.past.get(path).into_iter().flatten()
    }

    /// Returns whether so many files changed after `version` that the memory limit may have evicted a change.
    pub fn may_have_evicted_since(&self, version: u64) -> bool {
        self.aging.may_have_overflowed(version, MAX_PREVIOUS_VERSIONS_BYTES)
    }

    /// Returns whether no previous version that was replaced after `version` has been evicted for its age or size.
    pub(super) fn has_history_since(&self, version: u64) -> bool {
        self.version.saturating_sub(version) < PREVIOUS_VERSION_TTL_ENTRIES && !self.may_have_evicted_since(version)
    }

    pub fn change_times(&self) -> &ChangeTimes {
        &self.change_times
    }

    /// Returns the retained previous versions of all paths.
    pub fn all_previous_versions(&self) -> impl Iterator<Item = (&FilePath, &PreviousVersion)> {
        self.past
            .iter()
            .flat_map(|(path, versions)| versions.iter().map(move |past| (path, past)))
    }

    /// Returns the entries of sets that are staged but not committed yet. Their contents must be kept too.
    pub fn staged(&self) -> impl Iterator<Item = &Entry> {
        self.staged
            .values()
            .flat_map(|staged| staged.steps.iter())
            .flat_map(entries_of)
    }

    /// Returns the entries at and below `root`.
    pub fn tree(&self, root: &FilePath) -> impl Iterator<Item = (&FilePath, &LiveEntry)> {
        self.live.get_key_value(root).into_iter().chain(self.below(root))
    }

    fn below(&self, root: &FilePath) -> impl Iterator<Item = (&FilePath, &LiveEntry)> {
        let (from, to) = root.descendant_range();
        self.live.range(from..to)
    }

    /// Returns the direct children of a directory in byte order; `None` means the root of the tree. The cost is
    /// proportional to the number of children, not to the size of their subtrees.
    pub fn children<'a>(&'a self, dir: Option<&FilePath>) -> Vec<(&'a FilePath, &'a LiveEntry)> {
        let start = dir.map(FilePath::descendant_range);
        let prefix = dir.map_or(0, |dir| dir.as_bytes().len() + 1);
        let mut children: Vec<(&FilePath, &LiveEntry)> = Vec::new();
        let mut from: Bound<FilePath> = start
            .as_ref()
            .map_or(Bound::Unbounded, |(from, _)| Bound::Included(from.clone()));
        let to = start.map_or(Bound::Unbounded, |(_, to)| Bound::Excluded(to));
        loop {
            let mut next = None;
            for (path, live) in self.live.range((from.clone(), to.clone())) {
                match path.as_bytes()[prefix..].iter().position(|byte| *byte == b'/') {
                    None => children.push((path, live)),
                    // This path is inside a child that was already listed, so the scan skips the rest of that child.
                    Some(slash) => {
                        next = FilePath::new(&path.as_bytes()[..prefix + slash]).ok();
                        break;
                    }
                }
            }
            match next {
                Some(child) => from = Bound::Included(child.descendant_range().1),
                None => return children,
            }
        }
    }

    /// Applies the command at Raft log index `index` and returns the resulting version.
    ///
    /// # Errors
    /// [`FilesRejection`] if the change is not valid in the current state. The change then has no effect.
    pub fn apply(&mut self, index: u64, command: FilesCommand) -> Result<u64, FilesRejection> {
        self.expire_staged(index);
        match command {
            FilesCommand::Stage { set, part, steps } => {
                self.stage(index, set, part, steps)?;
                Ok(self.version)
            }
            FilesCommand::DateVersions { unix_time } => {
                let all = self.all_previous_versions();
                let undated = all.filter(|(_, past)| past.retention == Retention::Undated);
                let versions = undated.map(|(path, past)| (path.clone(), past.until)).collect();
                self.set_retention(versions, Retention::Since(unix_time));
                Ok(self.version)
            }
            FilesCommand::ReleaseVersions { versions } => {
                self.set_retention(versions, Retention::Released);
                Ok(self.version)
            }
            FilesCommand::Change { set, steps, unix_ms } => {
                // Cloning is cheap, and working on a clone lets a rejected step discard the steps before it.
                let mut next = self.clone();
                if let Some(set) = set {
                    let staged = next.staged.remove(&set).ok_or(FilesRejection::UnknownSet)?;
                    for step in staged.steps {
                        next.step(index, step)?;
                    }
                }
                for step in steps {
                    next.step(index, step)?;
                }
                next.version = index;
                next.change_times.record(index, unix_ms);
                next.evict_previous_versions(index);
                *self = next;
                Ok(index)
            }
        }
    }

    fn set_retention(&mut self, versions: Vec<(FilePath, u64)>, retention: Retention) {
        for (path, until) in versions {
            let of_path = self.past.get_mut(&path).into_iter().flatten();
            for past in of_path.filter(|past| past.until == until) {
                past.retention = retention;
            }
        }
    }

    fn stage(&mut self, index: u64, set: StagedSetId, part: u32, steps: Vec<Step>) -> Result<(), FilesRejection> {
        if part == 0 {
            if self.staged.len() >= MAX_STAGED_SETS {
                return Err(FilesRejection::TooManySets);
            }
            let staged = Staged {
                since: index,
                parts: 1,
                steps: steps.into(),
            };
            self.staged.insert(set, staged);
            return Ok(());
        }
        let staged = self.staged.get_mut(&set).filter(|staged| staged.parts == part);
        let staged = staged.ok_or(FilesRejection::UnknownSet)?;
        staged.parts += 1;
        staged.steps.extend(steps);
        Ok(())
    }

    fn expire_staged(&mut self, index: u64) {
        let old: Vec<StagedSetId> = self
            .staged
            .iter()
            .filter(|(_, staged)| index.saturating_sub(staged.since) > STAGED_SET_TTL_ENTRIES)
            .map(|(set, _)| *set)
            .collect();
        for set in old {
            self.staged.remove(&set);
        }
    }

    fn step(&mut self, index: u64, step: Step) -> Result<(), FilesRejection> {
        match step {
            Step::ReplaceTree {
                root,
                entries,
                expected,
            } => {
                self.check_precondition(&root, expected)?;
                let includes_root = entries.iter().any(|(path, _)| *path == root);
                self.remove_tree(index, &root);
                self.insert_all(index, &root, entries)?;
                if includes_root {
                    self.set_origin(index, &root, Origin::Replaced);
                }
                Ok(())
            }
            Step::ExtendTree { root, entries } => {
                if self.live.get(&root).is_none_or(|live| live.version != index) {
                    return Err(FilesRejection::Missing(root));
                }
                self.insert_all(index, &root, entries)
            }
            Step::Put { path, entry, expected } => {
                self.check_precondition(&path, expected)?;
                if !entry.is_directory() {
                    let below: Vec<FilePath> = self.below(&path).map(|(path, _)| path.clone()).collect();
                    self.retire_all(index, &below);
                }
                self.insert(index, path, entry)
            }
            Step::Remove { root, expected } => {
                self.check_precondition(&root, expected)?;
                self.remove_tree(index, &root);
                Ok(())
            }
            Step::Rename { from, to, expected } => self.rename(index, &from, &to, expected),
        }
    }

    fn check_precondition(&self, path: &FilePath, expected: Expected) -> Result<(), FilesRejection> {
        let version = self.live.get(path).map(|live| live.version);
        let matches = match expected {
            Expected::Anything => true,
            Expected::Nothing => version.is_none(),
            Expected::Version(required) => version == Some(required),
            Expected::Childless if self.below(path).next().is_some() => {
                return Err(FilesRejection::Unexpected {
                    path: path.clone(),
                    found: ActualPathState::Children,
                });
            }
            Expected::Childless => true,
        };
        if matches {
            return Ok(());
        }
        Err(FilesRejection::Unexpected {
            path: path.clone(),
            found: version.map_or(ActualPathState::Nothing, ActualPathState::Version),
        })
    }

    fn insert_all(
        &mut self,
        index: u64,
        root: &FilePath,
        entries: Vec<(FilePath, Entry)>,
    ) -> Result<(), FilesRejection> {
        for (path, entry) in entries {
            if !path.is_within(root) {
                let root = root.clone();
                return Err(FilesRejection::Outside { path, root });
            }
            self.insert(index, path, entry)?;
        }
        Ok(())
    }

    /// Inserts one entry and creates its missing parent directories.
    fn insert(&mut self, index: u64, path: FilePath, entry: Entry) -> Result<(), FilesRejection> {
        match &entry {
            Entry::Symlink { target } if !target.stays_inside(&path) => {
                return Err(FilesRejection::LinkEscapes(path));
            }
            Entry::File(file) if file.mode & !PERMISSION_BITS != 0 => return Err(FilesRejection::Mode(path)),
            Entry::Directory { mode } if mode & !PERMISSION_BITS != 0 => return Err(FilesRejection::Mode(path)),
            _ => {}
        }
        // This happens only if the entries of a tree conflict. A `Put` step has already removed everything below the
        // path.
        let below = self.below(&path).next().map(|(below, _)| below.clone());
        if let Some(below) = below.filter(|_| !entry.is_directory()) {
            return Err(FilesRejection::NoDirectory {
                path: below,
                parent: path,
            });
        }
        let mut missing = Vec::new();
        let mut ancestor = path.parent();
        // The loop starts at the innermost parent, which usually exists. If it does, so do all its ancestors.
        while let Some(dir) = ancestor {
            match self.live.get(&dir) {
                Some(live) if live.entry.is_directory() => break,
                Some(_) => return Err(FilesRejection::NoDirectory { path, parent: dir }),
                None => {
                    ancestor = dir.parent();
                    missing.push(dir);
                }
            }
        }
        let dir = LiveEntry {
            entry: Entry::Directory { mode: DEFAULT_DIR_MODE },
            version: index,
            origin: Origin::Put,
        };
        for path in missing {
            self.live.insert(path, dir.clone());
        }
        let old = self.live.get(&path);
        // An unchanged entry keeps its version, so no node has to update it on disk.
        if old.is_some_and(|old| old.entry == entry) {
            return Ok(());
        }
        self.retire(index, &path);
        // An entry that an earlier step of this change removed also keeps its version if it is put back unchanged.
        if let Some(versions) = self.past.get_mut(&path)
            && versions
                .last()
                .is_some_and(|past| past.until == index && past.entry == entry)
            && let Some(same) = versions.pop()
        {
            let live = LiveEntry {
                entry,
                version: same.version,
                origin: Origin::Put,
            };
            self.live.insert(path, live);
            return Ok(());
        }
        let live = LiveEntry {
            entry,
            version: index,
            origin: Origin::Put,
        };
        self.live.insert(path, live);
        Ok(())
    }

    fn remove_tree(&mut self, index: u64, root: &FilePath) {
        let paths: Vec<FilePath> = self.tree(root).map(|(path, _)| path.clone()).collect();
        self.retire_all(index, &paths);
    }

    fn retire_all(&mut self, index: u64, paths: &[FilePath]) {
        for path in paths {
            self.retire(index, path);
        }
    }

    /// Removes a path and keeps its entry as a previous version. Directories have no previous versions, because they
    /// have no content to lose.
    fn retire(&mut self, index: u64, path: &FilePath) {
        let Some(old) = self.live.remove(path) else { return };
        // An entry that was created and removed within one change was never visible.
        if old.entry.is_directory() || old.version == index {
            return;
        }
        let past = PreviousVersion {
            entry: old.entry,
            version: old.version,
            until: index,
            retention: Retention::Undated,
        };
        // Most paths have one previous version, but the first `push` to an empty vector would allocate capacity for
        // four.
        let versions = self.past.entry(path.clone()).or_insert_with(|| Vec::with_capacity(1));
        versions.push(past);
        if versions.len() > MAX_PREVIOUS_VERSIONS {
            versions.remove(0);
        }
        self.aging.push(index, path.clone());
    }

    fn evict_previous_versions(&mut self, index: u64) {
        let oldest = index.saturating_sub(PREVIOUS_VERSION_TTL_ENTRIES);
        while let Some((since, path)) = self.aging.pop(oldest, MAX_PREVIOUS_VERSIONS_BYTES) {
            let Some(versions) = self.past.get_mut(&path) else {
                continue;
            };
            versions.retain(|past| past.until > since);
            if versions.is_empty() {
                self.past.remove(&path);
            }
        }
    }

    fn rename(&mut self, index: u64, from: &FilePath, to: &FilePath, expected: Expected) -> Result<(), FilesRejection> {
        self.check_precondition(from, expected)?;
        if !self.live.contains_key(from) {
            return Err(FilesRejection::Missing(from.clone()));
        }
        if from == to {
            return Ok(());
        }
        let into_itself = || FilesRejection::IntoItself {
            from: from.clone(),
            to: to.clone(),
        };
        if to.is_within(from) {
            return Err(into_itself());
        }
        let moved: Vec<(FilePath, FilePath, Entry)> = self
            .tree(from)
            .map(|(path, live)| {
                let new_path = path.replace_prefix(from, to).ok_or_else(into_itself)?;
                Ok((path.clone(), new_path, live.entry.clone()))
            })
            .collect::<Result<_, FilesRejection>>()?;
        // All entries are removed before any is inserted, because the source and the destination may overlap.
        for (path, ..) in &moved {
            self.retire(index, path);
        }
        self.remove_tree(index, to);
        for (_, new_path, entry) in moved {
            self.insert(index, new_path, entry)?;
        }
        self.set_origin(index, to, Origin::Moved(from.clone()));
        Ok(())
    }

    /// Sets the origin of the entry at `root`. An unchanged entry that is not a directory keeps its version. If it got
    /// this change's version, a later step would treat it as never visible and would not keep it as a previous version.
    fn set_origin(&mut self, index: u64, root: &FilePath, origin: Origin) {
        if let Some(live) = self.live.get_mut(root)
            && (live.version == index || live.entry.is_directory())
        {
            (live.version, live.origin) = (index, origin);
        }
    }
}

fn entries_of(step: &Step) -> Box<dyn Iterator<Item = &Entry> + '_> {
    match step {
        Step::ReplaceTree { entries, .. } | Step::ExtendTree { entries, .. } => {
            Box::new(entries.iter().map(|(_, entry)| entry))
        }
        Step::Put { entry, .. } => Box::new(std::iter::once(entry)),
        Step::Remove { .. } | Step::Rename { .. } => Box::new(std::iter::empty()),
    }
}
