//! Writes samples of the state to the backup repository, and removes objects that no backup needs.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use conclave_cluster_state::ClusterState;
use conclave_cluster_state::files::{ContentHash, FilePath};
use conclave_consensus::Backup;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use super::chunks::{ChunkName, Visitor, walk};
use super::pruning::Pruner;
use super::record::{Change, Position, RecordName};
use super::sampler::{Sample, keys_differ};
use super::{KeptBackups, keys};
use crate::{ArchiveOptions, BackupError, BackupRepository};

/// Number of incremental records between two full records. It bounds the number of requests that a restore needs.
const RECORDS_PER_FULL: usize = 2000;

/// The only writer of a timeline's records. After an error, a new one must be opened.
pub(super) struct Writer {
    options: ArchiveOptions,
    pub(super) repository: BackupRepository,
    system_id: String,
    timeline: u32,
    next_number: u64,
    /// The chunks in the repository.
    chunks: Mutex<HashSet<ChunkName>>,
    /// The last archived sample.
    last: Option<Sample>,
    /// The position up to which that sample is known to have stayed current.
    pub(super) current_until: Option<Position>,
    /// The state whose keys are archived.
    keys: Option<Arc<ClusterState>>,
    /// The number of records since the last full one.
    since_full: usize,
    /// The files whose contents no reachable node had.
    pub(super) missing: Vec<FilePath>,
    /// Called after each chunk that is uploaded.
    on_upload: Box<dyn Fn() + Send + Sync>,
}

fn lock(chunks: &Mutex<HashSet<ChunkName>>) -> MutexGuard<'_, HashSet<ChunkName>> {
    chunks.lock()
}

impl Writer {
    pub(super) async fn open(
        options: ArchiveOptions,
        repository: BackupRepository,
        system_id: &str,
        timeline: u32,
        on_upload: Box<dyn Fn() + Send + Sync>,
    ) -> Result<Self, BackupError> {
        repository.claim(system_id, &(options.owner)()).await?;
        let records = repository.records(system_id).await?;
        let last = records.iter().rfind(|name| name.timeline == timeline);
        Ok(Self {
            options,
            system_id: system_id.to_owned(),
            timeline,
            next_number: last.map_or(0, |name| name.number + 1),
            chunks: Mutex::new(repository.chunks(system_id).await?),
            repository,
            last: None,
            current_until: None,
            keys: None,
            since_full: 0,
            missing: Vec::new(),
            on_upload,
        })
    }

    pub(super) fn last(&self) -> Option<&Sample> {
        self.last.as_ref()
    }

    pub(super) fn has_keys(&self) -> bool {
        self.keys.is_some()
    }

    /// Archives samples, and records that nothing before `complete_until` is missing. File contents are uploaded before
    /// the record that refers to them.
    pub(super) async fn write(&mut self, samples: &[Sample], complete_until: Position) -> Result<(), BackupError> {
        self.repository.claim(&self.system_id, &(self.options.owner)()).await?;
        if let Some(newest) = samples.last() {
            self.write_keys(&newest.state).await?;
        }
        let mut changes = Vec::new();
        for sample in samples {
            match self.last.replace(sample.clone()) {
                None => self.write_full().await?,
                Some(last) => changes.push(Change::between(&last.state, &sample.state, sample.after, sample.until)),
            }
        }
        changes.retain(|change| change.len() > 0);
        let contents = changes.iter().flat_map(Change::contents).collect();
        let missing = walk(contents, &NewFiles(self)).await?;
        self.missing.extend(missing);
        self.put(false, complete_until, changes).await?;
        self.current_until = Some(complete_until);
        if self.since_full >= RECORDS_PER_FULL {
            self.write_full().await?;
        }
        Ok(())
    }

    /// Archives the last sample as a full record, so that a restore needs no earlier record.
    pub(super) async fn write_full(&mut self) -> Result<(), BackupError> {
        let Some(change) = self.upload_all().await? else {
            return Ok(());
        };
        // Like every record, a full one must not be positioned before the record that it follows.
        let until = self
            .current_until
            .filter(|current| current.lsn > change.until.lsn || current.time > change.until.time);
        let until = until.unwrap_or(change.until);
        self.put(true, until, vec![Change { until, ..change }]).await
    }

    /// Fails if keys, records or chunks have disappeared. The next writer then archives those again that a restore of
    /// the latest state needs.
    pub(super) async fn check_archived(&self) -> Result<(), BackupError> {
        let mut records = self.repository.records(&self.system_id).await?;
        let is_superseded = records.last().is_some_and(|name| name.timeline > self.timeline);
        if is_superseded && self.options.database.is_external() {
            return Err(BackupError::other("another cluster has written to the backup target"));
        }
        let needed = self.since_full + 1;
        let first = self.next_number.saturating_sub(needed as u64);
        records.retain(|name| name.timeline == self.timeline && name.number >= first);
        if records.len() < needed || self.lacks_keys().await? || self.lacks_chunks().await? {
            let reason = "archived keys, files or records of files have been deleted from the backup target";
            return Err(BackupError::Other(reason.into()));
        }
        Ok(())
    }

