//! The reconciler, which is the only task that modifies the tree. It applies the manifest to the tree and replicates
//! the changes that users make on disk.

mod deletions;
mod edits;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::Interest;
use conclave_cluster_state::files::{ContentHash, FilePath, LiveEntry, Manifest, Origin};
use conclave_consensus::SharedStateLog;
use conclave_runtime::{Backoff, Retry, Shutdown, Tasks};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::deletions::{describe_held_deletions, may_replicate_deletions};
use self::edits::edits;
use crate::FileSyncError;
use crate::core::debounce::{Debouncer, FileEventKind};
use crate::core::mass_delete_guard::MassDeleteGuard;
use crate::core::origin::is_local_edit;
use crate::core::plan::{Job, MaterializedTree, Unit, plan};
use crate::error::run_blocking;
use crate::publish::{Edit, PublishResult, Publisher};
use crate::status::FilesDetails;
use crate::store::ChunkStore;
use crate::transfer::BackgroundFetcher;
use crate::tree::{
    Applier, Disk, EDITABLE_DIRS, EntryKind, JobOutcome, OpenedTree, Root, Scan, Stamp, TreeStatePaths,
    create_editable_dirs, is_editable, open, scan,
};
use crate::watch::{Watch, WatchEvent};

/// Minimum interval between reconciliation passes while chunks are arriving.
const MIN_PASS_INTERVAL: Duration = Duration::from_millis(40);
/// Interval between full scans while file watching is unavailable.
const UNWATCHED_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between full scans while file watching works.
const SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// Rate limit for the full scans that lost events trigger. The pause after a scan is at least this multiple of its
/// duration.
const RESCAN_DELAY_FACTOR: u32 = 5;
/// Approximate limit on the chunks that one pass requests. It is high enough to keep every peer busy.
const MAX_REQUESTED_CHUNKS: usize = 50_000;

/// A command from another task to the reconciler.
pub(crate) enum ReconcilerCommand {
    /// Recreates these damaged paths.
    Repair(Vec<FilePath>, oneshot::Sender<()>),
    /// Scans the entire tree immediately.
    FullScan(oneshot::Sender<()>),
    /// Reports the results of publishing local edits.
    Published(Vec<PublishResult>),
}

/// The reconciler task and its dependencies.
pub(crate) struct Reconciler {
    pub(crate) consensus: SharedStateLog,
    pub(crate) store: ChunkStore,
    pub(crate) fetcher: BackgroundFetcher,
    pub(crate) publisher: Publisher,
    pub(crate) root: Root,
    pub(crate) state_paths: TreeStatePaths,
    /// The file that stores the last fully applied manifest version across restarts.
    pub(crate) applied_version_file: PathBuf,
    pub(crate) status: watch::Sender<FilesDetails>,
    pub(crate) disk: watch::Sender<Option<Arc<Disk>>>,
    pub(crate) commands: mpsc::Receiver<ReconcilerCommand>,
    pub(crate) command_sender: mpsc::Sender<ReconcilerCommand>,
    pub(crate) tasks: Tasks,
}

/// The reconciler's state for an open tree.
struct TreeState {
    applier: Option<Applier>,
    materialized: MaterializedTree,
    debouncer: Debouncer,
    /// Paths that are being published. The reconciler does not modify them meanwhile.
    publishing: BTreeSet<FilePath>,
    /// Paths in `publishing` that have changed again since publishing started.
    changed_while_publishing: BTreeSet<FilePath>,
    delete_guard: MassDeleteGuard,
    held_deletions: BTreeSet<FilePath>,
    watch: Option<Watch>,
    watch_failure: Option<String>,
    complete: bool,
    next_scan: Instant,
    /// The end time and duration of the last scan.
    last_scan: (Instant, Duration),
    rejected: BTreeMap<FilePath, String>,
    saved_version: u64,
}

/// The result of one reconciliation pass, which runs on a blocking thread.
struct PassResult {
    applier: Applier,
    materialized: MaterializedTree,
    needed_chunks: Vec<(ContentHash, u64)>,
    edited: Vec<FilePath>,
    waiting: Vec<u64>,
    missing: usize,
    error: Option<FileSyncError>,
}

