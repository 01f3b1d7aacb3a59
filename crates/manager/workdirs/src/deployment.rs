//! The checkout of one deployment, and the sessions in which operations use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use conclave_filesync::{CheckMode, FileSyncError, parse_path, run_blocking, summarize_files};
use conclave_operations::{Area, DirectoryName};
use conclave_trees::{Checkout, CommitReport, Purpose};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::checkout::Extent;
use crate::checkpoints::CheckpointSchedule;
use crate::conclusion::Committed;
use crate::failures::CommitFailures;
use crate::state_dir::StateDir;
use crate::storage::{DeploymentKey, RESOURCES, Storage, StoredDirectories};
use crate::{Lease, Result, Workdirs, WorkdirsOptions, quarantine};

pub(crate) struct Deployment {
    shared: Arc<WorkdirsOptions>,
    storage: Storage,
    key: DeploymentKey,
    name: DirectoryName,
    state: StateDir,
    checkout: Arc<tokio::sync::Mutex<Checkout>>,
    /// The writers of the open sessions. A session is added only while `checkout` is locked, or before any operation
    /// has started.
    writers: Mutex<Vec<Arc<StoredDirectories>>>,
    /// The last generation in which all open sessions had their leases.
    generation: AtomicI64,
    /// The start of the last preparation, if it succeeded.
    prepared_at: Mutex<Option<Instant>>,
    next_checkpoint: tokio::sync::Mutex<CheckpointSchedule>,
    failures: Arc<CommitFailures>,
}

/// One operation's use of a deployment's directories.
pub(crate) struct Session {
    deployment: Arc<Deployment>,
    writer: Arc<StoredDirectories>,
}

impl Workdirs {
    pub(crate) fn open_deployment(&self, key: &DeploymentKey) -> Result<Arc<Deployment>> {
        let name = DirectoryName::new(&key.tenant, &key.id);
        let directories = &self.shared.directories;
        let create = || {
            Ok(Deployment {
                shared: Arc::clone(&self.shared),
                storage: self.storage.clone(),
                key: key.clone(),
                name: name.clone(),
                state: StateDir::of(directories, Area::Work, &name),
                checkout: Arc::new(self.shared.node.checkout(directories, key)?.into()),
                writers: Mutex::default(),
                generation: AtomicI64::new(-1),
                prepared_at: Mutex::default(),
                next_checkpoint: CheckpointSchedule::new(Instant::now()).into(),
                failures: Arc::clone(&self.failures),
            })
        };
        self.deployments.open(&name, |open| open.key == *key, create)
    }
}

impl Deployment {
    /// Brings the directories up to date, and opens a session. Also returns warnings for the operation's log.
    pub(crate) async fn begin(self: &Arc<Self>, lease: Option<Lease>) -> Result<(Session, Vec<String>)> {
        let called_at = Instant::now();
        let deployment = Arc::clone(self);
        let mut checkout = Arc::clone(&self.checkout).lock_owned().await;
        let others = self.writers().clone();
        // Concurrent operations share a preparation, but only one that started after they had their leases.
        let is_prepared = self.prepared_at.lock().is_some_and(|start| start > called_at);
        if is_prepared && !others.is_empty() {
            return Ok((self.open_session(lease), Vec::new()));
        }
        run_blocking(move || {
            let _transfer = deployment.shared.files.begin_transfer();
            let start = Instant::now();
            let session = deployment.open_session(lease);
            let mut prepared = deployment.prepare(&mut checkout, &session.writer, &others);
            if matches!(prepared, Err(FileSyncError::ContentMissing(_))) {
                let repaired = deployment.repair_stored_files();
                prepared = repaired.and_then(|()| deployment.prepare(&mut checkout, &session.writer, &others));
            }
            *deployment.prepared_at.lock() = prepared.is_ok().then_some(start);
            prepared?;
            Ok((session, checkout.take_warnings()))
        })
        .await
    }

    /// Opens a session, and leaves the directories as they are.
    pub(crate) fn open_session(self: &Arc<Self>, lease: Option<Lease>) -> Session {
        let writer = Arc::new(self.repository(lease));
        self.writers().push(Arc::clone(&writer));
        Session {
            deployment: Arc::clone(self),
            writer,
        }
    }

