//! The worker's side: commits a finished operation's files when its own manager is down or hangs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use conclave_attempts::CommitVerdict;
use conclave_filesync::{ContentHash, FileSyncError, run_blocking};
use conclave_operations::{Directories, DirectoryName};
use conclave_runtime::block_on;
use conclave_trees::{Head, ObjectReader, ObjectStore, Proposal, Purpose, Repository};
use conclave_worker::process::{FileDelivery, FinishedOperation};
use conclave_worker::{ManagerClient, ManagerError, ManagerRequest, TaskInfo, TaskRequests};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::takeover::{COPY_DIR, WorkerTurn};
use super::{Action, Request, decode, encode};
use crate::checkout::Extent;
use crate::conclusion::{Committed, conclude};
use crate::storage::DeploymentKey;
use crate::{NodeSettings, Result};

/// While a busy manager has the checkout's lock, most tries end at that lock and cost nothing.
const TRIES_PER_UNLOCKED_SCAN: u32 = 30;
/// Each open checkout has its baselines in memory.
static CHECKOUTS: Semaphore = Semaphore::const_new(4);

/// Stores files on behalf of a management worker.
pub struct WorkerFiles(pub NodeSettings);

#[async_trait::async_trait]
impl FileDelivery for WorkerFiles {
    async fn deliver(&self, finished: FinishedOperation<'_>) {
        let FinishedOperation {
            task,
            outcome,
            directories,
            managers,
            services,
            flush_log,
            is_manager_silent,
        } = finished;
        let repository = RemoteRepository {
            node: self.0.clone(),
            task: task.clone(),
            managers: managers.clone(),
        };
        let purpose = Purpose::Result(json!(outcome).to_string());
        let tries = AtomicU32::new(0);
        let commit = |extent| {
            let repository = repository.clone();
            let directories = Arc::clone(&directories);
            let purpose = purpose.clone();
            let should_scan = tries
                .fetch_add(1, Ordering::Relaxed)
                .is_multiple_of(TRIES_PER_UNLOCKED_SCAN);
            async move {
                flush_log().await;
                let _permit = CHECKOUTS.acquire().await;
                let attempt = CommitAttempt {
                    purpose,
                    extent,
                    should_scan,
                    is_manager_silent: is_manager_silent(),
                };
                run_blocking(move || repository.commit_checkout(&directories, attempt)).await
            }
        };
        let report_wait = |is_overdue: bool| {
            let repository = repository.clone();
            run_blocking(move || repository.call::<bool>(Action::ReportSpaceWait { is_overdue }))
        };
        let is_uninstall = task.directories.is_uninstall;
        let conclusion = conclude(commit, report_wait, outcome, is_uninstall, services).await;
        if conclusion.remaining.is_none() {
            return;
        }
        flush_log().await;
        managers.reply(task.token.expose(), conclusion.outcome).await;
        // A reply ends the lease too, but the task of a resumed execution no longer exists.
        if let Err(error) = run_blocking(move || repository.call::<()>(Action::ReleaseLease)).await {
            tracing::info!(%error, "failed to release a deployment's directories; the lease will expire");
        }
    }
}

struct CommitAttempt {
    purpose: Purpose,
    extent: Extent,
    should_scan: bool,
    is_manager_silent: bool,
}

#[derive(Clone)]
struct RemoteRepository {
    node: NodeSettings,
    task: TaskInfo,
    managers: ManagerClient,
}

impl RemoteRepository {
    fn key(&self) -> DeploymentKey {
        DeploymentKey::new(&self.task.tenant, &self.task.deployment, self.task.deployment_number)
    }

    fn commit_checkout(&self, directories: &Directories, attempt: CommitAttempt) -> Result<Committed> {
        let key = self.key();
        let mut checkout = self.node.checkout(directories, &key)?;
        // This check needs no lock, which a hung manager may hold.
        if attempt.should_scan && !checkout.has_changes(None)? {
            return Ok(Committed::default());
        }
        let failed = || FileSyncError::system("lock a directory in", directories.root());
        let name = DirectoryName::new(&key.tenant, &key.id);
        let Some(turn) = WorkerTurn::try_take(directories, &name).map_err(failed())? else {
            return Err(FileSyncError::Unavailable(
                "another operation is storing its files".into(),
            ));
        };
        if attempt.is_manager_silent && turn.copy_state_if_locked().map_err(failed())? {
            tracing::warn!(
                key.tenant,
                deployment = key.id,
                "the manager hangs with a directory lock; committing without it"
            );
            checkout = self.node.checkout_with_state(directories, &key, Some(COPY_DIR))?;
        }
        let report = self
            .node
            .commit(&key, &mut checkout, self, attempt.purpose, attempt.extent)?;
        Ok((report, checkout.take_warnings()))
    }

    fn call<T: DeserializeOwned>(&self, action: Action) -> Result<T> {
        Ok(self.exchange(action, &[])?.0)
    }

    /// Sends a request once. The caller retries without the checkout's lock, so a restarted manager can take over.
    fn exchange<T: DeserializeOwned>(&self, action: Action, objects: &[Bytes]) -> Result<(T, Vec<Bytes>)> {
        let is_idempotent = !matches!(action, Action::Commit(_));
        let header = Request {
            deployment: self.key(),
            node: self.node.name.clone(),
            action,
        };
        let request = ManagerRequest::post_bytes("/worker/directories", encode(&header, objects)?);
        let request = request.with_header("execution-token", self.task.token.expose());
        let response = match is_idempotent {
            true => block_on(&Handle::current(), self.managers.send(&request, Duration::ZERO))?,
            false => block_on(&Handle::current(), self.managers.send_once(&request))?,
        };
        match response {
            Ok(body) => decode(&body),
            Err(error @ ManagerError::Unreachable(_)) => Err(FileSyncError::Unavailable(error.to_string())),
            Err(ManagerError::OutOfSpace(message)) => Err(FileSyncError::RemoteDiskFull(message)),
            Err(error) => Err(FileSyncError::Remote(error.to_string())),
        }
    }
}

impl ObjectReader for RemoteRepository {
    fn read(&self, hashes: &[ContentHash]) -> Result<Vec<Bytes>> {
        Ok(self.exchange::<()>(Action::Read(hashes.to_vec()), &[])?.1)
    }
}

impl ObjectStore for RemoteRepository {
    fn reserve(&self, hashes: &[ContentHash]) -> Result<Vec<ContentHash>> {
        self.call(Action::Reserve(hashes.to_vec()))
    }

    fn write(&self, objects: Vec<Bytes>) -> Result<()> {
        self.exchange::<()>(Action::Write, &objects).map(drop)
    }
}

impl Repository for RemoteRepository {
    fn head(&self) -> Result<Head> {
        self.call(Action::Head)
    }

    fn settle(&self) -> Result<Head> {
        self.call(Action::Settle)
    }

    fn commit(&self, proposal: Proposal) -> Result<CommitVerdict> {
        self.call(Action::Commit(proposal))
    }
}
