//! Garbage collection: deletes the objects and packs that no version needs.
//!
//! A collection starts a new epoch, and then reads the roots. A later commit consists of objects that those roots reach
//! and of objects that its writer stored or reserved in a valid epoch, so the collection keeps both kinds. It can be
//! interrupted at any point, and several can run at once.
//!
//! The node whose collection has failed retries it in the current epoch. A new epoch for each retry would invalidate
//! the uploads in progress.

use std::collections::HashSet;

use conclave_attempts::oldest_valid_epoch;
use conclave_filesync::{ContentHash, FileSyncError, PACKS_DIR};
use conclave_trees::{ObjectReader, ObjectStore, Tree, mark_reachable};
use futures::FutureExt;

use super::objects::{pack_epoch, pack_path};
use super::{Storage, decode_tree};
use crate::Result;
use crate::pacing::is_pass_due;

fn as_hash(key: &[u8]) -> Option<ContentHash> {
    key.try_into().ok().map(ContentHash)
}

/// Returns whether a collection deletes a pack, after moving any objects out of it.
pub(super) fn is_sparse(used: u64, size: u64) -> bool {
    used < size / 2
}

/// The next step of a collection that has started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CollectionStep {
    /// Deletes and compacts packs, unless a later collection has started.
    Packs { epoch: i64 },
    /// Marks and sweeps objects.
    Objects,
}

impl Storage {
    /// Runs a collection if one is due in the cluster, or else the `remaining` steps of one that has failed.
    pub(super) fn collect_garbage(&self, remaining: &mut Option<CollectionStep>) -> Result<()> {
        let has_failed = remaining.is_some();
        let started = self.query(|| self.store.collection_start())?;
        let epoch = match started {
            Some(epoch) => {
                *remaining = Some(CollectionStep::Packs { epoch });
                epoch
            }
            // The epoch is read again, because a restore of the database may have lowered it.
            None if has_failed => self.query(|| self.store.objects_epoch())?,
            None => return Ok(()),
        };
        let activity = self.query(|| self.store.directory_activity())?;
        if !has_failed && !is_pass_due(&activity, activity.at_last_collection) {
            *remaining = None;
            return Ok(());
        }
        let oldest_valid = oldest_valid_epoch(epoch);
        // A pack is deleted one collection after it became unused. Its readers have finished by then, and a backup
        // never pairs an index that refers to it with a manifest that lacks it. A retry therefore does not repeat the
        // deletion, and postpones the next collection when it may leave packs unused.
        let postpone_if_retry = || match started {
            Some(_) => Ok(()),
            None => self.query(|| self.store.collection_postpone()),
        };
        let mut packs = 0;
        if *remaining == Some(CollectionStep::Packs { epoch }) {
            packs = self.collect_packs(oldest_valid)?;
            *remaining = Some(CollectionStep::Objects);
            postpone_if_retry()?;
        }
        let reachable = self.mark()?;
        postpone_if_retry()?;
        let objects = self.sweep(&reachable, oldest_valid)?;
        self.query(|| self.store.collection_finish(activity.current))?;
        *remaining = None;
        tracing::info!(epoch, objects, packs, "deleted the unused objects of directories");
        Ok(())
    }

    /// Frees at once what the next three regular collections would free. An epoch ends when its writers have finished,
    /// and a writer that takes longer stores its objects again.
    pub(crate) fn collect_now(&self) -> Result<()> {
        let first = self.query(|| self.store.objects_epoch())?;
        let mut epoch = first;
        while oldest_valid_epoch(epoch) <= first {
            self.wait_for_transfers()?;
            self.query(|| self.store.collection_end_epoch(epoch))?;
            let ended = std::mem::replace(&mut epoch, self.query(|| self.store.objects_epoch())?);
            if epoch <= ended {
                return Err(FileSyncError::Unavailable(
                    "the database changed during the collection".into(),
                ));
            }
        }
        let oldest_valid = oldest_valid_epoch(epoch);
        let objects = self.sweep(&self.mark()?, oldest_valid)?;
        // The second pass deletes the packs that the first has compacted.
        let packs = self.collect_packs(oldest_valid)? + self.collect_packs(oldest_valid)?;
        tracing::info!(epoch, objects, packs, "deleted the unused objects of directories early");
        Ok(())
    }

