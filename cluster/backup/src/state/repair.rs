//! Repairs chunks in both directions: in the backup target from the cluster, and in the cluster from the target.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_cluster_state::database::Lsn;
use conclave_cluster_state::files::{ContentHash, FileEntry, FilePath};
use conclave_consensus::Consensus;
use conclave_filesync::{ChunkSource, FileSyncError, IntactCopies, summarize_files};
use conclave_runtime::clock;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::chunks::{ChunkName, ObjectStamp, Visitor, walk};
use super::{RestorePoint, archived_until, state_at};
use crate::{ArchiveOptions, BackupError, BackupRepository, BackupTarget, CheckedTarget, Manifest, Verified};

/// The time within which the state archiver notices deleted records, and writes a full one.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(120);
const RECORDS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Verifies the files of new backups. A later run reads only the objects that the target lists as new or changed.
#[derive(Default)]
pub struct FileVerifier {
    verified: HashMap<ChunkName, ObjectStamp>,
}

impl FileVerifier {
    /// Reads the contents of `files` back, replaces damaged and old chunks from `cluster`, and
    /// marks the backup as verified.
    ///
    /// # Errors
    /// Fails if the target cannot be read or repaired, or if the cluster lacks a damaged chunk too.
    #[expect(clippy::disallowed_methods, reason = "all chunks have been read back")]
    pub async fn verify(
        &mut self,
        repository: &BackupRepository,
        backup: &Manifest,
        files: Vec<(FilePath, FileEntry)>,
        cluster: &dyn ChunkSource,
        _cluster_is_intact: IntactCopies,
    ) -> Result<(), BackupError> {
        let read_back = ReadBack {
            repository,
            system_id: &backup.system_id,
            cluster,
            listed: repository.chunk_stamps(&backup.system_id).await?,
            verified_before: &self.verified,
            verified: Mutex::default(),
            renewal_cutoff: repository.renewal_cutoff(backup).await?,
            renewal_error: Mutex::default(),
        };
        let lost = walk(files, &read_back).await?;
        let renewal_error = read_back.renewal_error.into_inner();
        self.verified = read_back.verified.into_inner();
        // The backup is intact all the same, and a target that forbids overwriting must still be usable.
        if let Some(error) = renewal_error.or(repository.renew_shared_objects(backup).await.err()) {
            tracing::warn!(%error, "failed to rewrite old objects in the backup target; lifecycle rules may apply");
        }
        if !lost.is_empty() {
            let paths: Vec<String> = lost.iter().map(ToString::to_string).collect();
            return Err(incomplete_backup(backup, &summarize_files(&paths)));
        }
        repository.set_verified(backup, &Verified { at: clock::now() }).await
    }
}

/// Returns the error for a backup that lacks the described files.
pub fn incomplete_backup(backup: &Manifest, lost_files: &str) -> BackupError {
    let contents = if backup.has_database() {
        "the database"
    } else {
        "the other files"
    };
    BackupError::Other(format!(
        "backup {} has {contents}, but neither the cluster nor the target has an intact copy of {lost_files}. \
         Restore or delete those files, and create another backup",
        backup.id
    ))
}

/// Returns the files that a restore of the latest archived state needs.
///
/// # Errors
/// Fails if the repository cannot be read, or if its records of the files are damaged.
pub async fn latest_files(
    repository: &BackupRepository,
    system_id: &str,
) -> Result<Vec<(FilePath, FileEntry)>, BackupError> {
    let deadline = Instant::now() + RECORDS_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(files) = read_latest_files(repository, system_id).await? {
            return Ok(files);
        }
        tokio::time::sleep(RECORDS_POLL_INTERVAL).await;
    }
    Err(BackupError::other(
        "the backup target lacks some records of the files; create another backup",
    ))
}

/// Returns `None` if records are missing.
async fn read_latest_files(
    repository: &BackupRepository,
    system_id: &str,
) -> Result<Option<Vec<(FilePath, FileEntry)>>, BackupError> {
    let Some((timeline, end)) = archived_until(repository, system_id).await? else {
        return Ok(None);
    };
    let inventory = repository.listing_with_histories(system_id).await?.inventory;
    let latest = RestorePoint {
        lsn: Lsn(u64::MAX),
        time: None,
    };
    let state = match state_at(repository, &inventory, system_id, timeline, latest).await {
        // The full record that follows the new backup replaces an unreadable one.
        Err(BackupError::Damaged { .. }) => None,
        state => state?,
    };
    let complete = state.filter(|state| state.ends_early_at.is_none_or(|reached| reached >= end));
    Ok(complete.map(|state| state.snapshot.files().collect()))
}

