//! Several working copies that are pulled from one tree, and committed to it together.
//!
//! A file lock lets a manager and its workers take turns. The baseline of a commit is saved before the commit is
//! proposed, so any of them can complete a commit whose outcome was unknown.

use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::time::Duration;

use conclave_attempts::{CommitVerdict, Position, keeps_leftovers};
use conclave_cluster_state::files::FilePath;
use conclave_filesync::FileSyncError;
use uuid::Uuid;

use crate::edit::IMPLIED_DIRECTORY;
use crate::tree::child_path;
use crate::working_copy::Capture;
use crate::{
    Change, Conflicts, Entries, Head, Item, ObjectStore, ObjectWriter, OnConflict, Proposal, Purpose, Quota,
    QuotaExceeded, Repository, Result, Tree, WorkingCopy,
};

/// The longest tick of the clock that file systems take timestamps from. A second write within one tick may leave the
/// stamp unchanged, so files are read no sooner than this after the scan.
const TIMESTAMP_TICK: Duration = Duration::from_millis(10);
/// The number of times that changed files are read before their writers are paused.
const UNPAUSED_READS: usize = 2;

/// Pauses the processes that write to a checkout.
pub trait Pauser {
    /// Runs `work` while they are paused. Fails if they may have run meanwhile.
    fn while_paused(&self, work: &mut dyn FnMut() -> Result<()>) -> Result<()>;
}

/// A request to commit the local changes.
pub struct Commit<'a> {
    /// A result joins the commit only if there is nothing to report before it.
    pub purpose: Purpose,
    /// The limit for each working copy.
    pub quota: Quota,
    pub pauser: &'a dyn Pauser,
}

/// The result of [`Checkout::commit`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CommitReport {
    /// Whether the repository rejected the writer, and nothing was committed.
    pub is_fenced: bool,
    /// Whether the operation's result was part of the commit.
    pub has_result: bool,
    /// The limit that some changes exceeded. A checkpoint then commits nothing, and other commits what fits.
    pub exceeded: Option<QuotaExceeded>,
}

/// The local directories of one tree.
pub struct Checkout {
    /// The working copies, each with its path in the tree.
    copies: Vec<(FilePath, WorkingCopy)>,
    lock_dir: PathBuf,
    node: String,
    warnings: Vec<String>,
    rewritten_bytes: u64,
}

struct LockGuard(File);

impl Drop for LockGuard {
    fn drop(&mut self) {
        // Closing the file is not enough while a forked child still has the descriptor.
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "failed to unlock a checkout");
        }
    }
}

impl Checkout {
    /// Creates the handle without touching the disk. `lock_dir` is a private directory that identifies the checkout.
    pub fn new(copies: Vec<(FilePath, WorkingCopy)>, lock_dir: PathBuf, node: String) -> Self {
        Self {
            copies,
            lock_dir,
            node,
            warnings: Vec::new(),
            rewritten_bytes: 0,
        }
    }