    fn wait_for_transfers(&self) -> Result<()> {
        self.wait(self.files.wait_for_transfers().map(Ok))
    }

    fn mark(&self) -> Result<HashSet<ContentHash>> {
        let roots = self.query(|| self.store.collection_roots())?;
        let roots: Vec<Tree> = roots.iter().map(decode_tree).collect::<Result<_>>()?;
        match mark_reachable(self, roots.clone()) {
            Err(FileSyncError::ContentMissing(_)) => self.mark_despite_damage(roots),
            marked => marked,
        }
    }

    /// Gives up previous versions that cannot be read. If a current one cannot be read, nothing may be deleted.
    fn mark_despite_damage(&self, roots: Vec<Tree>) -> Result<HashSet<ContentHash>> {
        let mut reachable = HashSet::new();
        for head in self.query(|| self.store.directory_heads(None))? {
            let marked = mark_reachable(
                self,
                vec![decode_tree(&head.tree)?, decode_tree(&head.mirror.mirrored)?],
            );
            reachable.extend(marked.inspect_err(|error| {
                tracing::error!(
                    tenant = %head.tenant, deployment = head.id, %error,
                    "failed to read a deployment's directories; no space is freed until it is restored or deleted"
                );
            })?);
        }
        for root in roots {
            match mark_reachable(self, vec![root]) {
                Err(error @ FileSyncError::ContentMissing(_)) => {
                    tracing::warn!(%error, "failed to read a previous version of a directory; discarding it");
                }
                marked => reachable.extend(marked?),
            }
        }
        Ok(reachable)
    }

    /// Deletes unused packs, and moves the objects out of those that are less than half used.
    fn collect_packs(&self, oldest_valid: i64) -> Result<usize> {
        let lineage = self.store.lineage();
        let usage = self.query(|| self.store.packs_usage())?;
        let mut unused = Vec::new();
        let mut sparse = Vec::new();
        for pack in self.files.list(PACKS_DIR).unwrap_or_default() {
            let name = String::from_utf8_lossy(pack.path.name()).into_owned();
            let size = pack.entry.file().map_or(0, |file| file.size);
            match usage.get(&name) {
                None if pack_epoch(&name).is_some_and(|begun| begun < oldest_valid) => unused.push(pack_path(&name)),
                Some(used) if is_sparse(used.unsigned_abs(), size) => sparse.push(name),
                _ => {}
            }
        }
        if !unused.is_empty() {
            // A reader may have looked up an object just before it was moved.
            self.wait_for_transfers()?;
            if !self.is_database_current()? || self.store.lineage() != lineage {
                return Err(FileSyncError::Unavailable(
                    "the database changed during the collection".into(),
                ));
            }
            self.wait(self.files.remove_all(&unused))?;
        }
        // A full disk must not prevent the sweep that frees it. A full disk, lost contents and an outage have their own
        // causes in the status.
        if let Err(error) = sparse.iter().try_for_each(|name| self.repack(name)) {
            tracing::warn!(%error, "failed to compact a pack; retrying in the next collection");
        }
        Ok(unused.len())
    }

    fn repack(&self, name: &str) -> Result<()> {
        let keys = self.query(|| self.store.pack_objects(name))?;
        let hashes: Vec<ContentHash> = keys.iter().filter_map(|key| as_hash(key)).collect();
        self.write(self.read(&hashes)?)
    }

    fn sweep(&self, reachable: &HashSet<ContentHash>, oldest_valid: i64) -> Result<u64> {
        let mut deleted = 0;
        let mut after = Vec::new();
        loop {
            let mut page = self.query(|| self.store.objects_unused(oldest_valid, &after))?;
            let Some(last) = page.last() else {
                return Ok(deleted);
            };
            after.clone_from(last);
            page.retain(|key| as_hash(key).is_none_or(|hash| !reachable.contains(&hash)));
            deleted += self.query(|| self.store.objects_delete(oldest_valid, &page))?;
        }
    }
}