    fn repository(&self, lease: Option<Lease>) -> StoredDirectories {
        StoredDirectories {
            storage: self.storage.clone(),
            key: self.key.clone(),
            node: self.shared.node.name.clone(),
            lease,
        }
    }

    /// Quarantines the local directories if they may have files that the database has lost. This precedes everything
    /// that overwrites or evicts them.
    fn protect_local_files(&self, checkout: &mut Checkout) -> Result<()> {
        let directories = &self.shared.directories;
        let store = &self.shared.store;
        let failed = || FileSyncError::system("quarantine", directories.path(Area::Work, &self.name));
        let move_away = || quarantine::move_in(directories, &self.name).map_err(failed());
        let lineage = store.lineage();
        let is_compared = self.state.has_lineage(lineage);
        let number = directories.number(&self.name).map_err(failed())?;
        if number.is_some_and(|number| number != self.key.number) {
            let is_deleted = quarantine::has_recorded_deletion(store, &self.state, &self.name, number);
            if !self.storage.wait(is_deleted)? {
                move_away()?;
            }
        } else if number.is_some() && !is_compared && !self.state.is_legacy() {
            // An interrupted move may have left only one of the directories.
            directories.create_deployment(&self.name, number).map_err(failed())?;
            checkout.set_aside_unless_stored(&self.repository(None), || {
                move_away()?;
                directories
                    .remove_deployment(&self.name, number)
                    .map(drop)
                    .map_err(failed())
            })?;
        }
        if !is_compared {
            self.state.set_lineage(lineage).map_err(failed())?;
        }
        Ok(())
    }

    /// Compares idle directories with a database that the cluster has accepted since their last use.
    pub(crate) async fn compare_with_database(self: &Arc<Self>) -> Result<()> {
        self.locked(|deployment, checkout| {
            if !deployment.writers().is_empty() {
                return Ok(());
            }
            deployment.protect_local_files(checkout)
        })
        .await
    }

    /// Fails while the stored version must not replace the local files.
    fn require_comparable_database(&self) -> Result<()> {
        let store = &self.shared.store;
        if store.is_distrusted() || !self.state.has_lineage(store.lineage()) {
            return Err(FileSyncError::Unavailable(
                "the database may be older than the local files".into(),
            ));
        }
        Ok(())
    }

    /// Returns whether the current database has this deployment, so that the local copy is not the only one.
    fn is_in_database(&self) -> Result<bool> {
        let storage = &self.storage;
        if !self.state.has_lineage(storage.store.lineage()) || !storage.is_database_current()? {
            return Ok(false);
        }
        let head = storage.find_head(&storage.node, &self.key.tenant, &self.key.id)?;
        Ok(head.is_some_and(|head| head.deployment == self.key.number))
    }

    /// Repairs the stored files from any copy in the cluster, and fails with the paths of those that have none.
    fn repair_stored_files(&self) -> Result<()> {
        self.storage.wait(self.shared.files.copies().lost_files())?;
        let lost = self.storage.damaged_files(&self.key, CheckMode::Repair)?;
        if lost.is_empty() {
            return Ok(());
        }
        Err(FileSyncError::ContentMissing(summarize_files(&lost)))
    }

    /// Returns whether this node can restore the directories from the store. Otherwise it requests their repair.
    fn is_stored_intact(&self) -> Result<bool> {
        let is_intact = match self.storage.damaged_files(&self.key, CheckMode::Repair) {
            Err(FileSyncError::DiskFull { .. }) => false,
            damaged => damaged?.is_empty(),
        };
        if !is_intact {
            self.shared.files.copies().request();
        }
        Ok(is_intact)
    }

