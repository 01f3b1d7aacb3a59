//! Reads the stamps of a working copy: of all paths, or only of those that its watch suspects.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::os::fd::OwnedFd;

use conclave_cluster_state::files::FilePath;
use conclave_filesync::is_not_found;
use rustix::fs::{AtFlags, RawDir, Stat};
use rustix::io::Errno;

use super::WorkingCopy;
use super::directory::{Directory, Stamp};
use super::plan::LocalChanges;
use super::watch::{ChangeWatch, Suspicion, Watched};
use crate::Result;

/// One pass over a working copy. It owns the watch meanwhile, so that a failed pass discards it.
pub(super) struct Walk<'a> {
    copy: &'a mut WorkingCopy,
    directory: &'a Directory,
    watch: Option<ChangeWatch>,
    found: Vec<(FilePath, Stamp)>,
    /// Beyond this number, which exceeds the quota, only known paths and files are collected. That bounds the memory.
    limit: usize,
    is_truncated: bool,
    known_inodes: Option<HashSet<u64>>,
    hard_links: HashSet<FilePath>,
    excluded: Vec<FilePath>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(copy: &'a mut WorkingCopy, directory: &'a Directory, max_entries: usize) -> Self {
        Self {
            watch: copy.watch.take(),
            limit: max_entries.max(copy.baseline.paths.len()).saturating_add(1),
            copy,
            directory,
            found: Vec::new(),
            is_truncated: false,
            known_inodes: None,
            hard_links: HashSet::new(),
            excluded: Vec::new(),
        }
    }

    /// Compares every path with the baseline.
    pub(super) fn compare_all(mut self) -> Result<LocalChanges> {
        if let Some(watch) = &mut self.watch {
            watch.needs_full_scan = false;
        }
        self.read_below(None)?;
        self.copy.scanned_entries = self.found.len();
        let changes = LocalChanges::between(&self.copy.baseline.paths, self.found);
        if let Some(mut watch) = self.watch {
            watch.hard_links = self.hard_links;
            watch.needs_full_scan |= self.is_truncated;
            watch.finish_scan(changes.paths().cloned());
            self.copy.watch = watch_excluded(watch, self.directory, self.excluded);
        }
        Ok(changes)
    }

    /// Compares the suspected paths with the baseline. Returns `None` if other paths may have changed too.
    pub(super) fn compare_suspects(mut self) -> Result<Option<LocalChanges>> {
        let suspects = self.watch.as_mut().map(|watch| std::mem::take(&mut watch.suspects));
        let suspects = suspects.unwrap_or_default();
        let is_replaced = |path: FilePath| suspects.get(&path) == Some(&Suspicion::Replaced);
        let mut subtrees = Vec::new();
        let mut is_complete = true;
        for (path, suspicion) in &suspects {
            if std::iter::successors(path.parent(), FilePath::parent).any(is_replaced) {
                continue;
            }
            let stamp = self
                .read_path(path)
                .map_err(self.directory.error("inspect", path.as_bytes()))?;
            is_complete &= stamp.is_some() || self.watch.as_ref().is_some_and(|watch| !watch.may_hide_write(path));
            let is_directory = stamp.is_some_and(|stamp| stamp.is_directory());
            if *suspicion == Suspicion::Replaced && is_directory {
                self.read_below(Some(path.clone()))?;
            }
            if *suspicion == Suspicion::Replaced || !is_directory {
                subtrees.push(path);
            }
        }

        let baseline = &self.copy.baseline.paths;
        let mut known = BTreeMap::from_iter(suspects.keys().filter_map(|path| baseline.get_key_value(path)));
        for path in subtrees {
            let (first, end) = path.descendant_range();
            known.extend(baseline.range(first..end));
        }
        let Some(mut watch) = self.watch else { return Ok(None) };
        // A change of a file with several names also changes the others, which no event names.
        let is_reported = |path: &FilePath| suspects.get(path) != Some(&Suspicion::Uncommitted);
        let compared = suspects.keys().chain(known.keys().copied());
        let former_links = compared.filter(|path| watch.hard_links.contains(*path));
        let has_changed_link = former_links.chain(&self.hard_links).any(is_reported);

        let mut changes = None;
        if is_complete && !has_changed_link && !self.is_truncated && !watch.needs_full_scan {
            let found = changes.insert(LocalChanges::between(known, self.found));
            watch.finish_scan(found.paths().cloned());
        }
        self.copy.watch = Some(watch);
        Ok(changes)
    }

    fn read_path(&mut self, path: &FilePath) -> io::Result<Option<Stamp>> {
        let parent = path.parent();
        let opened = match self.directory.open_directory(parent.as_ref()) {
            Err(cause) if is_not_found(&cause) => return Ok(None),
            opened => opened?,
        };
        let collected = self.read_entry(&opened, parent.as_ref(), path.name())?;
        Ok(collected.map(|(_, stamp)| stamp))
    }

    /// Collects everything below a directory, or below the working copy itself for `None`.
    fn read_below(&mut self, root: Option<FilePath>) -> Result<()> {
        let directory = self.directory;
        let mut pending = VecDeque::from([root]);
        while let Some(parent) = pending.pop_front() {
            let failed = || directory.error("list", parent.as_ref().map_or(b"".as_slice(), FilePath::as_bytes));
            let opened = match directory.open_directory(parent.as_ref()) {
                Err(cause) if is_not_found(&cause) => continue,
                opened => opened.map_err(failed())?,
            };
            let watched = Watched::Directory(parent.clone());
            self.watch = self.watch.take().and_then(|watch| watch.with(&opened, watched));
            let collect = |name: &[u8]| {
                if let Some((path, Stamp::Directory { .. })) = self.read_entry(&opened, parent.as_ref(), name)? {
                    pending.push_back(Some(path));
                }
                Ok(())
            };
            list(&opened, collect).map_err(failed())?;
        }
        Ok(())
    }

    /// Collects an entry of an open directory, unless it is gone or is not replicated.
    fn read_entry(
        &mut self,
        opened: &OwnedFd,
        parent: Option<&FilePath>,
        name: &[u8],
    ) -> io::Result<Option<(FilePath, Stamp)>> {
        #[cfg(test)]
        super::tests::STAMPS_READ.with(|count| count.set(count.get() + 1));
        let Some((stat, stamp)) = inspect(opened, name)? else {
            return Ok(None);
        };
        let Some(path) = self.copy.storable_path(parent, name) else {
            if parent.is_none() && stamp.is_directory() {
                self.excluded.extend(FilePath::new(name).ok());
            }
            return Ok(None);
        };
        if self.found.len() >= self.limit && !self.is_known(&path, stamp) {
            self.is_truncated = true;
            return Ok(None);
        }
        if !stamp.is_directory()
            && let Some(watch) = &mut self.watch
        {
            if watch.add_file(opened, &path) {
                return self.read_entry(opened, parent, name);
            }
            if stat.st_nlink > 1 {
                self.hard_links.insert(path.clone());
            }
        }
        self.found.push((path.clone(), stamp));
        Ok(Some((path, stamp)))
    }

    fn is_known(&mut self, path: &FilePath, stamp: Stamp) -> bool {
        let baseline = &self.copy.baseline;
        let inodes = self.known_inodes.get_or_insert_with(|| baseline.file_inodes());
        baseline.paths.contains_key(path) || stamp.file_inode().is_some_and(|inode| inodes.contains(&inode))
    }
}

