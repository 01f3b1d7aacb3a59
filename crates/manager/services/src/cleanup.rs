//! Removes the files of deleted resources and of failed uploads, and expired idempotency keys.
//!
//! Replicated files cannot be part of a request's transaction. A request therefore stores a cleanup in the database,
//! and runs it when the transaction has ended. If its manager dies first, any manager runs the cleanup later.

use std::sync::Arc;
use std::time::Duration;

use conclave_filesync::Expected;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_snapshots::Snapshots;
use conclave_store::request_transaction::{self, Outcome};
use conclave_store::{FileCleanup, FileUsage, MarkerExpiry, ResourceWithFiles, WorkKind};

use crate::{Result, Services, Session};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// One round can remove the files of thousands of deleted deployments.
const ROUND_ALLOWANCE: Duration = Duration::from_secs(1800);
/// An upload that has not committed this long after its files started to replicate counts as abandoned.
const ABANDONED_UPLOAD_DELAY: Duration = Duration::from_secs(2 * 3600);
const BLUEPRINT_AREAS: [&str; 2] = ["blueprints", "uploaded-blueprints"];
const DEPLOYMENT_AREAS: [&str; 2] = ["deployments", conclave_workdirs::AREA];

fn paths_of(resource: &ResourceWithFiles) -> Vec<String> {
    let in_each = |areas: &[&str], path: &str| areas.iter().map(|area| format!("{area}/{path}")).collect();
    match resource {
        ResourceWithFiles::Blueprint { tenant, id } => in_each(&BLUEPRINT_AREAS, &format!("{tenant}/{id}")),
        ResourceWithFiles::Deployment { tenant, id } => in_each(&DEPLOYMENT_AREAS, &format!("{tenant}/{id}")),
        ResourceWithFiles::Plugin { id } => vec![format!("plugins/{id}")],
        ResourceWithFiles::Snapshot { id } => vec![Snapshots::archive_path(id)],
        ResourceWithFiles::Tenant { id } => {
            let areas = [&BLUEPRINT_AREAS[..], &DEPLOYMENT_AREAS, &["tenant-resources"]].concat();
            in_each(&areas, id)
        }
    }
}

fn log_failure(cleanup: &FileCleanup, result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!(resource = ?cleanup.resource, %error, "failed to clean up a resource's files; retrying later");
    }
}

impl Session {
    /// Removes the files of a resource that this request deletes, once the request has committed.
    pub(crate) async fn remove_files_on_commit(&self, resource: ResourceWithFiles) -> Result<()> {
        let cleanup = self.store.file_cleanup_create(resource, Duration::ZERO).await?;
        let services = Arc::clone(&self.services);
        let remove = async move { log_failure(&cleanup, services.clean_up_files(&cleanup).await) };
        request_transaction::after_commit(remove).await;
        Ok(())
    }

    /// Removes the files that this request is about to write, unless their resource exists when the request has ended.
    pub(crate) async fn remove_files_unless_created(&self, resource: ResourceWithFiles) -> Result<()> {
        let create = self.store.file_cleanup_create(resource, ABANDONED_UPLOAD_DELAY);
        let cleanup = request_transaction::outside(create).await?;
        let services = Arc::clone(&self.services);
        let end_upload = |outcome| async move {
            // A commit with an unknown outcome may still be in progress, so its files stay protected.
            if outcome != Outcome::Unknown {
                log_failure(&cleanup, services.clean_up_upload(&cleanup).await);
            }
        };
        request_transaction::after_end(end_upload).await;
        Ok(())
    }
}

struct RequestCleanup {
    services: Arc<Services>,
    markers: MarkerExpiry,
}

impl Work for RequestCleanup {
    async fn round(&mut self) -> RoundResult {
        let store = &self.services.store;
        store.commit_markers_expire(&mut self.markers).await?;
        if !store.may_have_work(WorkKind::RequestCleanup).await {
            return Ok(Round::Done);
        }
        store.idempotency_keys_expire().await?;
        let mut result = Ok(Round::Done);
        for cleanup in store.file_cleanups_due().await? {
            // A failed cleanup stays due, and does not block the others.
            match self.services.clean_up_files(&cleanup).await {
                Err(error) if error.status >= 500 => {
                    let reason = error.log_message();
                    result = Err(format!("failed to clean up the files of {:?}: {reason}", cleanup.resource).into());
                }
                // A user causes the other errors, such as an invalid path or a conflict with a new upload.
                other => log_failure(&cleanup, other),
            }
        }
        result
    }
}

impl Services {
    /// Starts the task that finishes the cleanups of interrupted requests and deletes expired keys and markers.
    pub fn start_cleanup(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("request cleanup")
            .every(POLL_INTERVAL)
            .first_delay(POLL_INTERVAL)
            .long_rounds(ROUND_ALLOWANCE)
            .quiet();
        let cleanup = RequestCleanup {
            services: Arc::clone(self),
            markers: MarkerExpiry::default(),
        };
        tasks.spawn_job(job, cleanup);
    }

    async fn clean_up_upload(&self, cleanup: &FileCleanup) -> Result<()> {
        if self.store.file_usage(&cleanup.resource).await? == FileUsage::Used {
            return Ok(self.store.file_cleanup_delete(cleanup.id).await?);
        }
        self.store.file_cleanup_make_due(cleanup.id).await?;
        self.clean_up_files(cleanup).await
    }

    async fn clean_up_files(&self, cleanup: &FileCleanup) -> Result<()> {
        // The versions are read before the database. An upload that the query below misses therefore writes newer
        // versions, which the conditional removal leaves alone.
        self.files.catch_up().await?;
        let mut removals = Vec::new();
        for path in paths_of(&cleanup.resource) {
            // A missing path is removed too, because that change makes the nodes delete their local working copies.
            let entry = self.files.entry(&path);
            let expected = entry.map_or(Expected::Nothing, |entry| Expected::Version(entry.version));
            removals.push((path, expected));
        }
        match self.store.file_usage(&cleanup.resource).await? {
            FileUsage::Undecided => return Ok(()),
            FileUsage::Used => {}
            FileUsage::Unused if !self.store.proves_current().await? => return Ok(()),
            FileUsage::Unused => {
                // The name becomes free for other scripts, so no database that still has the row may pass as current.
                if matches!(cleanup.resource, ResourceWithFiles::Blueprint { .. }) {
                    self.store.identity_renew().await?;
                }
                for (path, expected) in removals {
                    self.files.remove_if(path, expected).await?;
                }
                if let ResourceWithFiles::Snapshot { id } = &cleanup.resource {
                    self.remove_if_empty(&Snapshots::directory(id)).await?;
                }
            }
        }
        Ok(self.store.file_cleanup_delete(cleanup.id).await?)
    }

    async fn remove_if_empty(&self, directory: &str) -> Result<()> {
        if self.files.list(directory).is_some_and(|children| children.is_empty()) {
            self.files.remove_if(directory, Expected::Childless).await?;
        }
        Ok(())
    }
}