struct ReadBack<'a> {
    repository: &'a BackupRepository,
    system_id: &'a str,
    cluster: &'a dyn ChunkSource,
    listed: HashMap<ChunkName, ObjectStamp>,
    verified_before: &'a HashMap<ChunkName, ObjectStamp>,
    verified: Mutex<HashMap<ChunkName, ObjectStamp>>,
    renewal_cutoff: Option<jiff::Timestamp>,
    renewal_error: Mutex<Option<BackupError>>,
}

impl ReadBack<'_> {
    /// Rewrites a chunk if it is old. Returns whether it tried to.
    async fn renew(&self, hash: ContentHash, modified: jiff::Timestamp) -> Result<bool, BackupError> {
        if Some(modified) >= self.renewal_cutoff || self.renewal_error.lock().is_some() {
            return Ok(false);
        }
        let Some(content) = self.cluster.chunk(hash).await? else {
            return Ok(false);
        };
        if let Err(error) = self.repository.renew_chunk(self.system_id, hash, content).await {
            *self.renewal_error.lock() = Some(error);
        }
        Ok(true)
    }
}

impl Visitor for ReadBack<'_> {
    fn visit(&self, hash: ContentHash, is_list: bool) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        Box::pin(async move {
            let name = self.repository.chunk_name(hash);
            let stamp = self.listed.get(&name);
            let is_unchanged = match stamp {
                Some((_, modified)) => !self.renew(hash, *modified).await? && stamp == self.verified_before.get(&name),
                None => false,
            };
            // The listing does not show that a lifecycle rule has moved an object.
            let archived = if is_unchanged && !is_list && !self.repository.is_chunk_cold(self.system_id, name).await {
                Some(Bytes::new())
            } else {
                self.repository.chunk(self.system_id, hash).await?
            };
            if archived.is_some() {
                self.verified.lock().extend(stamp.map(|stamp| (name, *stamp)));
                return Ok(archived);
            }
            let Some(content) = self.cluster.chunk(hash).await? else {
                return Ok(None);
            };
            self.repository.put_chunk(self.system_id, hash, content).await?;
            self.repository.chunk(self.system_id, hash).await
        })
    }
}

fn read_error(error: BackupError) -> FileSyncError {
    FileSyncError::Remote(error.to_string())
}

/// The chunks of one database in a repository.
pub struct ArchivedChunks {
    pub repository: BackupRepository,
    pub system_id: String,
}

#[async_trait::async_trait]
impl ChunkSource for ArchivedChunks {
    async fn chunk(&self, hash: ContentHash) -> Result<Option<Bytes>, FileSyncError> {
        self.repository.chunk(&self.system_id, hash).await.map_err(read_error)
    }
}

/// The chunks in the target that a running node uses.
pub(crate) struct TargetChunks {
    consensus: Consensus,
    is_database_external: bool,
    checked: CheckedTarget,
    target: BackupTarget,
    /// A restored cluster can read the target before it has claimed it.
    unclaimed: OnceCell<BackupRepository>,
}

impl TargetChunks {
    pub(crate) fn new(options: &ArchiveOptions, checked: CheckedTarget) -> Self {
        Self {
            consensus: options.consensus.clone(),
            is_database_external: options.database.is_external(),
            checked,
            target: options.target.clone(),
            unclaimed: OnceCell::new(),
        }
    }

    async fn repository(&self) -> Result<BackupRepository, BackupError> {
        match self.checked.current() {
            Ok(Some(repository)) => Ok(repository),
            Ok(None) => Err(BackupError::other("the backup target has not been checked yet")),
            Err(BackupError::Claimed { .. }) => self.unclaimed.get_or_try_init(|| self.target.open()).await.cloned(),
            Err(error) => Err(error),
        }
    }
}

#[async_trait::async_trait]
impl ChunkSource for TargetChunks {
    async fn chunk(&self, hash: ContentHash) -> Result<Option<Bytes>, FileSyncError> {
        let system_id = self.consensus.state().borrow().archive_id(self.is_database_external);
        let Some(system_id) = system_id else { return Ok(None) };
        let repository = self.repository().await.map_err(read_error)?;
        repository.chunk(&system_id, hash).await.map_err(read_error)
    }
}

/// The chunks in all targets. An error counts only if no target has the chunk.
pub(crate) struct AnyTarget(pub(crate) Vec<TargetChunks>);

#[async_trait::async_trait]
impl ChunkSource for AnyTarget {
    async fn chunk(&self, hash: ContentHash) -> Result<Option<Bytes>, FileSyncError> {
        let mut result = Ok(None);
        for target in &self.0 {
            match target.chunk(hash).await {
                Ok(Some(content)) => return Ok(Some(content)),
                Ok(None) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }
}
