//! The two working copies of one deployment, and the sessions in which operations use them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use conclave_filesync::{ChangingFiles, Fence, FilePath, FileSyncError, OnConflict, SyncError, WorkingCopy, Writer};
use conclave_operations::{Area, DirectoryName};
use tokio::runtime::Handle;

use crate::operation::Owner;
use crate::state_dir::StateDir;
use crate::{Workdirs, WorkdirsOptions, blocking, io_error, parse_path, stored_path};

pub(crate) struct Deployment {
    shared: Arc<WorkdirsOptions>,
    name: DirectoryName,
    number: i64,
    fence_path: FilePath,
    state: StateDir,
    copies: Arc<tokio::sync::Mutex<Copies>>,
    /// The writers of the open sessions. A session is added only while `copies` is locked, or before any
    /// operation has started.
    writers: Mutex<Vec<Arc<dyn Writer>>>,
    /// After a restart, the node's manifest may be older than the directories, and must not be compared with them.
    has_caught_up: AtomicBool,
}

struct Copies {
    work: WorkingCopy,
    resources: WorkingCopy,
    /// The last takeover for which this node advanced the fence.
    takeover: Option<String>,
    warnings: Vec<String>,
}

/// One operation's use of a deployment's directories.
pub(crate) struct Session {
    deployment: Arc<Deployment>,
    fence: Fence,
}

impl Workdirs {
    pub(crate) fn open_deployment(
        &self,
        tenant: &str,
        id: &str,
        number: i64,
    ) -> Result<Arc<Deployment>, FileSyncError> {
        let name = DirectoryName::new(tenant, id);
        let create = || {
            let stored = stored_path(tenant, id, number);
            let fence_path = parse_path(format!("{stored}/fence"))?;
            let copy = |area, root| self.shared.working_copy(area, &name, root, Some(fence_path.clone()));
            let copies = Copies {
                work: copy(Area::Work, parse_path(format!("{stored}/files"))?)?,
                resources: copy(Area::Resources, parse_path(format!("deployments/{tenant}/{id}"))?)?,
                takeover: None,
                warnings: Vec::new(),
            };
            Ok(Deployment {
                shared: Arc::clone(&self.shared),
                name: name.clone(),
                number,
                fence_path,
                state: StateDir::of(&self.shared.directories, Area::Work, &name),
                copies: Arc::new(tokio::sync::Mutex::new(copies)),
                writers: Mutex::default(),
                has_caught_up: AtomicBool::new(false),
            })
        };
        self.deployments.open(&name, |open| open.number == number, create)
    }
}

impl Deployment {
    /// Brings the directories up to date, and opens a session. Also returns warnings for the operation's log.
    pub(crate) async fn begin(self: &Arc<Self>, owner: &Owner) -> Result<(Session, Vec<String>), SyncError> {
        self.catch_up().await?;
        let (fence, takeover) = (self.fence(&owner.writer), owner.takeover.clone());
        self.locked(move |deployment, copies| {
            deployment.prepare(copies, &fence, takeover)?;
            deployment.writers().push(Arc::clone(&fence.writer));
            let deployment = Arc::clone(deployment);
            Ok((Session { deployment, fence }, copies.take_warnings()))
        })
        .await
    }

    /// Opens a session for an operation that is already running, and leaves the directories as they are.
    pub(crate) fn inherit(self: &Arc<Self>, writer: &Arc<dyn Writer>) -> Session {
        self.writers().push(Arc::clone(writer));
        Session {
            deployment: Arc::clone(self),
            fence: self.fence(writer),
        }
    }

