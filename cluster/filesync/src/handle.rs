//! [`FileSync`], the API through which the rest of the manager reads and writes resource files.

use std::collections::HashMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_cluster_state::files::{
    Entry, Expected, FileEntry, FilePath, LiveEntry, Manifest, Modified, PreviousVersion, Step,
};
use conclave_cluster_state::{ClusterState, Interest};
use conclave_consensus::SharedStateLog;
use conclave_net::{NodeIdentity, ServerTls, serve};
use conclave_proto::files::contents_server::ContentsServer;
use conclave_proto::files::operator_server::OperatorServer;
use conclave_runtime::{RESERVE_BYTES, Tasks, clock};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc, watch};

use crate::FileSyncError;
use crate::chunk_cache::ChunkCache;
use crate::copies::{CopyCheck, Repair};
use crate::error::parse_path;
use crate::ingest::{
    chunking_error, collect_entries, commit, file_entry, ingest, put_step, replace_tree_step, restore_metadata,
    total_file_size,
};
use crate::maintenance::Maintenance;
use crate::namespace::Namespace;
use crate::operator::OperatorService;
use crate::publish::Publisher;
use crate::reader::{ChunkSources, FileReader};
use crate::reconciler::Reconciler;
use crate::scrub_schedule::ScrubSchedule;
use crate::space::{SpaceBudget, is_retained};
use crate::status::{FilesDetails, ScrubReport};
use crate::store::ChunkStore;
use crate::transfer::{BackgroundFetcher, ChunkReplicator, ChunkService, MESSAGE_BYTES_MAX, MembershipCheck, Peers};
use crate::tree::{Root, TreeStatePaths, restrict_to_owner};

/// Maximum time that a write waits for this node's own tree to apply it.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the reconciler's command queue.
const COMMAND_QUEUE_CAPACITY: usize = 64;

/// Stores the content of the file at a path.
type StoreContent<'a> = dyn FnMut(&FilePath, &mut dyn Read) -> Result<(), FileSyncError> + 'a;

/// Options for [`FileSync::start`].
pub struct FileSyncOptions {
    /// The node's data directory, which contains `files/` and `resources/`.
    pub data_dir: PathBuf,
    /// The node's TLS identity.
    pub identity: NodeIdentity,
    /// A listener bound to port 22000 of the node's address.
    pub listener: TcpListener,
}

/// A manifest entry with its path and version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    pub path: FilePath,
    pub entry: Entry,
    /// The manifest version that wrote the entry.
    pub version: u64,
}

impl Listing {
    fn of(path: &FilePath, live: &LiveEntry) -> Self {
        Self {
            path: path.clone(),
            entry: live.entry.clone(),
            version: live.version,
        }
    }
}

/// The entries of a subtree at one point in time. [`FileSync::restore_trees`] restores them.
#[derive(Clone)]
pub struct SavedTree {
    /// The pinned state, which protects the contents.
    state: Arc<ClusterState>,
    root: FilePath,
    version: Option<u64>,
    entries: Vec<(FilePath, Entry)>,
}

impl SavedTree {
    /// Returns the precondition that holds if the subtree's root has not changed since it was saved.
    pub fn expected(&self) -> Expected {
        self.version.map_or(Expected::Nothing, Expected::Version)
    }
}

/// A handle to the replicated resource files. Cheap to clone.
#[derive(Clone)]
pub struct FileSync {
    consensus: SharedStateLog,
    pub(crate) sources: ChunkSources,
    fetcher: BackgroundFetcher,
    pub(crate) maintenance: Maintenance,
    status: Arc<watch::Sender<FilesDetails>>,
    root: PathBuf,
    tasks: Tasks,
    /// The start of the last successful linearizable read of [`Self::catch_up`].
    last_read: Arc<Mutex<Option<Instant>>>,
    namespace: Arc<OnceLock<Weak<dyn Namespace>>>,
    pub(crate) space_budget: Arc<OnceLock<Weak<dyn SpaceBudget>>>,
}