/// Watches directories that are not replicated, because they may have hard links to files that have no watch of their
/// own. Returns `None` if that fails, which makes the next use scan again.
fn watch_excluded(mut watch: ChangeWatch, directory: &Directory, mut pending: Vec<FilePath>) -> Option<ChangeWatch> {
    // No quota limits these directories.
    const DIRECTORIES_MAX: usize = 1000;
    if watch.has_file_watches() {
        return Some(watch);
    }
    for _ in 0..DIRECTORIES_MAX {
        let Some(parent) = pending.pop() else {
            return Some(watch);
        };
        let opened = directory.open_directory(Some(&parent)).ok()?;
        watch = watch.with(&opened, Watched::ExcludedDirectory)?;
        let collect = |name: &[u8]| {
            if let Some((_, Stamp::Directory { .. })) = inspect(&opened, name)?
                && pending.len() < DIRECTORIES_MAX
            {
                pending.extend(parent.join(name).ok());
            }
            Ok(())
        };
        list(&opened, collect).ok()?;
    }
    None
}

/// Returns the metadata of a file, link or subdirectory, if the name still is one.
fn inspect(directory: &OwnedFd, name: &[u8]) -> io::Result<Option<(Stat, Stamp)>> {
    let stat = match rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(None),
        stat => stat?,
    };
    let stamp = Stamp::of(&stat);
    Ok((stamp != Stamp::Special).then_some((stat, stamp)))
}

/// Passes the names in a directory to `visit`.
fn list(directory: &OwnedFd, mut visit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(32 << 10);
    let mut reader = RawDir::new(directory, buffer.spare_capacity_mut());
    loop {
        let entry = match reader.next() {
            None | Some(Err(Errno::NOENT)) => return Ok(()),
            Some(entry) => entry?,
        };
        let name = entry.file_name();
        if name != c"." && name != c".." {
            visit(name.to_bytes())?;
        }
    }
}