    fn prepare(
        &self,
        checkout: &mut Checkout,
        writer: &StoredDirectories,
        others: &[Arc<StoredDirectories>],
    ) -> Result<()> {
        if others.is_empty() && !self.shared.store.is_distrusted() {
            self.protect_local_files(checkout)?;
        }
        self.require_comparable_database()?;
        let directories = &self.shared.directories;
        let created = directories.create_deployment(&self.name, Some(self.key.number));
        created.map_err(FileSyncError::system(
            "create",
            directories.path(Area::Work, &self.name),
        ))?;
        let failed = |action| FileSyncError::system(action, self.state.path());
        let generation = if others.is_empty() {
            let interrupted_in = self.state.uncommitted_since().map_err(failed("read"))?;
            let head = checkout.prepare(writer, interrupted_in.filter(|_| !self.state.is_legacy()))?;
            self.state
                .mark_uncommitted(head.generation)
                .map_err(failed("write to"))?;
            let has_changed_node = head.generation > self.generation.load(Ordering::Relaxed).max(0);
            if has_changed_node || interrupted_in.is_some() {
                self.report_incomplete_commit(checkout)?;
            }
            head.generation
        } else {
            let head = checkout.pull(writer)?;
            if head.generation != self.generation.load(Ordering::Relaxed) {
                self.require_leases(others)?;
            }
            head.generation
        };
        self.generation.store(generation, Ordering::Relaxed);
        Ok(())
    }

    /// Warns the next operation if a cancelled commit has left newer files on another node.
    fn report_incomplete_commit(&self, checkout: &mut Checkout) -> Result<()> {
        let store = &self.storage.store;
        let node = self
            .storage
            .query(|| store.directory_take_incomplete_node(self.key.number))?;
        if let Some(node) = node.filter(|node| *node != self.shared.node.name) {
            checkout.add_warning(format!(
                "some files are missing or outdated, because an earlier execution was cancelled on a full disk. \
                 Its log names the files, and their only copies are on {node}"
            ));
        }
        Ok(())
    }

    /// Keeps a new operation from sharing the directory with a replaced one, whose changes it would commit as its own.
    fn require_leases(&self, writers: &[Arc<StoredDirectories>]) -> Result<()> {
        let leases = writers.iter().filter_map(|writer| writer.lease.as_ref());
        let token_hashes: Vec<String> = leases.map(|lease| lease.token_hash.clone()).collect();
        if self
            .storage
            .query(|| self.storage.store.directory_renew(&token_hashes))?
            < token_hashes.len()
        {
            return Err(FileSyncError::Unavailable(
                "a replaced operation has not stopped yet".into(),
            ));
        }
        Ok(())
    }

    /// Synchronizes the resource directory on behalf of the newest session, if there is one.
    pub(crate) async fn sync_resources(self: &Arc<Self>) -> Result<()> {
        if self.writers().is_empty() {
            return Ok(());
        }
        self.locked(|deployment, checkout| {
            let has_changes = checkout.has_changes(Some(&parse_path(RESOURCES)?))?;
            deployment.exchange(checkout, has_changes)
        })
        .await
    }

    /// Returns the writer of the newest session without a task, which is that of a custom workflow.
    pub(crate) fn workflow_writer(&self) -> Option<Arc<StoredDirectories>> {
        let has_no_task = |writer: &&Arc<StoredDirectories>| writer.lease.as_ref().is_some_and(|lease| !lease.has_task);
        self.writers().iter().rfind(has_no_task).cloned()
    }

    /// Commits on behalf of a custom workflow's session, which stays open.
    pub(crate) async fn commit_for_workflow(self: &Arc<Self>, extent: Extent) -> Result<CommitReport> {
        self.locked(move |deployment, checkout| match deployment.workflow_writer() {
            Some(writer) => deployment.commit_at_end(checkout, &writer, Purpose::Final, extent),
            None => Ok(CommitReport::default()),
        })
        .await
    }

    /// Runs the commit that a result waits for, and records a failure for the status.
    fn commit_at_end(
        &self,
        checkout: &mut Checkout,
        writer: &StoredDirectories,
        purpose: Purpose,
        extent: Extent,
    ) -> Result<CommitReport> {
        let report = self.shared.node.commit(&self.key, checkout, writer, purpose, extent);
        // The session may have closed meanwhile, and nothing would then end the report.
        let writers = self.writers();
        if !writers.is_empty() {
            self.failures.record_commit(&self.key, report.as_ref().err());
        }
        report
    }

    /// Commits a checkpoint if `should_commit` is set, and then applies the changes of others.
    fn exchange(&self, checkout: &mut Checkout, should_commit: bool) -> Result<()> {
        let Some(writer) = self.writers().last().cloned() else {
            return Ok(());
        };
        if should_commit
            && self
                .shared
                .node
                .commit(&self.key, checkout, &*writer, Purpose::Checkpoint, Extent::WithinQuota)?
                .is_fenced
        {
            return Ok(());
        }
        self.require_comparable_database()?;
        checkout.pull(&*writer).map(drop)
    }