impl FileSync {
    /// Starts serving peers and reconciling the tree with the manifest.
    ///
    /// # Errors
    /// When the directories or the identity cannot be used.
    pub fn start(options: FileSyncOptions, consensus: SharedStateLog, tasks: &Tasks) -> Result<Self, FileSyncError> {
        let dir = options.data_dir.join("files");
        std::fs::create_dir_all(&dir).map_err(FileSyncError::system("create", &dir))?;
        restrict_to_owner(&dir)?;
        let store = ChunkStore::open(&dir, RESERVE_BYTES)?;
        let root = Root::new(options.data_dir.join("resources"), &dir);
        // The directory may be absent, for example if its disk is not mounted.
        if root.path().exists() {
            restrict_to_owner(root.path())?;
        }
        let peers = Peers::new(consensus.clone(), &options.identity)?;
        let fetcher = BackgroundFetcher::start(&store, &peers, tasks);
        let cache = ChunkCache::default();
        let (commands, command_receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let (status, _) = watch::channel(FilesDetails::default());
        let (disk, disk_receiver) = watch::channel(None);
        let sources = ChunkSources {
            store: store.clone(),
            cache: cache.clone(),
            peers: peers.clone(),
            disk: disk_receiver.clone(),
            backup: Arc::default(),
        };
        let copies = CopyCheck::new(consensus.clone(), sources.clone(), fetcher.clone());
        copies.start_job(tasks);
        let maintenance = Maintenance {
            copies,
            sources: sources.clone(),
            consensus: consensus.clone(),
            store: store.clone(),
            fetcher: fetcher.clone(),
            disk: disk_receiver,
            status: status.subscribe(),
            commands: commands.clone(),
            scrub_lock: Arc::default(),
            scrub_schedule: ScrubSchedule::new(&dir),
        };
        let files = Self {
            consensus: consensus.clone(),
            sources,
            fetcher: fetcher.clone(),
            maintenance: maintenance.clone(),
            status: Arc::new(status.clone()),
            root: root.path().to_owned(),
            tasks: tasks.clone(),
            last_read: Arc::default(),
            namespace: Arc::default(),
            space_budget: Arc::default(),
        };
        let members = MembershipCheck(consensus.clone());
        let contents = ChunkService {
            members: members.clone(),
            store: store.clone(),
            tasks: tasks.clone(),
        };
        let contents = ContentsServer::new(contents)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let operator = OperatorService {
            members,
            files: files.clone(),
        };
        let router = tonic::service::Routes::new(contents).add_service(OperatorServer::new(operator));
        let tls = ServerTls::for_peers(&options.identity)?;
        serve(tasks, "files", options.listener, tls, router.into_axum_router());
        let reconciler = Reconciler {
            consensus: consensus.clone(),
            store: store.clone(),
            fetcher,
            publisher: Publisher {
                consensus: consensus.clone(),
                store,
                peers,
                tasks: tasks.clone(),
            },
            root,
            state_paths: TreeStatePaths {
                quarantine: dir.join("quarantine"),
                unsynced: dir.join("unsynced"),
            },
            applied_version_file: dir.join("last-shown"),
            status,
            disk,
            commands: command_receiver,
            command_sender: commands,
            tasks: tasks.clone(),
        };
        tasks.spawn_event_loop("file tree", reconciler.run());
        tasks.spawn("chunk cache", cache.evict_idle(tasks.shutdown()));
        maintenance.start_job(tasks);
        Ok(files)
    }

    /// Replaces everything at and below `root` with the contents of `dir`, in one change on all nodes. Returns once the
    /// contents are on a majority of the nodes, the change is committed, and this node's tree has applied it.
    ///
    /// # Errors
    /// [`FileSyncError::TooFewCopies`] if no majority is available. Nothing is changed in that case.
    pub async fn put_tree(&self, root: impl AsRef<[u8]>, dir: &Path) -> Result<u64, FileSyncError> {
        self.put_trees(vec![(root.as_ref().to_vec(), dir.to_owned(), Expected::Anything)])
            .await
    }

    /// Replaces several subtrees or files in one change, like [`Self::put_tree`]. Each has a precondition on its root.
    /// Returns the new manifest version.
    ///
    /// # Errors
    /// [`FileSyncError::Conflict`] if a precondition fails, and the errors of [`Self::put_tree`]. Nothing is changed in
    /// these cases.
    pub async fn put_trees(&self, trees: Vec<(Vec<u8>, PathBuf, Expected)>) -> Result<u64, FileSyncError> {
        self.put_unpacked_trees(trees, HashMap::new()).await
    }

    /// Works like [`Self::put_trees`], but takes the modes and times that an archive has lost from `originals`.
    ///
    /// # Errors
    /// The errors of [`Self::put_trees`].
    #[tracing::instrument(name = "put_trees", skip_all, fields(trees = trees.len(), first_path = ?first_root(&trees)))]
    pub async fn put_unpacked_trees(
        &self,
        trees: Vec<(Vec<u8>, PathBuf, Expected)>,
        originals: HashMap<FilePath, Entry>,
    ) -> Result<u64, FileSyncError> {
        let replicator = self.replicator();
        let store = self.sources.store.clone();
        let tree = self.root.clone();
        let steps = ingest(replicator, move |feeder| {
            let sizes = trees.iter().map(|(_, dir, _)| total_file_size(dir));
            let bytes = sizes.sum::<Result<u64, _>>()?;
            store.check_file_space(&tree, bytes, bytes)?;
            let step = |(root, dir, expected): (Vec<u8>, PathBuf, Expected)| {
                let mut entries = collect_entries(feeder, &dir, &parse_path(&root)?)?;
                for (path, entry) in &mut entries {
                    if let Some(original) = originals.get(path) {
                        restore_metadata(entry, original);
                    }
                }
                replace_tree_step(&root, entries, expected)
            };
            trees.into_iter().map(step).collect::<Result<Vec<_>, _>>()
        });
        let (steps, _leases) = steps.await?;
        self.commit_and_wait(steps).await
    }

    /// Checks that this node has disk space for a file of this size, both as chunks and in the tree, on top of the
    /// reserve for Raft and the database. A caller that knows the size in advance checks before it receives the file.
    ///
    /// # Errors
    /// [`FileSyncError::DiskFull`]
    pub fn check_file_space(&self, bytes: u64) -> Result<(), FileSyncError> {
        self.sources.store.check_file_space(&self.root, bytes, bytes)
    }

    /// Checks disk space like [`Self::check_file_space`], but also counts the temporary copy of an upload in the data
    /// directory.
    ///
    /// # Errors
    /// [`FileSyncError::DiskFull`]
    pub fn check_upload_space(&self, bytes: u64) -> Result<(), FileSyncError> {
        self.sources
            .store
            .check_file_space(&self.root, bytes.saturating_mul(2), bytes)
    }

    /// Stores one file and returns the new manifest version.
    ///
    /// # Errors
    /// [`FileSyncError::Conflict`] if the precondition `expected` fails. Nothing is changed in that case.
    #[tracing::instrument(name = "put_file", skip_all, fields(path = ?String::from_utf8_lossy(path.as_ref())))]
    pub async fn put_file(
        &self,
        path: impl AsRef<[u8]>,
        source: impl Read + Send + 'static,
        mode: u32,
        modified: Option<Modified>,
        expected: Expected,
    ) -> Result<u64, FileSyncError> {
        let path = parse_path(path)?;
        let modified = modified.unwrap_or_else(now);
        let replicator = self.replicator();
        let name = path.clone();
        let chunked = ingest(replicator, move |feeder| {
            feeder.add_file(source).map_err(|error| chunking_error(&name, error))
        });
        let (chunked, _leases) = chunked.await?;
        let entry = Entry::File(file_entry(chunked, mode, modified));
        self.commit_and_wait(vec![put_step(path, entry, expected)]).await
    }

    /// Removes everything at and below `root`.
    ///
    /// # Errors
    /// When the change cannot be committed.
    pub async fn remove(&self, root: impl AsRef<[u8]>) -> Result<u64, FileSyncError> {
        self.remove_if(root, Expected::Anything).await
    }

    /// Removes several trees in one change.
    ///
    /// # Errors
    /// When the change cannot be committed.
    pub async fn remove_all(&self, roots: &[String]) -> Result<u64, FileSyncError> {
        let removals = Vec::from_iter(roots.iter().map(|root| (root, Expected::Anything)));
        self.remove_all_if(removals).await
    }

    /// Removes everything at and below `root` if the precondition `expected` holds.
    ///
    /// # Errors
    /// [`FileSyncError::Conflict`] if the precondition fails.
    pub async fn remove_if(&self, root: impl AsRef<[u8]>, expected: Expected) -> Result<u64, FileSyncError> {
        self.remove_all_if(vec![(root, expected)]).await
    }

    /// Removes several trees in one change, each with its own precondition.
    ///
    /// # Errors
    /// [`FileSyncError::Conflict`] if a precondition fails. Nothing is changed in that case.
    pub async fn remove_all_if(&self, removals: Vec<(impl AsRef<[u8]>, Expected)>) -> Result<u64, FileSyncError> {
        let mut steps = Vec::new();
        for (root, expected) in removals {
            let root = parse_path(root)?;
            steps.push(Step::Remove { root, expected });
        }
        self.commit_and_wait(steps).await
    }

    /// Renames a file or a subtree without transferring any content.
    ///
    /// # Errors
    /// [`FileSyncError::Conflict`] if the source does not exist or cannot have the new name.
    pub async fn rename(&self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Result<u64, FileSyncError> {
        let from = parse_path(from)?;
        let to = parse_path(to)?;
        let expected = Expected::Anything;
        self.commit_and_wait(vec![Step::Rename { from, to, expected }]).await
    }

    /// Returns the current entries of a subtree, so that the caller can restore them later. The result has no entries
    /// if the path does not exist.
    ///
    /// # Errors
    /// [`FileSyncError::Path`] if the path is invalid.
    pub fn save_tree(&self, root: impl AsRef<[u8]>) -> Result<SavedTree, FileSyncError> {
        let root = parse_path(root)?;
        let state = self.consensus.state().borrow().clone();
        self.pin_files(&state);
        let tree = state.files().tree(&root);
        Ok(SavedTree {
            state: Arc::clone(&state),
            version: state.files().get(&root).map(|live| live.version),
            entries: tree.map(|(path, live)| (path.clone(), live.entry.clone())).collect(),
            root,
        })
    }

    /// Restores saved subtrees in one change. Each has a precondition on its current state.
    ///
    /// # Errors
    /// [`FileSyncError::Conflict`] if a precondition fails. Nothing is changed in that case.
    pub async fn restore_trees(&self, trees: Vec<(SavedTree, Expected)>) -> Result<u64, FileSyncError> {
        let _pinned = Vec::from_iter(trees.iter().map(|(tree, _)| Arc::clone(&tree.state)));
        let step = |(tree, expected): (SavedTree, Expected)| match tree.version {
            None => Step::Remove {
                root: tree.root,
                expected,
            },
            Some(_) => Step::ReplaceTree {
                root: tree.root,
                entries: tree.entries,
                expected,
            },
        };
        self.commit_and_wait(trees.into_iter().map(step).collect()).await
    }

    /// Returns the previous versions of a path, oldest first.
    ///
    /// # Errors
    /// [`FileSyncError::Path`] if the path is invalid.
    pub fn versions(&self, path: impl AsRef<[u8]>) -> Result<Vec<PreviousVersion>, FileSyncError> {
        let path = parse_path(path)?;
        let state = self.consensus.state().borrow().clone();
        let mut versions = Vec::from_iter(state.files().past(&path).cloned());
        versions.retain(|past| is_retained(&path, past));
        Ok(versions)
    }

    /// Restores a previous version of a path, by default the most recent one. The current version becomes a previous
    /// version.
    ///
    /// # Errors
    /// [`FileSyncError::NotFound`] if the version is not retained.
    pub async fn restore(&self, path: impl AsRef<[u8]>, version: Option<u64>) -> Result<u64, FileSyncError> {
        let file_path = parse_path(path)?;
        let past = self
            .versions(&file_path)?
            .into_iter()
            .rfind(|past| version.is_none_or(|version| past.version == version));
        let past = past.ok_or_else(|| match version {
            Some(version) => FileSyncError::NotFound(format!("{file_path} of version {version}")),
            None => FileSyncError::NotFound(format!("{file_path} in a previous version")),
        })?;
        // The reader's lease keeps the chunks if the version is released before the commit.
        let _reader = match past.entry.file() {
            Some(file) => Some(self.open_entry(&file_path, file, past.version).await?),
            None => None,
        };
        if let Some(file) = past.entry.file()
            && !Repair::new(&self.sources).make_intact(&file_path, file).await?
        {
            return Err(FileSyncError::ContentMissing(format!(
                "{file_path} of version {}",
                past.version
            )));
        }
        self.commit_and_wait(vec![put_step(file_path, past.entry, Expected::Anything)])
            .await
    }

    /// Commits the steps and waits, up to `LOCAL_APPLY_TIMEOUT`, until this node's tree has applied them.
    pub(crate) async fn commit_and_wait(&self, steps: Vec<Step>) -> Result<u64, FileSyncError> {
        let version = commit(&self.consensus, steps).await?;
        let mut status = self.status.subscribe();
        let applied = status.wait_for(|status| status.seen >= version && !status.waiting.contains(&version));
        // A timeout is not an error, because the change is committed and durable. The status reports a tree that lags.
        let _applied_or_elapsed = tokio::time::timeout(LOCAL_APPLY_TIMEOUT, applied).await;
        Ok(version)
    }

    /// Waits until this node's tree has applied every change that any node acknowledged before this call.
    ///
    /// # Errors
    /// [`FileSyncError::Remote`] if the tree still lags after `timeout`, or no majority is reachable.
    pub async fn barrier(&self, timeout: Duration) -> Result<(), FileSyncError> {
        let timed_out =
            || FileSyncError::Remote("this node's files are not up to date; try again, or use another node".into());
        let wait = async {
            let version = self.consensus.linearizable().await?.files().version();
            let mut status = self.status.subscribe();
            let applied = status.wait_for(|status| status.applied >= version).await;
            applied.map(drop).map_err(|_| FileSyncError::Interrupted)
        };
        tokio::time::timeout(timeout, wait).await.map_err(|_| timed_out())?
    }

    /// Waits until this node's manifest has every change that any node has acknowledged. The contents may still be in
    /// transit; readers fetch them from peers.
    ///
    /// # Errors
    /// [`FileSyncError::Consensus`] when no leader responds.
    pub async fn catch_up(&self) -> Result<(), FileSyncError> {
        let called = Instant::now();
        let mut last_read = self.last_read.lock().await;
        // Concurrent callers share a read, but only one that started after their call.
        if last_read.is_some_and(|started| started > called) {
            return Ok(());
        }
        let started = Instant::now();
        let version = self.consensus.linearizable().await?.files().version();
        self.wait_applied(version).await?;
        *last_read = Some(started);
        Ok(())
    }

    /// Waits until this node's manifest has reached a version that is known to be committed.
    async fn wait_applied(&self, version: u64) -> Result<(), FileSyncError> {
        let mut state = self.consensus.subscribe(Interest::Files);
        let applied = state.wait_for(|state| state.files().version() >= version);
        match self.tasks.shutdown().run_until(applied).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(_)) | None => Err(FileSyncError::Interrupted),
        }
    }