    async fn catch_up(&self) -> Result<(), FileSyncError> {
        self.shared.files.catch_up().await?;
        self.has_caught_up.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn prepare(&self, copies: &mut Copies, fence: &Fence, takeover: Option<String>) -> Result<(), SyncError> {
        let directories = &self.shared.directories;
        directories
            .create_deployment(&self.name, Some(self.number))
            .map_err(io_error("create", &directories.path(Area::Work, &self.name)))?;
        let oldest = self.writers().first().cloned();
        let is_idle = oldest.is_none();
        if self.has_superseded_changes(fence)? {
            match oldest {
                None => copies.reject_local_changes(&self.shared.node_name)?,
                Some(writer) => require_current(&*writer)?,
            }
        }
        if takeover.is_some() && takeover != copies.takeover {
            Handle::current().block_on(fence.advance())?;
            copies.takeover = takeover;
        }
        let on_conflict = if is_idle {
            OnConflict::RenameLocal
        } else {
            OnConflict::KeepLocal
        };
        copies.work.pull(on_conflict)?;
        copies.resources.pull(on_conflict)?;
        if is_idle {
            let version = fence.state().map_or(0, |state| state.version);
            let error = io_error("write to", self.state.path());
            self.state.mark_uncommitted(version).map_err(error)?;
        }
        Ok(())
    }

    /// Returns whether operations on this node may have uncommitted changes, and another node has written since they started.
    fn has_superseded_changes(&self, fence: &Fence) -> Result<bool, FileSyncError> {
        let since = self.state.uncommitted_since();
        let Some(since) = since.map_err(io_error("read", self.state.path()))? else {
            return Ok(false);
        };
        let is_superseded = fence.state().is_some_and(|last| last.version > since && !last.is_own);
        Ok(is_superseded && !self.state.is_legacy())
    }

    /// Synchronizes the resource directory on behalf of the newest session, if there is one.
    pub(crate) async fn sync_resources(self: &Arc<Self>) -> Result<(), SyncError> {
        let Some(writer) = self.writers().last().cloned() else {
            return Ok(());
        };
        let fence = self.fence(&writer);
        self.locked(move |deployment, copies| {
            let quota = deployment.shared.quota;
            copies.resources.push(&fence, quota, ChangingFiles::Include)?;
            Ok(copies.resources.pull(OnConflict::KeepLocal)?)
        })
        .await
    }

    fn fence(&self, writer: &Arc<dyn Writer>) -> Fence {
        Fence {
            files: self.shared.files.clone(),
            path: self.fence_path.clone(),
            writer: Arc::clone(writer),
        }
    }

    fn writers(&self) -> MutexGuard<'_, Vec<Arc<dyn Writer>>> {
        self.writers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn locked<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>, &mut Copies) -> Result<T, SyncError> + Send + 'static,
    ) -> Result<T, SyncError> {
        if !self.has_caught_up.load(Ordering::Relaxed) {
            self.catch_up().await?;
        }
        let (deployment, mut copies) = (Arc::clone(self), Arc::clone(&self.copies).lock_owned().await);
        blocking(move || work(&deployment, &mut copies)).await
    }
}

impl Session {
    /// Exchanges changes with the store while the operation runs.
    pub(crate) async fn sync(&self) -> Result<(), SyncError> {
        let fence = self.fence.clone();
        let sync = move |deployment: &Arc<Deployment>, copies: &mut Copies| {
            for copy in [&mut copies.work, &mut copies.resources] {
                copy.push(&fence, deployment.shared.quota, ChangingFiles::Skip)?;
                copy.pull(OnConflict::KeepLocal)?;
            }
            Ok(())
        };
        self.deployment.locked(sync).await
    }

    /// Commits all changes after the operation has ended, and closes the session. Returns warnings for its log.
    pub(crate) async fn commit(&self) -> Result<Vec<String>, SyncError> {
        let fence = self.fence.clone();
        let commit = move |deployment: &Arc<Deployment>, copies: &mut Copies| {
            for copy in [&mut copies.work, &mut copies.resources] {
                copy.push(&fence, deployment.shared.quota, ChangingFiles::Include)?;
            }
            if close(deployment, &fence.writer) {
                let error = io_error("write to", deployment.state.path());
                deployment.state.mark_committed().map_err(error)?;
            }
            Ok(copies.take_warnings())
        };
        self.deployment.locked(commit).await
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        close(&self.deployment, &self.fence.writer);
    }
}

/// Keeps a new operation from sharing the directory with a replaced one, whose changes it would commit as its own.
fn require_current(running: &dyn Writer) -> Result<(), SyncError> {
    match Handle::current().block_on(running.is_current()) {
        Ok(true) => Ok(()),
        Ok(false) => Err(SyncError::OwnerUnknown(
            "a replaced operation has not stopped yet".into(),
        )),
        Err(error) => Err(SyncError::OwnerUnknown(error)),
    }
}

/// Removes a session's writer. Returns whether no session remains.
fn close(deployment: &Deployment, writer: &Arc<dyn Writer>) -> bool {
    let mut writers = deployment.writers();
    writers.retain(|other| !Arc::ptr_eq(other, writer));
    writers.is_empty()
}

impl Copies {
    fn reject_local_changes(&mut self, node: &str) -> Result<(), SyncError> {
        for copy in [&mut self.work, &mut self.resources] {
            if let Some(rejected) = copy.reject_local_changes()? {
                self.warnings.push(format!(
                    "an earlier operation on {node} ended before its files were replicated, and another node has used \
                     the directory since; its files were moved to {} on {node}",
                    rejected.display()
                ));
            }
        }
        Ok(())
    }

    fn take_warnings(&mut self) -> Vec<String> {
        const WARNINGS_MAX: usize = 20;
        let mut all = std::mem::take(&mut self.warnings);
        all.extend(self.work.take_warnings());
        all.extend(self.resources.take_warnings());
        if all.len() > WARNINGS_MAX {
            let omitted = all.len() - WARNINGS_MAX;
            all.truncate(WARNINGS_MAX);
            all.push(format!("{omitted} more warnings were omitted"));
        }
        all
    }
}