    /// Adds a message to those that [`Self::take_warnings`] returns.
    pub fn add_warning(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// Returns the conflicts and skipped files since the last call, as messages for the directories' user.
    pub fn take_warnings(&mut self) -> Vec<String> {
        const WARNINGS_MAX: usize = 20;
        self.collect_warnings();
        let mut all = std::mem::take(&mut self.warnings);
        if all.len() > WARNINGS_MAX {
            let omitted = all.len() - WARNINGS_MAX;
            all.truncate(WARNINGS_MAX);
            all.push(format!("{omitted} more warnings were omitted"));
        }
        all
    }

    /// Applies the repository's changes while operations may be running. Local changes stay.
    pub fn pull(&mut self, repository: &dyn Repository) -> Result<Head> {
        let _lock = self.open(repository)?;
        let head = repository.head()?;
        // A deposed primary may still serve an old version.
        if !self
            .copies
            .iter()
            .any(|(_, copy)| copy.is_newer_than(head.position.revision))
        {
            self.apply(repository, head, OnConflict::KeepLocal)?;
        }
        Ok(head)
    }

    /// Brings idle directories up to date. `interrupted_in` is the generation of earlier operations that ended without
    /// a commit, if there were any.
    pub fn prepare(&mut self, repository: &dyn Repository, interrupted_in: Option<i64>) -> Result<Head> {
        let _lock = self.open(repository)?;
        let head = repository.head()?;
        let mut is_restored = false;
        for (_, copy) in &mut self.copies {
            is_restored |= copy.note_revision(head.position.revision);
        }
        if is_restored || interrupted_in.is_some() {
            let cleaned = self.clean(repository, head, interrupted_in.filter(|_| !is_restored));
            cleaned.inspect_err(|_| self.unload())?;
        }
        for (path, copy) in &mut self.copies {
            // The changes of an interrupted operation are explained, and were handled above.
            if copy.is_moved && interrupted_in.is_none() {
                let stored = head.tree.subtree(repository, path)?.entries(repository)?;
                copy.reject_local_changes(&stored, "a moved directory had changes that no operation has committed")?;
            } else if copy.is_moved {
                copy.save_baseline()?;
            }
        }
        self.apply(repository, head, OnConflict::RenameLocal)?;
        Ok(head)
    }

    /// Limits the total size of the changed files that a commit stores of each working copy. The smallest come first.
    pub fn set_change_limit(&mut self, bytes: Option<u64>) {
        for (_, copy) in &mut self.copies {
            copy.change_limit = bytes;
        }
    }

    /// Commits a state that all working copies had at one instant.
    pub fn commit(&mut self, repository: &dyn Repository, commit: &Commit<'_>) -> Result<CommitReport> {
        let _lock = self.open(repository)?;
        let report = self.commit_locked(repository, commit);
        if !report.as_ref().is_ok_and(|report| !report.is_fenced) {
            self.unload();
        }
        report
    }

    /// Returns whether the working copy at this path of the tree, or any for `None`, may have uncommitted changes. It
    /// needs neither the lock nor the repository.
    pub fn has_changes(&mut self, only: Option<&FilePath>) -> Result<bool> {
        for (path, copy) in &mut self.copies {
            let is_selected = only.is_none_or(|only| only == path);
            if is_selected && (copy.has_pending_commit() || copy.has_changes()?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `delete` to delete the directories, unless they hold something that exists only here. Returns whether they
    /// were deleted.
    pub fn evict(&mut self, delete: impl FnOnce() -> Result<bool>) -> Result<bool> {
        let _lock = self.lock()?;
        self.copies.iter_mut().for_each(|(_, copy)| copy.forget_watch());
        if self.has_changes(None)? || self.copies.iter().any(|(_, copy)| copy.has_skipped_entries()) || !delete()? {
            return Ok(false);
        }
        self.copies
            .iter_mut()
            .try_for_each(|(_, copy)| copy.delete_baseline())?;
        Ok(true)
    }

    /// Stores those contents and listings of the last synchronized version of which the store has no intact copy.
    pub fn repair_store(&mut self, store: &dyn ObjectStore) -> Result<()> {
        let _lock = self.lock()?;
        let mut writer = ObjectWriter::new(store);
        let mut changes = Vec::new();
        for (root, copy) in &mut self.copies {
            changes.extend(copy.store_again(root, &mut writer)?);
        }
        let conflicts = Conflicts::KeepBoth(&self.node);
        let (tree, _) = Tree::default().apply(&changes, conflicts, &mut writer)?;
        // The root also lists a working copy that has become empty, so that variant is stored too.
        let list_root = |(root, _): &(FilePath, WorkingCopy)| Change {
            path: root.clone(),
            before: None,
            after: Some(IMPLIED_DIRECTORY.into()),
        };
        let roots: Vec<Change> = self.copies.iter().map(list_root).collect();
        tree.apply(&roots, conflicts, &mut writer).map(drop)
    }

    /// Calls `move_away` to move the directories elsewhere, unless they are based on the repository's current version.
    pub fn set_aside_unless_stored(
        &mut self,
        repository: &dyn Repository,
        move_away: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let _lock = self.open(repository)?;
        let head = repository.head()?;
        let mut is_stored = true;
        for (path, copy) in &self.copies {
            let subtree = head.tree.subtree(repository, path);
            is_stored &= match subtree.and_then(|subtree| subtree.entries(repository)) {
                Err(FileSyncError::ContentMissing(_)) => false,
                entries => copy.is_based_on(&entries?),
            };
        }
        if is_stored {
            return Ok(());
        }
        move_away()?;
        self.copies.iter_mut().try_for_each(|(_, copy)| copy.delete_baseline())
    }

    fn lock(&self) -> Result<LockGuard> {
        let failed = || FileSyncError::system("lock", &self.lock_dir);
        std::fs::create_dir_all(&self.lock_dir).map_err(failed())?;
        let directory = File::open(&self.lock_dir).map_err(failed())?;
        match directory.try_lock() {
            Ok(()) => Ok(LockGuard(directory)),
            Err(TryLockError::Error(error)) => Err(failed()(error)),
            Err(TryLockError::WouldBlock) => Err(FileSyncError::Unavailable(format!(
                "another process on {} is synchronizing them",
                self.node
            ))),
        }
    }

    /// Takes the lock, resolves an interrupted commit, and loads the baselines.
    fn open(&mut self, repository: &dyn Repository) -> Result<LockGuard> {
        let lock = self.lock()?;
        for (_, copy) in &mut self.copies {
            if copy.has_pending_commit() {
                copy.resolve_pending_commit(repository.settle()?.last_commit)?;
            }
            copy.open()?;
        }
        Ok(lock)
    }

    fn unload(&mut self) {
        self.copies.iter_mut().for_each(|(_, copy)| copy.unload());
    }

    fn collect_warnings(&mut self) {
        for (_, copy) in &mut self.copies {
            self.warnings.extend(copy.take_warnings());
        }
    }

    /// Returns how much the last commit stored beyond the growth of its files. No quota limits that amount.
    pub fn rewritten_bytes(&self) -> u64 {
        self.rewritten_bytes
    }

    /// Moves local changes away, unless they are leftovers that are still the newest state.
    fn clean(&mut self, repository: &dyn Repository, head: Head, interrupted_in: Option<i64>) -> Result<()> {
        let mut stored: Vec<Entries> = Vec::new();
        let mut has_later_commits = false;
        for (path, copy) in &self.copies {
            let entries = head.tree.subtree(repository, path)?.entries(repository)?;
            has_later_commits |= !copy.is_based_on(&entries);
            stored.push(entries);
        }
        let reason = match interrupted_in {
            Some(generation) if keeps_leftovers(generation, head.generation, has_later_commits) => return Ok(()),
            Some(_) => "an earlier operation ended before its files were replicated, and the directory was used since",
            None => "the local copy is newer than the restored database",
        };
        for ((_, copy), entries) in self.copies.iter_mut().zip(&stored) {
            copy.reject_local_changes(entries, reason)?;
        }
        Ok(())
    }

    fn apply(&mut self, repository: &dyn Repository, head: Head, on_conflict: OnConflict) -> Result<()> {
        for (path, copy) in &mut self.copies {
            if copy.pulled == Some(head.tree) {
                continue;
            }
            let subtree = head.tree.subtree(repository, path)?;
            // An error here only means that the earlier version has been collected.
            let earlier = copy.pulled.take().and_then(|tree| tree.subtree(repository, path).ok());
            if earlier == Some(subtree) || copy.pull(&subtree.entries(repository)?, repository, on_conflict)? {
                copy.pulled = Some(head.tree);
            }
        }
        Ok(())
    }

    fn commit_locked(&mut self, repository: &dyn Repository, commit: &Commit<'_>) -> Result<CommitReport> {
        self.rewritten_bytes = 0;
        let mut captures = Vec::new();
        for (_, copy) in &mut self.copies {
            captures.push(Capture::start(copy, commit.quota)?);
        }
        let mut report = CommitReport::default();
        let mut should_continue = |captures: &[Capture<'_>]| {
            report.exceeded = captures.iter().find_map(Capture::exceeded);
            let is_partial_checkpoint = report.exceeded.is_some() && commit.purpose == Purpose::Checkpoint;
            captures.iter().any(Capture::has_changes) && !is_partial_checkpoint
        };
        if !should_continue(&captures) {
            return Ok(report);
        }
        let head = repository.head()?;
        let mut writer = ObjectWriter::new(repository);
        capture_one_instant(&mut captures, commit.pauser, &mut writer)?;
        if !should_continue(&captures) {
            return Ok(report);
        }

        let finish = |capture: Capture<'_>| capture.has_changes().then(|| capture.finish());
        let captured: Vec<Option<Vec<Change>>> = captures.into_iter().map(finish).collect();
        let id = Uuid::new_v4();
        let mut changes = Vec::new();
        for ((root, copy), captured) in self.copies.iter_mut().zip(captured) {
            let Some(captured) = captured else { continue };
            copy.prepare(id, head.position.revision + i64::from(!captured.is_empty()))?;
            for change in captured {
                let path = child_path(Some(root), change.path.as_bytes())?;
                changes.push(Change { path, ..change });
            }
        }
        if !changes.is_empty() {
            let draft = Draft {
                id,
                changes,
                purpose: &commit.purpose,
            };
            self.propose(repository, head, &draft, &mut writer, &mut report)?;
            let added_bytes = draft.changes.iter().map(growth).sum();
            self.rewritten_bytes = writer.written_bytes.saturating_sub(added_bytes);
        }
        for (_, copy) in &mut self.copies {
            if !report.is_fenced && copy.has_pending_commit() {
                copy.confirm()?;
            }
        }
        Ok(report)
    }

    /// Applies the changes to the current version until no other commit comes first.
    fn propose(
        &mut self,
        repository: &dyn Repository,
        mut head: Head,
        draft: &Draft<'_>,
        writer: &mut ObjectWriter<'_>,
        report: &mut CommitReport,
    ) -> Result<()> {
        self.collect_warnings();
        let epoch = head.position.epoch;
        loop {
            let (tree, conflicts) = head
                .tree
                .apply(&draft.changes, Conflicts::KeepBoth(&self.node), writer)?;
            let has_news = report.exceeded.is_some() || !conflicts.is_empty() || !self.warnings.is_empty();
            let purpose = match draft.purpose {
                Purpose::Result(_) if has_news => Purpose::Final,
                purpose => purpose.clone(),
            };
            let has_result = matches!(purpose, Purpose::Result(_));
            let base = Position { epoch, ..head.position };
            match repository.commit(Proposal {
                id: Some(draft.id),
                base,
                tree,
                purpose,
            })? {
                CommitVerdict::Outdated => head = repository.head()?,
                CommitVerdict::Expired => {
                    return Err(FileSyncError::Unavailable(
                        "the upload outlasted two garbage collections".into(),
                    ));
                }
                CommitVerdict::Fenced => {
                    report.is_fenced = true;
                    return Ok(());
                }
                CommitVerdict::Accepted => {
                    for (_, copy) in &mut self.copies {
                        copy.pulled = (copy.pulled == Some(head.tree) && conflicts.is_empty()).then_some(tree);
                    }
                    self.warnings.extend(conflicts);
                    report.has_result = has_result;
                    return Ok(());
                }
            }
        }
    }
}

fn growth(change: &Change) -> u64 {
    let size = |item: &Option<Item>| item.as_ref().map_or(0, Item::stored_bytes);
    size(&change.after).saturating_sub(size(&change.before))
}

struct Draft<'a> {
    id: Uuid,
    changes: Vec<Change>,
    purpose: &'a Purpose,
}

/// Reads the changes. If two scans agree, the files between them are one state. Otherwise the writers are paused.
fn capture_one_instant(captures: &mut [Capture<'_>], pauser: &dyn Pauser, writer: &mut ObjectWriter<'_>) -> Result<()> {
    for _ in 0..UNPAUSED_READS {
        std::thread::sleep(TIMESTAMP_TICK);
        captures.iter_mut().try_for_each(|capture| capture.store(writer))?;
        let mut is_stable = true;
        for capture in captures.iter_mut() {
            is_stable &= capture.rescan()?;
        }
        if is_stable {
            return Ok(());
        }
    }
    let mut spools = Vec::new();
    pauser.while_paused(&mut || {
        for capture in captures.iter_mut() {
            capture.rescan()?;
            spools.push(capture.spool()?);
        }
        Ok(())
    })?;
    for (capture, spool) in captures.iter_mut().zip(spools) {
        capture.store_spooled(spool, writer)?;
    }
    Ok(())
}
