//! The background worker that claims snapshot jobs and runs them one at a time.
//!
//! Any manager may run a job. The claim in the database, with its epoch, ensures that only one does. If that manager
//! fails, another one restarts the job.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::{Backoff, Shutdown, clock, progress, spawn_blocking_future};
use conclave_store::{SnapshotJob, SnapshotTask, StoreError};
use conclave_types::{EventKind, EventRecord, ExecutionStatus};
use uuid::Uuid;

use crate::SnapshotError;
use crate::snapshots::Inner;

/// Interval between polls for jobs. Polling picks up jobs that were created on a node that has since failed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of attempts for transient errors.
const MAX_ATTEMPTS: u32 = 10;

impl Inner {
    pub(crate) async fn run_worker(self: Arc<Self>, shutdown: Shutdown) {
        while !shutdown.is_requested() {
            match shutdown.run_until(self.claim()).await.map(progress::record) {
                None => return,
                Some(Ok(Some(job))) => {
                    let inner = Arc::clone(&self);
                    let stop = shutdown.clone();
                    // The job mixes blocking compression work with async I/O, so it runs on the blocking pool.
                    let running = spawn_blocking_future(async move { stop.run_until(inner.run_job(&job)).await });
                    if progress::allow(progress::LONG_ROUND, running).await.is_ok() {
                        continue;
                    }
                }
                Some(Ok(None)) => {}
                Some(Err(error)) => tracing::debug!(%error, "failed to poll for snapshot executions"),
            }
            tokio::select! {
                () = shutdown.requested() => return,
                () = self.job_created.notified() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn claim(&self) -> Result<Option<SnapshotJob>, StoreError> {
        let others: Vec<String> = {
            let live = self.live.borrow();
            if !live.contains(&self.node_name) {
                // This node is partitioned from the cluster, or does not know whether it is.
                return Ok(None);
            }
            live.iter().filter(|name| **name != self.node_name).cloned().collect()
        };
        self.store.snapshot_job_claim(&self.node_name, &others).await
    }

    async fn run_job(&self, job: &SnapshotJob) {
        let start_event = self.event(
            job,
            "workflow_started",
            format!("Starting '{}' workflow execution", job.task.workflow()),
        );
        tracing::info!(
            execution = %job.execution,
            snapshot = job.snapshot,
            workflow = job.task.workflow(),
            "snapshot execution started"
        );
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
        let mut attempts = 0;
        let outcome = loop {
            let Err(error) = self.attempt(job).await else {
                break Ok(());
            };
            if error.is_fenced() {
                tracing::info!(execution = %job.execution, "another manager will continue the snapshot execution");
                return;
            }
            attempts += 1;
            let should_retry = error.is_transient() && attempts < MAX_ATTEMPTS;
            if !should_retry && !self.must_roll_forward(job).await {
                break Err(error);
            }
            tracing::warn!(execution = %job.execution, %error, "a snapshot step failed; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        };
        self.finish_job(job, start_event, outcome).await;
    }

    async fn attempt(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        match job.task {
            SnapshotTask::Create => self.create(job).await,
            SnapshotTask::Restore => self.restore(job, self.store.snapshot_is_loaded(job).await?).await,
        }
    }

    /// Returns whether a restore must roll forward because the database has been, or may have been, replaced by the
    /// snapshot.
    async fn must_roll_forward(&self, job: &SnapshotJob) -> bool {
        job.task == SnapshotTask::Restore && self.store.snapshot_is_loaded(job).await.unwrap_or(true)
    }

    async fn finish_job(&self, job: &SnapshotJob, start_event: EventRecord, outcome: Result<(), SnapshotError>) {
        let workflow = job.task.workflow();
        let (status, kind, how) = match &outcome {
            Ok(()) => (
                ExecutionStatus::Terminated,
                "workflow_succeeded",
                "succeeded".to_owned(),
            ),
            Err(SnapshotError::Cancelled) => (ExecutionStatus::Cancelled, "workflow_cancelled", "cancelled".to_owned()),
            Err(error) => (ExecutionStatus::Failed, "workflow_failed", format!("failed: {error}")),
        };
        let mut events = vec![start_event];
        if outcome.is_ok() && job.task == SnapshotTask::Restore {
            let text = self.check_secrets().await;
            events.extend(text.map(|text| self.event(job, "workflow_stage", text)));
        }
        events.push(self.event(job, kind, format!("'{workflow}' workflow execution {how}")));
        let error = outcome.err().map(|error| error.to_string());
        tracing::info!(
            execution = %job.execution,
            snapshot = job.snapshot,
            workflow,
            how,
            "snapshot execution finished"
        );
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        loop {
            let ended = self.store.snapshot_job_end(job, status, error.as_deref(), &events);
            match ended.await {
                // If the job is fenced, another manager owns it now and finishes it.
                Ok(()) | Err(StoreError::Fenced(_)) => return,
                Err(error) => tracing::debug!(%error, "failed to record the end of an execution; retrying"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Returns a warning if restored secrets cannot be decrypted with any of this cluster's keys.
    async fn check_secrets(&self) -> Option<String> {
        // This re-encrypts the secrets that use older keys of this cluster, and counts those that cannot be decrypted.
        if let Err(error) = self.secrets.run_key_rotation().await {
            return Some(format!("Failed to check whether all secrets can be decrypted: {error}"));
        }
        let unreadable = self.secrets.rotation().unreadable;
        (unreadable > 0).then(|| {
            format!(
                "{unreadable} secret values were encrypted by another cluster and cannot be decrypted here: import \
                 them with `cfy secrets import`"
            )
        })
    }

    pub(crate) fn event(&self, job: &SnapshotJob, event_type: &str, message: String) -> EventRecord {
        let kind = EventKind::Event {
            event_type: event_type.into(),
        };
        EventRecord {
            message,
            manager_name: Some(self.node_name.clone()),
            ..EventRecord::new(Uuid::now_v7(), job.execution, kind, clock::now())
        }
    }
}