impl Reconciler {
    /// Runs until the node stops. Retries with backoff if the tree cannot be opened.
    pub(crate) async fn run(mut self) {
        let shutdown = self.tasks.shutdown();
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        while !shutdown.is_requested() {
            let result = self.reconcile_loop(&shutdown, &mut backoff).await;
            self.disk.send_replace(None);
            if let Err(error) = result {
                tracing::warn!(%error, "failed to sync the resource files; retrying");
                self.status.send_modify(|status| status.error = Some(error.to_string()));
            }
            shutdown.sleep(backoff.next_delay()).await;
        }
    }

    async fn reconcile_loop(&mut self, shutdown: &Shutdown, backoff: &mut Backoff) -> Result<(), FileSyncError> {
        let mut tree = self.open().await?;
        let started = Instant::now();
        let mut state = self.consensus.subscribe(Interest::Files);
        let mut arrived = self.fetcher.arrived();
        loop {
            let mut retry = None;
            let last_pass = Instant::now();
            if let Err(error) = self.pass(&mut tree, started).await {
                self.publish_status(&tree, |status| status.error = Some(error.to_string()));
                if matches!(error, FileSyncError::RootMismatch { .. } | FileSyncError::Interrupted) {
                    return Err(error);
                }
                tracing::warn!(%error, "failed to update the resource directory; retrying");
                retry = Some(Instant::now() + backoff.next_delay());
            } else {
                backoff.reset();
            }
            self.publish_local_edits(&mut tree, started).await?;
            // This loop waits until another pass is needed.
            loop {
                let debounce_deadline = tree.debouncer.next_deadline().map(|at| started + at);
                let due = [debounce_deadline, retry, Some(tree.next_scan)]
                    .into_iter()
                    .flatten()
                    .min();
                let due = due.unwrap_or(tree.next_scan);
                let complete = tree.complete;
                let event = async {
                    match &mut tree.watch {
                        Some(watch) => watch.events.recv().await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    () = shutdown.requested() => return Ok(()),
                    changed = state.changed() => {
                        if changed.is_err() {
                            return Ok(());
                        }
                        let version = state.borrow_and_update().files().version();
                        if version != self.status.borrow().seen {
                            break;
                        }
                    }
                    command = self.commands.recv() => match command {
                        Some(command) => {
                            self.handle_command(&mut tree, command, started).await?;
                            break;
                        }
                        None => return Ok(()),
                    },
                    event = event => self.handle_event(&mut tree, event, started),
                    changed = arrived.changed(), if !complete => {
                        if changed.is_err() {
                            return Ok(());
                        }
                        shutdown.run_until(tokio::time::sleep_until(last_pass + MIN_PASS_INTERVAL)).await;
                        arrived.mark_unchanged();
                        break;
                    }
                    () = tokio::time::sleep_until(due) => {
                        if tree.next_scan <= Instant::now() {
                            self.full_scan(&mut tree, started).await?;
                        }
                        if debounce_deadline.is_some_and(|at| at <= Instant::now()) && retry.is_none() {
                            self.publish_local_edits(&mut tree, started).await?;
                            continue;
                        }
                        break;
                    }
                }
            }
        }
    }

    /// Returns the current manifest through a linearizable read.
    ///
    /// Everything that this node has applied to its tree was committed, but its local Raft state may lag behind that at
    /// startup. A file that the manifest does not know looks like a local edit, so a stale manifest would resurrect
    /// removed files. Without a majority this function waits, as local edits would have to.
    async fn current_manifest(&self) -> Result<Manifest, FileSyncError> {
        let shutdown = self.tasks.shutdown();
        let retry = Retry::with_backoff(Duration::from_millis(10), Duration::from_secs(1));
        let read = || self.consensus.linearizable();
        let reading = retry.until_ok(read, |error| {
            let why = format!("file replication is waiting for the cluster: {error}");
            self.status.send_modify(|status| status.error = Some(why));
        });
        let state = shutdown.run_until(reading).await.ok_or(FileSyncError::Interrupted)?;
        Ok(state.files().clone())
    }

    async fn open(&self) -> Result<TreeState, FileSyncError> {
        let root = self.root.clone();
        let state_paths = self.state_paths.clone();
        let store = self.store.clone();
        let saved_version: u64 = std::fs::read_to_string(&self.applied_version_file)
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .unwrap_or_default();
        let manifest = self.current_manifest().await?;
        let startup_manifest = manifest.clone();
        let opened = run_blocking(move || open(&root, state_paths, store, &manifest)).await?;
        let OpenedTree {
            mut applier,
            materialized,
            untracked,
        } = opened;
        self.disk.send_replace(Some(Arc::clone(&applier.disk)));
        let mut debouncer = Debouncer::default();
        // The files of lost entries look like edits, but could overwrite what the cluster has written since.
        let may_publish = !self.consensus.keeps_lost_entries();
        for path in untracked {
            if may_publish && is_editable(&path) && is_local_edit(&startup_manifest, &path, saved_version) {
                debouncer.record(Duration::ZERO, path, FileEventKind::Created);
            } else {
                applier.evict(&path)?;
            }
        }
        let watched = self.root.path().to_owned();
        let (watch, watch_failure) = match run_blocking(move || Ok(Watch::start(&watched))).await? {
            Ok(watch) => (Some(watch), None),
            Err(error) => (None, Some(error.to_string())),
        };
        if let Some(reason) = &watch_failure {
            tracing::warn!(reason, "file watching is unavailable; using periodic scans");
        }
        Ok(TreeState {
            applier: Some(applier),
            materialized,
            debouncer,
            publishing: BTreeSet::new(),
            changed_while_publishing: BTreeSet::new(),
            delete_guard: MassDeleteGuard::default(),
            held_deletions: BTreeSet::new(),
            watch,
            watch_failure,
            complete: false,
            // An immediate scan finds changes made between the startup scan and the start of the watch.
            next_scan: Instant::now(),
            last_scan: (Instant::now(), Duration::ZERO),
            rejected: BTreeMap::new(),
            saved_version,
        })
    }

    fn publish_status(&self, tree: &TreeState, change: impl FnOnce(&mut FilesDetails)) {
        self.status.send_modify(|status| {
            status.edits = tree.debouncer.len() + tree.publishing.len();
            status.held_deletions = tree.held_deletions.len();
            status.watching = if tree.watch_failure.is_some() { "scan" } else { "events" }.to_owned();
            status.watch_failure.clone_from(&tree.watch_failure);
            status.quarantined = tree
                .applier
                .as_ref()
                .map_or(status.quarantined, |applier| applier.quarantined);
            change(status);
        });
    }

    /// Runs one reconciliation pass, which applies every change whose chunks are available locally.
    async fn pass(&mut self, tree: &mut TreeState, started: Instant) -> Result<(), FileSyncError> {
        let manifest = self.consensus.state().borrow().files().clone();
        let Some(applier) = tree.applier.take() else {
            return Err(FileSyncError::Interrupted);
        };
        let materialized = std::mem::take(&mut tree.materialized);
        let publishing = tree.publishing.clone();
        let root = self.root.clone();
        let target_manifest = manifest.clone();
        let mut pass = run_blocking(move || {
            Ok(reconcile_once(
                applier,
                materialized,
                &target_manifest,
                &publishing,
                &root,
            ))
        })
        .await?;
        tree.complete = pass.waiting.is_empty() && pass.error.is_none();
        if tree.complete {
            // The two maps are equal. Sharing their structure makes the cost of the next diff proportional to the
            // changes.
            pass.materialized = manifest.live().clone();
        }
        let now = started.elapsed();
        for path in pass.edited {
            tree.debouncer.record(now, path, FileEventKind::Completed);
        }
        tree.materialized = pass.materialized;
        tree.applier = Some(pass.applier);
        let failure = pass.error.as_ref().map(ToString::to_string);
        let rejected = tree
            .rejected
            .iter()
            .next()
            .map(|(path, why)| format!("{path} was not replicated: {why}"));
        self.publish_status(tree, |status| {
            status.seen = manifest.version();
            let first = pass.waiting.first();
            status.applied = first
                .map_or(manifest.version(), |first| first.saturating_sub(1))
                .max(status.applied);
            status.missing = pass.missing;
            status.waiting = pass.waiting.iter().take(1000).copied().collect();
            status.error = failure.or(describe_held_deletions(tree)).or(rejected);
        });
        self.fetcher.enqueue(pass.needed_chunks).await;
        let Some(mut applier) = tree.applier.take() else {
            return Err(FileSyncError::Interrupted);
        };
        // The changes are already visible, and this sync makes them durable. A restart before the sync would apply them
        // again.
        let (synced, applier) = run_blocking(move || {
            let synced = applier.sync();
            Ok((synced, applier))
        })
        .await?;
        tree.applier = Some(applier);
        for (path, cause) in synced? {
            tree.materialized.remove(&path);
            tree.complete = false;
            pass.error = Some(cause);
        }
        if tree.complete && manifest.version() != tree.saved_version {
            tree.saved_version = manifest.version();
            if let Err(error) = std::fs::write(&self.applied_version_file, tree.saved_version.to_string()) {
                return Err(FileSyncError::system("write", &self.applied_version_file)(error));
            }
        }
        pass.error.map_or(Ok(()), Err)
    }

    fn handle_event(&self, tree: &mut TreeState, event: Option<WatchEvent>, started: Instant) {
        let now = started.elapsed();
        match event {
            Some(WatchEvent::Changed(path, kind)) => {
                if kind == FileEventKind::Completed && EDITABLE_DIRS.contains(&path.as_bytes()) {
                    // An editable directory was itself created or removed. The scan recreates it if it is missing.
                    tree.next_scan = Instant::now();
                }
                tree.debouncer.record(now, path, kind);
            }
            Some(WatchEvent::Lost) => {
                tree.debouncer.events_lost(now);
                // The scan is rate-limited because applying a large change on this node can overflow the event queue
                // repeatedly.
                let (scan_ended, scan_duration) = tree.last_scan;
                let earliest_scan = (scan_ended + scan_duration * RESCAN_DELAY_FACTOR).max(Instant::now());
                if earliest_scan < tree.next_scan {
                    tracing::warn!("the inotify queue overflowed; scanning all files");
                    tree.next_scan = earliest_scan;
                }
            }
            Some(WatchEvent::Degraded(reason)) => {
                tracing::warn!(reason, "file watching is unavailable; using periodic scans");
                tree.watch_failure = Some(reason);
                tree.next_scan = tree.next_scan.min(Instant::now() + UNWATCHED_SCAN_INTERVAL);
                self.publish_status(tree, |_| {});
            }
            Some(WatchEvent::Recovered) => {
                tracing::info!("file watching has resumed");
                tree.watch_failure = None;
                // The scan finds changes in the directories that were not watched.
                tree.next_scan = Instant::now();
                self.publish_status(tree, |_| {});
            }
            None => {
                tree.watch = None;
                tree.watch_failure
                    .get_or_insert("the inotify event stream was closed".into());
                tree.next_scan = tree.next_scan.min(Instant::now() + UNWATCHED_SCAN_INTERVAL);
            }
        }
    }

    async fn handle_command(
        &mut self,
        tree: &mut TreeState,
        command: ReconcilerCommand,
        started: Instant,
    ) -> Result<(), FileSyncError> {
        match command {
            ReconcilerCommand::Repair(paths, done) => {
                self.repair(tree, paths).await?;
                // The caller may have stopped waiting.
                let _already_gone = done.send(());
            }
            ReconcilerCommand::FullScan(done) => {
                // Forgetting the files that the mass-delete guard held back makes the next pass restore them.
                for path in std::mem::take(&mut tree.held_deletions) {
                    tree.materialized.remove(&path);
                    if let Some(applier) = &mut tree.applier {
                        applier.stamps.remove(&path);
                    }
                }
                self.full_scan(tree, started).await?;
                self.publish_status(tree, |_| {});
                let _already_gone = done.send(());
            }
            ReconcilerCommand::Published(all) => {
                let now = started.elapsed();
                for published in all {
                    self.published(tree, published, now);
                }
            }
        }
        Ok(())
    }

    fn published(&self, tree: &mut TreeState, published: PublishResult, now: Duration) {
        let Some(applier) = &mut tree.applier else { return };
        let path = published.path();
        tree.publishing.remove(path);
        if tree.changed_while_publishing.remove(path) {
            tree.debouncer.record(now, path.clone(), FileEventKind::Completed);
        }
        match published {
            PublishResult::Put(path, stamp, entry, version) => {
                tree.rejected.remove(&path);
                let live = LiveEntry {
                    entry,
                    version,
                    origin: Origin::Put,
                };
                applier.stamps.insert(path.clone(), stamp);
                tree.materialized.insert(path, live);
            }
            PublishResult::Deleted(path) => {
                applier.stamps.remove(&path);
                tree.materialized.remove(&path);
            }
            PublishResult::Retry(path, why) => {
                if why.is_some() {
                    tree.rejected.insert(path.clone(), why.unwrap_or_default());
                }
                tree.debouncer.retry(now, path);
            }
            PublishResult::Rejected(path, why) => {
                tracing::warn!(%path, why, "a local change was not replicated");
                tree.rejected.insert(path, why);
            }
        }
    }

    /// Removes these paths from the tree, regardless of their content, so that the next pass recreates them.
    async fn repair(&self, tree: &mut TreeState, paths: Vec<FilePath>) -> Result<(), FileSyncError> {
        let Some(mut applier) = tree.applier.take() else {
            return Err(FileSyncError::Interrupted);
        };
        let damaged = paths.clone();
        let (done, applier) = run_blocking(move || {
            let done = damaged.iter().try_for_each(|path| applier.evict(path));
            Ok((done, applier))
        })
        .await?;
        tree.applier = Some(applier);
        let count = paths.len();
        for path in paths {
            tree.materialized.remove(&path);
        }
        // Callers that wait for the tree to be complete must also wait for these paths.
        self.publish_status(tree, |status| status.missing += count);
        done
    }

    /// Compares the entire tree with the tracked stamps.
    async fn full_scan(&self, tree: &mut TreeState, started: Instant) -> Result<(), FileSyncError> {
        let scan_started = Instant::now();
        tree.next_scan = scan_started
            + if tree.watch_failure.is_some() {
                UNWATCHED_SCAN_INTERVAL
            } else {
                SCAN_INTERVAL
            };
        let Some(applier) = tree.applier.take() else {
            return Err(FileSyncError::Interrupted);
        };
        let root = self.root.clone();
        let (scanned, applier) = run_blocking(move || {
            let scanned = root.check().and_then(|()| {
                create_editable_dirs(&root)?;
                scan(&applier.disk, None, &applier.stamps)
            });
            Ok((scanned, applier))
        })
        .await?;
        tree.applier = Some(applier);
        tree.last_scan = (Instant::now(), scan_started.elapsed());
        let Scan { changed, vanished, .. } = scanned?;
        let now = started.elapsed();
        let mut to_repair = Vec::new();
        for path in changed.into_iter().chain(vanished.iter().cloned()) {
            let gone = vanished.binary_search(&path).is_ok();
            if tree.publishing.contains(&path) || tree.rejected.contains_key(&path) && !gone {
                continue;
            }
            if !is_editable(&path) {
                to_repair.push(path);
            } else if !gone {
                tree.debouncer.record(now, path, FileEventKind::Created);
            } else if !tree.held_deletions.contains(&path) {
                tree.debouncer.record(now, path, FileEventKind::Completed);
            }
        }
        // A directory whose only difference is its mode is not removed together with its contents.
        let dirs: Vec<FilePath> = to_repair
            .iter()
            .filter(|path| self.is_dir(tree, path))
            .cloned()
            .collect();
        for path in &dirs {
            if let Some(applier) = &mut tree.applier {
                applier.stamps.remove(path);
            }
            tree.materialized.remove(path);
        }
        to_repair.retain(|path| !dirs.contains(path));
        self.repair(tree, to_repair).await
    }

    fn is_dir(&self, tree: &TreeState, path: &FilePath) -> bool {
        tree.materialized
            .get(path)
            .is_some_and(|live| live.entry.is_directory())
    }

    /// Publishes the local edits whose debounce delay has expired.
    async fn publish_local_edits(&mut self, tree: &mut TreeState, started: Instant) -> Result<(), FileSyncError> {
        let now = started.elapsed();
        let due_paths = tree.debouncer.take_due(now);
        if due_paths.is_empty() {
            return Ok(());
        }
        let Some(applier) = tree.applier.take() else {
            return Err(FileSyncError::Interrupted);
        };
        // A path that is being published may have changed after it was read, or disappeared with a parent directory,
        // before this node tracks it. The reconciler checks such a path again when publishing finishes.
        for path in &due_paths {
            let (from, to) = path.descendant_range();
            let below = tree.publishing.range(from..to).cloned();
            tree.changed_while_publishing
                .extend(tree.publishing.get(path).cloned().into_iter().chain(below));
        }
        let materialized = tree.materialized.clone();
        let root = self.root.clone();
        let (edits, applier) = run_blocking(move || {
            let edits = root.check().and_then(|()| edits(&applier, &materialized, due_paths));
            Ok((edits, applier))
        })
        .await?;
        let disk = Arc::clone(&applier.disk);
        tree.applier = Some(applier);
        let (mut edits, deferred) = edits?;
        for path in deferred {
            tree.debouncer.retry(now, path);
        }
        defer_busy_edits(tree, &mut edits, now);
        let files = edits.iter().filter(|edit| matches!(edit, Edit::Deleted(_, Some(_))));
        let files: Vec<FilePath> = files.map(|edit| edit.path().clone()).collect();
        let vanished = files.len();
        if vanished > 0 && !may_replicate_deletions(tree, files, now).await? {
            tracing::warn!(
                vanished,
                "many files disappeared at once; the mass-delete guard did not replicate the deletions"
            );
            let gone = |edit: &Edit| matches!(edit, Edit::Deleted(..));
            tree.held_deletions
                .extend(edits.iter().filter(|edit| gone(edit)).map(|edit| edit.path().clone()));
            edits.retain(|edit| !gone(edit));
            self.publish_status(tree, |status| status.error = describe_held_deletions(tree));
        }
        if !edits.is_empty() {
            tree.publishing.extend(edits.iter().map(|edit| edit.path().clone()));
            let publisher = self.publisher.clone();
            let commands = self.command_sender.clone();
            self.tasks.spawn("local file changes", async move {
                let published = publisher.publish(disk, edits).await;
                // The send fails if the node is stopping and the reconciler has exited.
                let _stopping = commands.send(ReconcilerCommand::Published(published)).await;
            });
        }
        self.publish_status(tree, |_| {});
        Ok(())
    }
}

/// Drops the edits of paths that are being published, which are checked again afterwards. Also defers the deletion of a
/// directory while a path inside it is being published.
fn defer_busy_edits(tree: &mut TreeState, edits: &mut Vec<Edit>, now: Duration) {
    let publishing = &tree.publishing;
    let debouncer = &mut tree.debouncer;
    edits.retain(|edit| {
        let path = edit.path();
        if publishing.contains(path) {
            return false;
        }
        let (from, to) = path.descendant_range();
        if matches!(edit, Edit::Deleted(..)) && publishing.range(from..to).next().is_some() {
            debouncer.retry(now, path.clone());
            return false;
        }
        true
    });
}

fn reconcile_once(
    mut applier: Applier,
    mut materialized: MaterializedTree,
    manifest: &Manifest,
    publishing: &BTreeSet<FilePath>,
    root: &Root,
) -> PassResult {
    let mut pass = (Vec::new(), Vec::new(), Vec::new(), 0, None);
    let needed_chunks = &mut pass.0;
    let edited = &mut pass.1;
    let waiting = &mut pass.2;
    let missing = &mut pass.3;
    let error = &mut pass.4;
    if let Err(root_error) = root.check() {
        *error = Some(root_error);
    } else {
        let plan = plan(&materialized, manifest);
        for (path, live) in plan.unchanged {
            materialized.insert(path, live);
        }
        for unit in plan.units {
            let files = unit.jobs.iter().flat_map(Job::needed_files);
            let missing_chunks = missing_chunks(
                files.map(|file| Applier::missing_chunks(&applier.store, file)),
                needed_chunks.len(),
            );
            let bytes: u64 = unit.jobs.iter().flat_map(Job::needed_files).map(|file| file.size).sum();
            let to_fetch = missing_chunks.iter().map(|(_, bytes)| *bytes).sum();
            let space = match bytes {
                0 => Ok(()),
                bytes => applier.store.check_file_space(root.path(), to_fetch, bytes),
            };
            let file_count = unit.jobs.iter().flat_map(Job::needed_files).count();
            let space = space.and_then(|()| crate::store::disk_space::check_inodes(root.path(), file_count));
            if !missing_chunks.is_empty() || unit.jobs.iter().any(|job| touches(job, publishing)) {
                match space {
                    Ok(()) => needed_chunks.extend(missing_chunks),
                    // The chunks are not fetched, so that a change that cannot be applied does not use up the space
                    // that other changes need.
                    Err(full) => *error = Some(full),
                }
                waiting.push(unit.version);
                *missing += unit.jobs.len();
                continue;
            }
            match space.and_then(|()| apply_unit(&mut applier, &mut materialized, manifest, &unit)) {
                Ok(remaining) => {
                    if remaining.count > 0 {
                        waiting.push(unit.version);
                    }
                    *missing += remaining.count;
                    needed_chunks.extend(remaining.needed_chunks);
                    edited.extend(remaining.edited);
                }
                Err(cause) => {
                    waiting.push(unit.version);
                    *missing += unit.jobs.len();
                    *error = Some(cause);
                }
            }
        }
        if let Err(cause) = applier.finalize_modes() {
            *error = Some(cause);
        }
    }
    let (needed_chunks, edited, waiting, missing, error) = pass;
    PassResult {
        applier,
        materialized,
        needed_chunks,
        edited,
        waiting,
        missing,
        error,
    }
}

fn touches(job: &Job, publishing: &BTreeSet<FilePath>) -> bool {
    let (first, second) = match job {
        Job::Tree { root, .. } | Job::Remove { root } => (root, None),
        Job::Move { from, to } => (from, Some(to)),
        // Files inside the directory may be being published. Only an edit of the directory itself blocks this job.
        Job::Directory { path, .. } => return publishing.contains(path),
        Job::File { path, .. } | Job::Link { path, .. } => (path, None),
    };
    let busy = |path: &FilePath| {
        let (from, to) = path.descendant_range();
        publishing.contains(path) || publishing.range(from..to).next().is_some()
    };
    busy(first) || second.is_some_and(busy)
}

/// Collects the missing chunks of a unit. Stops early once enough chunks are requested, but never returns an empty list
/// if a chunk is missing.
fn missing_chunks<H>(
    missing_per_file: impl Iterator<Item = impl IntoIterator<Item = (H, u64)>>,
    already_requested: usize,
) -> Vec<(H, u64)> {
    let mut missing_chunks = Vec::new();
    for file_chunks in missing_per_file {
        missing_chunks.extend(file_chunks);
        if !missing_chunks.is_empty() && already_requested + missing_chunks.len() > MAX_REQUESTED_CHUNKS {
            break;
        }
    }
    // Small chunks are fetched first, so that many small files become available before one large file.
    missing_chunks.sort_by_key(|(_, bytes)| *bytes);
    missing_chunks
}

#[derive(Default)]
struct RemainingWork {
    count: usize,
    needed_chunks: Vec<(ContentHash, u64)>,
    edited: Vec<FilePath>,
}

fn apply_unit(
    applier: &mut Applier,
    materialized: &mut MaterializedTree,
    manifest: &Manifest,
    unit: &Unit,
) -> Result<RemainingWork, FileSyncError> {
    let mut remaining = RemainingWork::default();
    applier.stage(&unit.jobs)?;
    for job in &unit.jobs {
        match applier.apply(job, manifest)? {
            JobOutcome::Applied => job.record_applied(materialized, manifest),
            JobOutcome::LocallyEdited(paths) => {
                remaining.count += 1;
                remaining.edited.extend(paths);
            }
            JobOutcome::MissingChunks(hashes) => {
                remaining.count += 1;
                remaining.needed_chunks.extend(hashes);
            }
        }
    }
    Ok(remaining)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_chunks_is_not_empty_when_request_limit_is_reached() {
        let missing_per_file = [vec![], vec![('a', 1)], vec![('b', 1)]];
        assert_eq!(
            missing_chunks(missing_per_file.into_iter(), MAX_REQUESTED_CHUNKS + 1),
            [('a', 1)]
        );
    }
}