    /// Deletes the local directories, unless they are in use or hold something that exists only here.
    #[expect(
        clippy::disallowed_methods,
        reason = "`is_stored_intact` has checked the stored copy"
    )]
    pub(crate) async fn evict(self: &Arc<Self>) -> Result<bool> {
        self.locked(|deployment, checkout| {
            let Self {
                shared,
                name,
                key,
                state,
                ..
            } = &**deployment;
            if !deployment.writers().is_empty() || state.is_legacy() || !deployment.is_in_database()? {
                return Ok(false);
            }
            if checkout.has_changes(None)? || !deployment.is_stored_intact()? {
                return Ok(false);
            }
            let failed = FileSyncError::system("remove", shared.directories.path(Area::Work, name));
            checkout.evict(|| {
                shared
                    .directories
                    .remove_deployment(name, Some(key.number))
                    .map_err(failed)
            })
        })
        .await
    }

    /// Removes a session's writer. Returns whether no session remains.
    fn close(&self, writer: &Arc<StoredDirectories>) -> bool {
        let mut writers = self.writers();
        writers.retain(|other| !Arc::ptr_eq(other, writer));
        // A commit that is still waiting records its failure again.
        self.failures.record_commit(&self.key, None);
        if writers.is_empty() {
            self.failures.clear(&self.key);
        }
        writers.is_empty()
    }

    fn writers(&self) -> MutexGuard<'_, Vec<Arc<StoredDirectories>>> {
        self.writers.lock()
    }

    /// Runs `work` on a blocking thread. It completes even if the caller is dropped.
    async fn locked<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>, &mut Checkout) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let deployment = Arc::clone(self);
        let mut checkout = Arc::clone(&self.checkout).lock_owned().await;
        run_blocking(move || {
            let files = &deployment.shared.files;
            let _transfer = files.begin_transfer();
            work(&deployment, &mut checkout).inspect_err(|error| files.report_shortage(error))
        })
        .await
    }
}

impl Session {
    pub(crate) fn next_checkpoint(&self) -> &tokio::sync::Mutex<CheckpointSchedule> {
        &self.deployment.next_checkpoint
    }

    /// Exchanges changes with the store while the operation runs. Returns [`Checkout::rewritten_bytes`].
    pub(crate) async fn checkpoint(&self) -> Result<u64> {
        let exchange = self.deployment.locked(|deployment, checkout| {
            deployment.exchange(checkout, true)?;
            Ok(checkout.rewritten_bytes())
        });
        let result = exchange.await;
        let deployment = &self.deployment;
        deployment
            .failures
            .record_checkpoint(&deployment.key, result.as_ref().err());
        result
    }

    #[cfg(test)]
    pub(crate) async fn commit(&self, purpose: Purpose) -> Result<Committed> {
        self.commit_extent(purpose, Extent::WithinQuota).await
    }

    /// Commits the changes after the operation has ended, and closes the session.
    pub(crate) async fn commit_extent(&self, purpose: Purpose, extent: Extent) -> Result<Committed> {
        let writer = Arc::clone(&self.writer);
        let commit = move |deployment: &Arc<Deployment>, checkout: &mut Checkout| {
            let report = match deployment.commit_at_end(checkout, &writer, purpose.clone(), extent) {
                // A listing of the previous version is damaged, and the baseline has its entries.
                Err(FileSyncError::ContentMissing(_)) => {
                    checkout.repair_store(&deployment.storage)?;
                    deployment.commit_at_end(checkout, &writer, purpose, extent)?
                }
                committed => committed?,
            };
            let is_complete = !report.is_fenced && report.exceeded.is_none();
            if deployment.close(&writer)
                && is_complete
                && let Err(error) = deployment.state.mark_committed()
            {
                // The files are stored, so the operation must not fail.
                tracing::warn!(%error, "failed to mark a deployment's directories as committed");
            }
            Ok((report, checkout.take_warnings()))
        };
        self.deployment.locked(commit).await
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.deployment.close(&self.writer);
    }
}
