//! The check that files have intact copies (docs/operations/storage.md#checking-and-repairing).
//!
//! It follows the manifest's files to their chunks, and a [`TreeCheck`] follows the deployments' roots to the packs
//! among those files. Only content that matches its hash counts as a copy.

mod job;
mod repair;

use std::collections::HashSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use conclave_cluster_state::files::{ContentHash, FileEntry, FilePath};
use conclave_consensus::SharedStateLog;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::error::run_blocking;
use crate::reader::ChunkSources;
use crate::store::ChunkStore;
use crate::transfer::BackgroundFetcher;
use crate::{FileSyncError, PACKS_DIR};
use repair::Gaps;
pub(crate) use repair::Repair;

/// The result of checking and repairing all current files of a cluster.
#[derive(Debug)]
pub enum FileIntegrity {
    Intact(IntactCopies),
    /// A summary of the files that have no intact copy.
    Lost(String),
}

/// Proves that a check has found an intact copy of every current file. Only this crate can create it.
#[derive(Debug)]
pub struct IntactCopies(pub(crate) ());

/// A place that may have copies of chunks.
#[tonic::async_trait]
pub trait ChunkSource: Send + Sync {
    /// Returns a verified chunk, or `None` if this place has no intact copy.
    async fn chunk(&self, hash: ContentHash) -> Result<Option<Bytes>, FileSyncError>;
}

/// The effort of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckMode {
    /// Names the files whose chunks have not reached this node. An empty result proves nothing.
    Absent,
    /// Verifies this node's chunks, and repairs them from any other copy.
    Repair,
}

/// The part of the check that knows the directories of deployments.
#[tonic::async_trait]
pub trait TreeCheck: Send + Sync {
    /// Describes each current file of a deployment that has no intact copy on this node.
    async fn damaged_files(&self, mode: CheckMode) -> Result<Vec<String>, FileSyncError>;

    /// Moves the intact objects out of packs that cannot be repaired, and deletes those packs.
    async fn discard_packs(&self, packs: Vec<FilePath>) -> Result<(), FileSyncError>;
}

/// Names the first few of some files, for a message.
pub fn summarize_files(files: &[String]) -> String {
    const MAX_NAMED: usize = 10;
    match files.split_at_checked(MAX_NAMED) {
        Some((named, rest)) if !rest.is_empty() => format!("{} and {} more", named.join(", "), rest.len()),
        _ => files.join(", "),
    }
}

/// The result of checking all current files on one node.
#[derive(Default)]
pub(crate) struct Findings {
    /// The descriptions of the files that have no intact copy.
    pub(crate) files: Vec<String>,
    /// The number of chunks that were damaged or absent, including those that have been repaired.
    pub(crate) found_chunks: usize,
    packs: Vec<FilePath>,
    chunks: HashSet<ContentHash>,
    is_conclusive: bool,
}

impl Findings {
    fn is_empty(&self) -> bool {
        self.files.is_empty() && self.packs.is_empty()
    }
}

#[derive(Default)]
struct CheckState {
    trees: OnceLock<Weak<dyn TreeCheck>>,
    /// Concurrent checks take turns, because a later one finds the chunks verified already.
    turn: tokio::sync::Mutex<()>,
    is_requested: AtomicBool,
    lost_files: AtomicUsize,
    lost_chunks: Mutex<HashSet<ContentHash>>,
}

/// The handle to the check. Cheap to clone.
#[derive(Clone)]
pub struct CopyCheck {
    consensus: SharedStateLog,
    sources: ChunkSources,
    fetcher: BackgroundFetcher,
    state: Arc<CheckState>,
}

impl CopyCheck {
    pub(crate) fn new(consensus: SharedStateLog, sources: ChunkSources, fetcher: BackgroundFetcher) -> Self {
        Self {
            consensus,
            sources,
            fetcher,
            state: Arc::default(),
        }
    }

    /// Includes the directories of deployments in the check. Only the first call has an effect.
    pub fn include_trees(&self, trees: Weak<dyn TreeCheck>) {
        self.state.trees.get_or_init(|| trees);
    }

    /// Sets the source for chunks that no node has.
    pub fn use_backup(&self, backup: Weak<dyn ChunkSource>) {
        *self.sources.backup.lock() = Some(backup);
    }

    /// Makes a check of all files run in the background.
    pub fn request(&self) {
        self.state.is_requested.store(true, Ordering::Relaxed);
    }

    /// Returns the number of files for which the last check found no intact copy.
    pub(crate) fn lost_count(&self) -> usize {
        self.state.lost_files.load(Ordering::Relaxed)
    }

    /// Returns the byte ranges of a file of which this node has no intact copy.
    ///
    /// # Errors
    /// Fails if a repair cannot be stored.
    pub async fn damaged_ranges(
        &self,
        path: &FilePath,
        file: &FileEntry,
        mode: CheckMode,
    ) -> Result<Vec<Range<u64>>, FileSyncError> {
        let mut repair = Repair::new(&self.sources);
        Ok(self.gaps(&mut repair, path, file, mode).await?.ranges)
    }

