//! Plans the jobs that bring the tree on disk into line with the manifest.
//!
//! The jobs of one manifest change form a *unit*. A unit waits until all its contents are available locally, and then
//! becomes visible together. Units are applied in Raft log order, but a unit does not wait for the contents of another
//! one. Each path appears once in a plan, with its current entry, so intermediate versions are never written.

use std::collections::{BTreeMap, BTreeSet};

use conclave_cluster_state::files::{Entry, FileEntry, FilePath, LinkTarget, LiveEntry, Manifest, Origin};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// The entries that the tree on disk is known to contain.
pub(crate) type MaterializedTree = OrdMap<FilePath, LiveEntry>;

/// One operation on the disk. Every job is idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Job {
    /// Atomically replaces the entry at `root` with a complete directory tree.
    Tree {
        root: FilePath,
        /// All entries of the new tree, starting with the root.
        entries: Vec<(FilePath, Entry)>,
        /// The files that the existing directory already contains.
        keep: BTreeSet<FilePath>,
    },
    /// Moves an entry without changing it.
    Move { from: FilePath, to: FilePath },
    /// Creates a directory or sets its mode.
    Directory { path: FilePath, mode: u32 },
    /// Writes a file.
    File {
        path: FilePath,
        file: FileEntry,
        /// Whether the content is already on disk, so that only the mode or modification time changes.
        metadata_only: bool,
    },
    /// Creates a symbolic link.
    Link { path: FilePath, target: LinkTarget },
    /// Removes everything at and below the path.
    Remove { root: FilePath },
}

impl Job {
    /// Updates `materialized` to reflect that the job has been applied.
    pub(crate) fn record_applied(&self, materialized: &mut MaterializedTree, manifest: &Manifest) {
        let (removed, added) = match self {
            Self::Tree { root, .. } => (Some(root), Some(root)),
            Self::Move { from, to } => (Some(from), Some(to)),
            Self::Remove { root } => (Some(root), None),
            Self::Directory { path, .. } => {
                if let Some(live) = manifest.get(path) {
                    materialized.insert(path.clone(), live.clone());
                }
                return;
            }
            Self::File { path, .. } | Self::Link { path, .. } => (Some(path), Some(path)),
        };
        if let Some(root) = removed {
            for path in subtree_paths(materialized, root) {
                materialized.remove(&path);
            }
        }
        if let Some(root) = added {
            for (path, live) in manifest.tree(root) {
                materialized.insert(path.clone(), live.clone());
            }
        }
    }

    /// Returns the files whose contents the job needs.
    pub(crate) fn needed_files(&self) -> Vec<&FileEntry> {
        match self {
            Self::Tree { entries, keep, .. } => {
                let to_write = entries.iter().filter(|(path, _)| !keep.contains(path));
                to_write.filter_map(|(_, entry)| entry.file()).collect()
            }
            Self::File {
                file,
                metadata_only: false,
                ..
            } => vec![file],
            _ => Vec::new(),
        }
    }
}

/// The remaining jobs of one manifest change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unit {
    pub(crate) version: u64,
    /// The jobs, in execution order.
    pub(crate) jobs: Vec<Job>,
}

/// The work needed to bring the tree up to date.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Paths whose entry is already correct and differs only in its version.
    pub(crate) unchanged: Vec<(FilePath, LiveEntry)>,
    /// The units, in Raft log order.
    pub(crate) units: Vec<Unit>,
}

fn subtree_paths(materialized: &MaterializedTree, root: &FilePath) -> Vec<FilePath> {
    let (from, to) = root.descendant_range();
    let below = materialized.range(from..to).map(|(path, _)| path.clone());
    materialized
        .contains_key(root)
        .then(|| root.clone())
        .into_iter()
        .chain(below)
        .collect()
}

fn is_materialized(materialized: &MaterializedTree, path: &FilePath, entry: &Entry) -> bool {
    materialized.get(path).is_some_and(|live| live.entry == *entry)
}

/// Computes the plan from the difference between the materialized tree and the manifest.
pub(crate) fn plan(materialized: &MaterializedTree, manifest: &Manifest) -> Plan {
    let mut builder = Builder {
        materialized,
        manifest,
        unchanged: Vec::new(),
        roots: BTreeSet::new(),
        moved: BTreeSet::new(),
        puts: BTreeMap::new(),
        removals: BTreeMap::new(),
    };
    for difference in materialized.diff(manifest.live()) {
        match difference {
            DiffItem::Add(path, new) => builder.put(path, None, new),
            DiffItem::Update {
                old: (path, old),
                new: (_, new),
            } => builder.put(path, Some(old), new),
            DiffItem::Remove(path, _) => builder.remove(path),
        }
    }
    builder.build()
}