    async fn lacks_keys(&self) -> Result<bool, BackupError> {
        if !self.has_keys() {
            return Ok(false);
        }
        Ok(match keys::newest_keys(&self.repository, &self.system_id).await? {
            Some(name) => self.repository.is_cold(&name).await,
            None => true,
        })
    }

    async fn lacks_chunks(&self) -> Result<bool, BackupError> {
        let stored = self.repository.chunks(&self.system_id).await?;
        Ok(!lock(&self.chunks).is_subset(&stored))
    }

    /// Retries the contents that could not be archived.
    pub(super) async fn retry(&mut self) -> Result<(), BackupError> {
        if !self.missing.is_empty() {
            self.upload_all().await?;
        }
        Ok(())
    }

    async fn upload_all(&mut self) -> Result<Option<Change>, BackupError> {
        let Some(Sample {
            after, until, state, ..
        }) = self.last.clone()
        else {
            return Ok(None);
        };
        let change =
            conclave_runtime::compute(move || Change::between(&ClusterState::default(), &state, after, until)).await;
        let change = change.map_err(|error| BackupError::Other(error.to_string()))?;
        let contents = change.contents().collect();
        self.missing = walk(contents, self).await?;
        Ok(Some(change))
    }

    async fn put(&mut self, is_full: bool, position: Position, changes: Vec<Change>) -> Result<(), BackupError> {
        let name = RecordName {
            timeline: self.timeline,
            number: self.next_number,
            is_full,
            position,
        };
        self.repository.put_record(&self.system_id, &name, changes).await?;
        self.next_number += 1;
        self.since_full = if is_full { 0 } else { self.since_full + 1 };
        Ok(())
    }

    async fn write_keys(&mut self, state: &Arc<ClusterState>) -> Result<(), BackupError> {
        let options = &self.options;
        let is_changed = self.keys.as_ref().is_none_or(|archived| keys_differ(archived, state));
        let Some(passphrase) = self.repository.passphrase().filter(|_| is_changed) else {
            return Ok(());
        };
        let backup = Backup::without_files(&options.identity, &options.consensus, state);
        let order = (self.timeline, self.next_number);
        keys::write(&self.repository, &self.system_id, order, backup, passphrase).await?;
        self.keys = Some(Arc::clone(state));
        Ok(())
    }

    /// Removes the records, keys and chunks that none of the backups needs.
    ///
    /// Only the writer may do this, because it relies on its cached list of the chunks in the repository.
    pub(super) async fn prune(&mut self, backups: &KeptBackups) -> Result<(), BackupError> {
        let repository = &self.repository;
        let system_id = &self.system_id;
        repository.claim(system_id, &(self.options.owner)()).await?;
        let records = repository.records(system_id).await?;
        let (old, kept) = backups.split(&records);
        if old.is_empty() {
            return Ok(());
        }
        let pruner = Pruner { repository, system_id };
        let unused = pruner.unused_chunks(&kept, Vec::new()).await?;
        lock(&self.chunks).retain(|name| !unused.contains(name));
        pruner.remove(unused, &old, &kept).await
    }
}

/// Uploads the chunks that the repository does not have.
impl Visitor for Writer {
    fn visit(&self, hash: ContentHash, is_list: bool) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        Box::pin(async move {
            let name = self.repository.chunk_name(hash);
            let is_archived = lock(&self.chunks).contains(&name);
            if is_archived && !is_list {
                return Ok(Some(Bytes::new()));
            }
            let content = self.options.files.read_chunk(hash).await?;
            if let Some(content) = content.clone().filter(|_| !is_archived) {
                self.repository.put_chunk(&self.system_id, hash, content).await?;
                lock(&self.chunks).insert(name);
                (self.on_upload)();
            }
            Ok(content)
        })
    }
}

/// Uploads the chunks of new files. It reads a listed chunk back before a new file relies on it.
struct NewFiles<'a>(&'a Writer);

impl Visitor for NewFiles<'_> {
    fn visit(&self, hash: ContentHash, is_list: bool) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        Box::pin(async move {
            let writer = self.0;
            let name = writer.repository.chunk_name(hash);
            let is_listed = lock(&writer.chunks).contains(&name);
            if is_listed {
                if let Some(content) = writer.repository.chunk(&writer.system_id, hash).await? {
                    return Ok(Some(content));
                }
                lock(&writer.chunks).remove(&name);
            }
            writer.visit(hash, is_list).await
        })
    }
}