    /// Returns whether this node and enough peers for a majority have a file intact, as they would after a write.
    ///
    /// # Errors
    /// Fails if a repair cannot be stored.
    pub async fn is_on_majority(&self, path: &FilePath, file: &FileEntry) -> Result<bool, FileSyncError> {
        if !Repair::new(&self.sources).make_intact(path, file).await? {
            return Ok(false);
        }
        let store = self.sources.store.clone();
        let file = file.clone();
        let parts = run_blocking(move || Ok(repair::parts(&store, &file))).await?;
        let hashes: Vec<ContentHash> = parts.into_iter().map(|(hash, _)| hash).collect();
        let peers = &self.sources.peers;
        let mut requests = FuturesUnordered::new();
        let quorum = peers.write_quorum();
        for node in &quorum.peers {
            requests.push(peers.has_intact(*node, &hashes));
        }
        let mut copies = quorum.own_copies;
        while copies < quorum.majority {
            let Some(has_copy) = requests.next().await else {
                return Ok(false);
            };
            copies += usize::from(has_copy);
        }
        Ok(true)
    }

    /// Checks and repairs all current files, and describes those for which no intact copy was found.
    ///
    /// # Errors
    /// Fails if the database is unavailable, or if a repair cannot be stored.
    pub async fn lost_files(&self) -> Result<Vec<String>, FileSyncError> {
        Ok(self.check_cluster().await?.files)
    }

    /// Like [`Self::lost_files`], for a step that needs the proof.
    ///
    /// # Errors
    /// The same as [`Self::lost_files`].
    pub async fn integrity(&self) -> Result<FileIntegrity, FileSyncError> {
        let lost = self.lost_files().await?;
        if lost.is_empty() {
            return Ok(FileIntegrity::Intact(IntactCopies(())));
        }
        Ok(FileIntegrity::Lost(summarize_files(&lost)))
    }

    /// Checks this node. If damage remains, the peers try their resource directories and working copies.
    pub(crate) async fn check_cluster(&self) -> Result<Findings, FileSyncError> {
        let mut findings = self.check_node(CheckMode::Repair).await?;
        self.state.lost_chunks.lock().extend(&findings.chunks);
        if !findings.is_empty() {
            let found_chunks = findings.found_chunks;
            let have_peers_checked = self.sources.peers.request_checks().await;
            findings = self.check_node(CheckMode::Repair).await?;
            findings.found_chunks = found_chunks;
            findings.is_conclusive &= have_peers_checked;
        }
        // A damaged pack would fail every later backup, although no current file needs its damaged part.
        let has_spare_packs = findings.files.is_empty() && !findings.packs.is_empty();
        if has_spare_packs
            && findings.is_conclusive
            && let Some(trees) = self.trees()
        {
            trees.discard_packs(std::mem::take(&mut findings.packs)).await?;
            findings.chunks.clear();
        }
        self.publish(&findings).await;
        Ok(findings)
    }

    async fn publish(&self, findings: &Findings) {
        let count = findings.files.len();
        if self.state.lost_files.swap(count, Ordering::Relaxed) != count && count > 0 {
            let files = summarize_files(&findings.files);
            tracing::error!(count, files, "failed to find an intact copy of some files; retrying");
        }
        if !findings.is_empty() {
            self.request();
        }
        let before = std::mem::replace(&mut *self.state.lost_chunks.lock(), findings.chunks.clone());
        let resolved: Vec<ContentHash> = before.difference(&findings.chunks).copied().collect();
        self.fetcher.cancel(resolved).await;
    }

    pub(crate) async fn check_node(&self, mode: CheckMode) -> Result<Findings, FileSyncError> {
        let _turn = match mode {
            CheckMode::Repair => Some(self.state.turn.lock().await),
            CheckMode::Absent => None,
        };
        let trees = self.trees();
        let mut repair = Repair::new(&self.sources);
        let mut findings = Findings::default();
        for (path, file) in self.current_files() {
            let gaps = self.gaps(&mut repair, &path, &file, mode).await?;
            if gaps.is_empty() || !self.is_current(&path, &file) {
                continue;
            }
            findings.chunks.extend(gaps.chunks);
            if trees.is_some() && path.first_component() == PACKS_DIR.as_bytes() {
                findings.packs.push(path);
            } else {
                findings.files.push(path.to_string());
            }
        }
        if let Some(trees) = trees {
            let mut of_deployments = trees.damaged_files(mode).await?;
            of_deployments.append(&mut findings.files);
            findings.files = of_deployments;
        }
        findings.found_chunks = repair.found.len();
        findings.is_conclusive = repair.is_conclusive();
        Ok(findings)
    }

    async fn gaps(
        &self,
        repair: &mut Repair<'_>,
        path: &FilePath,
        file: &FileEntry,
        mode: CheckMode,
    ) -> Result<Gaps, FileSyncError> {
        match mode {
            CheckMode::Absent => Gaps::find(&self.sources.store, file, ChunkStore::has).await,
            CheckMode::Repair => repair.remaining_gaps(path, file).await,
        }
    }

    fn trees(&self) -> Option<Arc<dyn TreeCheck>> {
        self.state.trees.get().and_then(Weak::upgrade)
    }

    /// Returns the regular files of this node's manifest.
    pub fn current_files(&self) -> Vec<(FilePath, FileEntry)> {
        let state = self.consensus.state().borrow().clone();
        let entries = state.files().live().iter();
        entries
            .filter_map(|(path, live)| Some((path.clone(), live.entry.file()?.clone())))
            .collect()
    }

    fn is_current(&self, path: &FilePath, file: &FileEntry) -> bool {
        let state = self.consensus.state().borrow().clone();
        state
            .files()
            .get(path)
            .is_some_and(|live| live.entry.file() == Some(file))
    }
}

#[tonic::async_trait]
impl ChunkSource for CopyCheck {
    async fn chunk(&self, hash: ContentHash) -> Result<Option<Bytes>, FileSyncError> {
        self.sources.load(hash).await
    }
}