/// Resets the version of every incomplete subtree that must be replaced atomically, so that the next plan still
/// replaces it as a whole.
pub(crate) fn invalidate_incomplete_trees(materialized: &mut MaterializedTree, manifest: &Manifest) {
    let mut incomplete = Vec::new();
    for difference in materialized.diff(manifest.live()) {
        let path = match difference {
            DiffItem::Add(path, _) | DiffItem::Remove(path, _) => path,
            DiffItem::Update { new: (path, _), .. } => path,
        };
        let enclosing = path.ancestors().chain([path.clone()]);
        let is_atomic_root = |root: &FilePath| manifest.get(root).is_some_and(|live| live.origin != Origin::Put);
        incomplete.extend(enclosing.into_iter().find(is_atomic_root));
    }
    for root in incomplete {
        if let Some(live) = materialized.get_mut(&root) {
            live.version = 0;
        }
    }
}

struct Builder<'a> {
    materialized: &'a MaterializedTree,
    manifest: &'a Manifest,
    unchanged: Vec<(FilePath, LiveEntry)>,
    /// The roots of subtrees that are replaced atomically.
    roots: BTreeSet<FilePath>,
    /// The source paths of moves.
    moved: BTreeSet<FilePath>,
    puts: BTreeMap<u64, Vec<Job>>,
    /// The paths to remove, each with the version that removed it.
    removals: BTreeMap<FilePath, u64>,
}

