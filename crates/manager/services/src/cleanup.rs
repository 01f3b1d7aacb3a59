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

use crate::{Error, Result, Services, Session};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// One round can remove the files of thousands of deleted deployments.
const ROUND_ALLOWANCE: Duration = Duration::from_secs(1800);
/// An upload that has not committed this long after its files started to replicate counts as abandoned.
const ABANDONED_UPLOAD_DELAY: Duration = Duration::from_secs(2 * 3600);
/// The number of resources whose files one replicated change removes.
const BATCH_SIZE: usize = 500;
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

fn log_failure(cleanup: &FileCleanup, error: &Error) {
    tracing::warn!(resource = ?cleanup.resource, %error, "failed to clean up a resource's files; retrying later");
}

impl Session {
    /// Removes the files of resources that this request deletes, once the request has committed.
    pub(crate) async fn remove_files_on_commit(&self, resources: Vec<ResourceWithFiles>) -> Result<()> {
        let cleanups = self.store.file_cleanups_create(resources, Duration::ZERO).await?;
        let services = Arc::clone(&self.services);
        let remove = async move {
            for (cleanup, error) in services.clean_up_files(&cleanups).await {
                log_failure(cleanup, &error);
            }
        };
        request_transaction::after_commit(remove).await;
        Ok(())
    }

    /// Removes the files that this request is about to write, unless their resource exists when the request has ended.
    pub(crate) async fn remove_files_unless_created(&self, resource: ResourceWithFiles) -> Result<()> {
        let create = self.store.file_cleanups_create(vec![resource], ABANDONED_UPLOAD_DELAY);
        let cleanups = request_transaction::outside(create).await?;
        let services = Arc::clone(&self.services);
        let end_upload = |outcome| async move {
            // A commit with an unknown outcome may still be in progress, so its files stay protected.
            if outcome == Outcome::Unknown {
                return;
            }
            for cleanup in &cleanups {
                if let Err(error) = services.clean_up_upload(cleanup).await {
                    log_failure(cleanup, &error);
                }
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
        let due = store.file_cleanups_due().await?;
        for (cleanup, error) in self.services.clean_up_files(&due).await {
            if error.status >= 500 {
                let reason = error.log_message();
                result = Err(format!("failed to clean up the files of {:?}: {reason}", cleanup.resource).into());
            } else {
                // A user causes the other errors, such as an invalid path or a conflict with a new upload.
                log_failure(cleanup, &error);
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
        let batch = std::slice::from_ref(cleanup);
        if self.store.file_usages(batch).await? == [FileUsage::Used] {
            return Ok(self.store.file_cleanups_delete(&[cleanup.id]).await?);
        }
        self.store.file_cleanup_make_due(cleanup.id).await?;
        self.clean_up_batch(batch).await
    }

    /// Runs cleanups, and returns those that have failed. They stay due.
    async fn clean_up_files<'c>(&self, cleanups: &'c [FileCleanup]) -> Vec<(&'c FileCleanup, Error)> {
        let mut failures = Vec::new();
        let mut batches = Vec::from_iter(cleanups.chunks(BATCH_SIZE));
        while let Some(batch) = batches.pop() {
            match self.clean_up_batch(batch).await {
                Ok(()) => {}
                // An invalid path or a conflict with a new upload must not block the other cleanups of its batch.
                Err(error) if error.status < 500 && batch.len() > 1 => batches.extend(batch.chunks(batch.len() / 2)),
                Err(error) => failures.push((&batch[0], error)),
            }
        }
        failures
    }

    /// Removes the files of all unused resources in one replicated change.
    async fn clean_up_batch(&self, cleanups: &[FileCleanup]) -> Result<()> {
        // The versions are read before the database. An upload that the query below misses therefore writes newer
        // versions, which the conditional removal leaves alone.
        self.files.catch_up().await?;
        let versions = Vec::from_iter(cleanups.iter().map(|cleanup| self.current_versions(&cleanup.resource)));
        let usages = self.store.file_usages(cleanups).await?;
        let may_remove = usages.contains(&FileUsage::Unused) && self.store.proves_current().await?;
        let mut finished = Vec::new();
        let mut unused = Vec::new();
        let mut removals = Vec::new();
        for ((cleanup, usage), versions) in cleanups.iter().zip(usages).zip(versions) {
            match usage {
                FileUsage::Used => finished.push(cleanup.id),
                FileUsage::Unused if may_remove => {
                    finished.push(cleanup.id);
                    unused.push(&cleanup.resource);
                    removals.extend(versions);
                }
                FileUsage::Unused | FileUsage::Undecided => {}
            }
        }
        if !unused.is_empty() {
            self.remove_unused(&unused, removals).await?;
        }
        if !finished.is_empty() {
            self.store.file_cleanups_delete(&finished).await?;
        }
        Ok(())
    }

    /// A missing path is included, because its removal makes the nodes delete their local working copies.
    fn current_versions(&self, resource: &ResourceWithFiles) -> Vec<(String, Expected)> {
        let with_version = |path: String| {
            let entry = self.files.entry(&path);
            (
                path,
                entry.map_or(Expected::Nothing, |entry| Expected::Version(entry.version)),
            )
        };
        paths_of(resource).into_iter().map(with_version).collect()
    }

    async fn remove_unused(&self, resources: &[&ResourceWithFiles], removals: Vec<(String, Expected)>) -> Result<()> {
        // The name becomes free for other scripts, so no database that still has the row may pass as current.
        let is_blueprint = |resource: &&ResourceWithFiles| matches!(resource, ResourceWithFiles::Blueprint { .. });
        if resources.iter().any(is_blueprint) {
            self.store.identity_renew().await?;
        }
        self.files.remove_all_if(removals).await?;
        for resource in resources {
            if let ResourceWithFiles::Snapshot { id } = resource {
                self.remove_if_empty(&Snapshots::directory(id)).await?;
            }
        }
        Ok(())
    }

    async fn remove_if_empty(&self, directory: &str) -> Result<()> {
        if self.files.list(directory).is_some_and(|children| children.is_empty()) {
            self.files.remove_if(directory, Expected::Childless).await?;
        }
        Ok(())
    }
}