    /// Returns this node's manifest.
    pub fn manifest(&self) -> Manifest {
        self.consensus.state().borrow().files().clone()
    }

    /// Makes `conclave files` serve a namespace that includes more than the manifest. Only the first call has an
    /// effect.
    pub fn serve_namespace(&self, namespace: Weak<dyn Namespace>) {
        self.namespace.get_or_init(|| namespace);
    }

    pub(crate) fn namespace(&self) -> Arc<dyn Namespace> {
        let extended = self.namespace.get().and_then(Weak::upgrade);
        extended.unwrap_or_else(|| Arc::new(self.clone()))
    }

    /// Stores the files that `build` passes to its argument on a majority, and commits the steps that it returns.
    /// `build` runs on a blocking thread.
    ///
    /// # Errors
    /// [`FileSyncError::Conflict`] if a precondition fails. Nothing is changed in that case.
    pub async fn change<F>(&self, build: F) -> Result<u64, FileSyncError>
    where
        F: FnOnce(&mut StoreContent<'_>) -> Result<Vec<Step>, FileSyncError> + Send + 'static,
    {
        let ingesting = ingest(self.replicator(), move |batcher| {
            build(&mut |path, source| {
                let added = batcher.add_file(source);
                added.map(drop).map_err(|error| chunking_error(path, error))
            })
        });
        let (steps, _leases) = ingesting.await?;
        let version = commit(&self.consensus, steps).await?;
        self.wait_applied(version).await?;
        Ok(version)
    }

    /// Returns the check that files have intact copies.
    pub fn copies(&self) -> &CopyCheck {
        &self.maintenance.copies
    }

    /// Returns the log that holds the manifest.
    pub fn consensus(&self) -> &SharedStateLog {
        &self.consensus
    }

    /// Starts a transfer of new chunks to a majority of the nodes.
    pub(crate) fn replicator(&self) -> ChunkReplicator {
        ChunkReplicator::start(&self.sources.store, &self.sources.peers, &self.tasks)
    }

    /// Returns the entry at a path in this node's manifest.
    pub fn entry(&self, path: impl AsRef<[u8]>) -> Option<Listing> {
        let path = parse_path(path).ok()?;
        let state = self.consensus.state();
        let state = state.borrow();
        state.files().get(&path).map(|live| Listing::of(&path, live))
    }

    /// Returns the direct children of a directory, sorted by name. An empty path lists the root of the tree. Returns
    /// `None` if the path is not a directory.
    pub fn list(&self, dir: impl AsRef<[u8]>) -> Option<Vec<Listing>> {
        let state = self.consensus.state();
        let state = state.borrow();
        let files = state.files();
        let dir = match dir.as_ref() {
            b"" => None,
            path => Some(parse_path(path).ok()?),
        };
        if let Some(dir) = &dir
            && !files.get(dir)?.entry.is_directory()
        {
            return None;
        }
        let children = files.children(dir.as_ref()).into_iter();
        Some(children.map(|(path, live)| Listing::of(path, live)).collect())
    }

    /// Opens a file for reading. The reader fetches missing chunks from a peer.
    ///
    /// # Errors
    /// [`FileSyncError::NotFound`] if the manifest has no such file.
    pub async fn open(&self, path: impl AsRef<[u8]>) -> Result<FileReader, FileSyncError> {
        let not_found = || FileSyncError::NotFound(String::from_utf8_lossy(path.as_ref()).into_owned());
        let listing = self.entry(path.as_ref()).ok_or_else(not_found)?;
        let Entry::File(file) = listing.entry else {
            return Err(not_found());
        };
        FileReader::open(listing.path.to_string(), file, listing.version, &self.sources).await
    }

    /// Opens a file that was listed earlier, even if it has been replaced since, as long as its chunks remain.
    ///
    /// # Errors
    /// [`FileSyncError::ContentMissing`] when no reachable node has the content.
    pub async fn open_entry(
        &self,
        path: &FilePath,
        entry: &FileEntry,
        version: u64,
    ) -> Result<FileReader, FileSyncError> {
        FileReader::open(path.to_string(), entry.clone(), version, &self.sources).await
    }

    /// Returns one chunk from this node or a peer, or `None` if no reachable node has it.
    ///
    /// # Errors
    /// When this node is stopping.
    pub async fn read_chunk(&self, hash: crate::ContentHash) -> Result<Option<Bytes>, FileSyncError> {
        self.sources.load(hash).await
    }

    /// Opens a specific version of a file, either a previous one or the current one.
    ///
    /// # Errors
    /// [`FileSyncError::NotFound`] if the version is not retained.
    pub async fn open_version(&self, path: impl AsRef<[u8]>, version: u64) -> Result<FileReader, FileSyncError> {
        let file_path = parse_path(path)?;
        let current = self
            .entry(&file_path)
            .map(|matching| (matching.version, matching.entry));
        let past = self
            .versions(&file_path)?
            .into_iter()
            .map(|past| (past.version, past.entry));
        let matching = past.chain(current).find(|(candidate, _)| *candidate == version);
        match matching {
            Some((_, Entry::File(file))) => FileReader::open(file_path.to_string(), file, version, &self.sources).await,
            _ => Err(FileSyncError::NotFound(format!("{file_path} of version {version}"))),
        }
    }

    /// Reads a file into memory. Use this only for files that are known to be small; [`Self::open`] streams.
    ///
    /// # Errors
    /// The errors of [`Self::open`], and [`FileSyncError::Rejected`] for a file larger than 256 MiB.
    pub async fn read(&self, path: impl AsRef<[u8]>) -> Result<Bytes, FileSyncError> {
        self.open(path).await?.read_to_end().await
    }

    /// Returns the hash of a file's content in hexadecimal, or `None` if the path is not a file.
    pub fn content_hash_hex(&self, path: impl AsRef<[u8]>) -> Option<String> {
        let listing = self.entry(path)?;
        listing.entry.file().map(|file| file.content.to_string())
    }

    /// Returns the replication status of this node.
    pub fn status(&self) -> FilesDetails {
        let mut status = self.status.borrow().clone();
        (status.missing_chunks, status.missing_bytes) = self.fetcher.backlog();
        (status.chunks, status.chunk_bytes) = self.sources.store.totals();
        status.damaged = self.sources.store.damaged_count();
        status.lost = self.copies().lost_count();
        let counters = &self.sources.peers.counters;
        status.wrong_from_peers = counters.corrupt.load(Ordering::Relaxed);
        status.bytes_received = counters.bytes_received.load(Ordering::Relaxed);
        status.bytes_sent = counters.bytes_sent.load(Ordering::Relaxed);
        status.error = self.fetcher.failure().or(status.error);
        status
    }

    /// Returns whether this node reaches enough peers to store a write on a majority.
    pub async fn reaches_majority(&self) -> bool {
        let peers = &self.sources.peers;
        let quorum = peers.write_quorum();
        let probes: FuturesUnordered<_> = quorum.peers.iter().map(|node| peers.responds(*node)).collect();
        let needed = quorum.needed_peers();
        probes
            .filter(|responds| std::future::ready(*responds))
            .take(needed)
            .count()
            .await
            == needed
    }

    /// Returns whether this node has all files of a version of the manifest, except for those that no node can send.
    pub async fn has_copied(&self, version: u64) -> bool {
        let status = self.status();
        if status.seen < version || status.error.is_some() {
            return false;
        }
        // A file also seems lost while the other nodes are unreachable.
        status.applied >= version || (status.missing <= status.lost && self.reaches_majority().await)
    }

    /// Returns a receiver that is notified when the tree's status changes.
    pub fn watch_status(&self) -> watch::Receiver<FilesDetails> {
        self.status.subscribe()
    }

    /// Verifies every chunk and every file, and repairs any damage.
    ///
    /// # Errors
    /// When the tree is not open.
    pub async fn scrub(&self) -> Result<ScrubReport, FileSyncError> {
        self.maintenance.scrub(Duration::ZERO).await
    }

    /// Returns the root of the tree on this node's disk.
    pub fn resources_dir(&self) -> &Path {
        &self.root
    }
}

fn now() -> Modified {
    let now = clock::now();
    Modified {
        seconds: now.as_second(),
        nanoseconds: u32::try_from(now.subsec_nanosecond()).unwrap_or_default(),
    }
}

/// Returns the root path of the first tree, which identifies a write in the manager log.
fn first_root(trees: &[(Vec<u8>, PathBuf, Expected)]) -> String {
    match trees.first() {
        Some((root, ..)) => String::from_utf8_lossy(root).into_owned(),
        None => String::new(),
    }
}