impl Builder<'_> {
    /// Returns the outermost subtree containing the path that the manifest has replaced and that is not materialized
    /// yet.
    fn pending_replacement_root(&self, path: &FilePath) -> Option<FilePath> {
        let enclosing = path.ancestors().chain([path.clone()]);
        enclosing.into_iter().find(|root| {
            let Some(live) = self.manifest.get(root) else {
                return false;
            };
            let materialized = self.materialized.get(root).map(|materialized| materialized.version);
            live.entry.is_directory() && live.origin != Origin::Put && materialized != Some(live.version)
        })
    }

    fn put(&mut self, path: &FilePath, old: Option<&LiveEntry>, new: &LiveEntry) {
        if let Some(root) = self.pending_replacement_root(path) {
            self.roots.insert(root);
            return;
        }
        if old.is_some_and(|old| old.entry == new.entry) {
            self.unchanged.push((path.clone(), new.clone()));
            return;
        }
        let job = match (&new.entry, &new.origin) {
            (Entry::Directory { mode }, _) => Job::Directory {
                path: path.clone(),
                mode: *mode,
            },
            (_, Origin::Moved(from)) if self.can_move(from, path) => {
                self.moved.insert(from.clone());
                Job::Move {
                    from: from.clone(),
                    to: path.clone(),
                }
            }
            (Entry::File(file), _) => Job::File {
                path: path.clone(),
                file: file.clone(),
                metadata_only: old
                    .and_then(|old| old.entry.file())
                    .is_some_and(|old| (old.content, old.layout, old.size) == (file.content, file.layout, file.size)),
            },
            (Entry::Symlink { target }, _) => Job::Link {
                path: path.clone(),
                target: target.clone(),
            },
        };
        self.puts.entry(new.version).or_default().push(job);
    }

    fn remove(&mut self, path: &FilePath) {
        if self.pending_replacement_root(path).is_some() {
            return;
        }
        let until = self.manifest.past(path).next_back().map_or(0, |past| past.until);
        // The path is removed together with its outermost removed parent directory.
        let mut top = path.clone();
        while let Some(parent) = top.parent() {
            match self.manifest.get(&parent) {
                Some(live) if live.entry.is_directory() => break,
                // The entry that replaces the directory also removes its contents.
                Some(_) => return,
                None => top = parent,
            }
        }
        let version = self.removals.entry(top).or_default();
        *version = until.max(*version);
    }

    /// Returns whether the materialized entries at `from` are exactly those that the manifest has at `to`.
    fn can_move(&self, from: &FilePath, to: &FilePath) -> bool {
        // The target may already have children, in a directory that was created for them before the directory's own
        // change was applied.
        let is_taken = !subtree_paths(self.materialized, to).is_empty();
        if self.manifest.get(from).is_some() || is_taken || to.is_within(from) {
            return false;
        }
        let parent_exists = to.parent().is_none_or(|parent| {
            let materialized = self.materialized.get(&parent);
            materialized.is_some_and(|live| live.entry.is_directory())
        });
        let source_paths = subtree_paths(self.materialized, from);
        let mut count = 0;
        let all_match = self.manifest.tree(to).all(|(path, live)| {
            count += 1;
            let before = path.replace_prefix(to, from);
            before.is_some_and(|before| is_materialized(self.materialized, &before, &live.entry))
        });
        parent_exists && all_match && count == source_paths.len() && count > 0
    }

    fn tree(&self, root: &FilePath) -> Job {
        let all = self.manifest.tree(root);
        let entries: Vec<(FilePath, Entry)> = all.map(|(path, live)| (path.clone(), live.entry.clone())).collect();
        let kept = entries
            .iter()
            .filter(|(path, entry)| entry.file().is_some() && is_materialized(self.materialized, path, entry));
        Job::Tree {
            root: root.clone(),
            keep: kept.map(|(path, _)| path.clone()).collect(),
            entries,
        }
    }

    fn build(mut self) -> Plan {
        let mut units: BTreeMap<u64, Vec<Job>> = BTreeMap::new();
        for root in &self.roots {
            let Some(live) = self.manifest.get(root) else { continue };
            let job = match &live.origin {
                Origin::Moved(from) if self.can_move(from, root) => {
                    self.moved.insert(from.clone());
                    Job::Move {
                        from: from.clone(),
                        to: root.clone(),
                    }
                }
                _ => self.tree(root),
            };
            units.entry(live.version).or_default().push(job);
        }
        for (version, mut jobs) in std::mem::take(&mut self.puts) {
            // The stable sort puts directories first and keeps parents before children.
            jobs.sort_by_key(|job| !matches!(job, Job::Directory { .. }));
            units.entry(version).or_default().extend(jobs);
        }
        for (root, version) in std::mem::take(&mut self.removals) {
            if self.moved.contains(&root) {
                continue;
            }
            units.entry(version).or_default().push(Job::Remove { root });
        }
        self.replace_invalid_moves(&mut units);
        Plan {
            unchanged: self.unchanged,
            units: units
                .into_iter()
                .map(|(version, jobs)| Unit { version, jobs })
                .collect(),
        }
    }

    /// Replaces the moves that an earlier job invalidates by removing or moving the source, or by creating something at
    /// the target. For such a move, the target is created from its chunks and the source is removed.
    fn replace_invalid_moves(&self, units: &mut BTreeMap<u64, Vec<Job>>) {
        let mut removed = BTreeSet::new();
        let mut created = BTreeSet::new();
        let has_within = |set: &BTreeSet<FilePath>, path: &FilePath| {
            let (after, before) = path.descendant_range();
            set.contains(path) || set.range(after..before).next().is_some()
        };
        for jobs in units.values_mut() {
            let mut source_removals = Vec::new();
            for job in jobs.iter_mut() {
                if let Job::Move { from, to } = job {
                    let is_gone = from.ancestors().any(|path| removed.contains(&path)) || has_within(&removed, from);
                    if is_gone || has_within(&created, to) {
                        source_removals.push(Job::Remove { root: from.clone() });
                        *job = self.created(to);
                    }
                }
                let (removed_path, created_path) = match &*job {
                    Job::Remove { root } => (Some(root), None),
                    Job::Move { from, to } => (Some(from), Some(to)),
                    Job::Tree { root: path, .. } | Job::File { path, .. } | Job::Link { path, .. } => {
                        (Some(path), Some(path))
                    }
                    Job::Directory { path, .. } => (None, Some(path)),
                };
                removed.extend(removed_path.cloned());
                created.extend(created_path.cloned());
            }
            removed.extend(source_removals.iter().filter_map(|job| match job {
                Job::Remove { root } => Some(root.clone()),
                _ => None,
            }));
            jobs.extend(source_removals);
        }
    }

    /// Returns the job that creates the manifest's entry at a path that does not exist yet.
    fn created(&self, path: &FilePath) -> Job {
        match self.manifest.get(path).map(|live| &live.entry) {
            Some(Entry::File(file)) => Job::File {
                path: path.clone(),
                file: file.clone(),
                metadata_only: false,
            },
            Some(Entry::Symlink { target }) => Job::Link {
                path: path.clone(),
                target: target.clone(),
            },
            _ => self.tree(path),
        }
    }
}
