//! The background worker that claims snapshot jobs and runs them one at a time.
//!
//! Any manager may run a job. The claim in the database, with its epoch, ensures that only one does. If that manager
//! fails, another one restarts the job.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Retry, Shutdown, Tasks, clock, progress, spawn_blocking_future};
use conclave_store::{SnapshotJob, SnapshotTask, StoreError, WorkKind};
use conclave_types::{EventKind, EventRecord, ExecutionStatus};
use uuid::Uuid;

use crate::SnapshotError;
use crate::snapshots::Inner;

/// Interval between polls for jobs. Polling picks up jobs that were created on a node that has since failed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of attempts for transient errors.
const MAX_ATTEMPTS: u32 = 10;

/// Claims a job in one round and runs it in the next, so that a long job does not prolong the report of failed polls.
struct Worker {
    inner: Arc<Inner>,
    shutdown: Shutdown,
    claimed: Option<SnapshotJob>,
    /// Whether the last job panicked. Claiming it again then does not count as a success.
    has_panicked: bool,
    /// The end of the last job, until a round has stored it.
    unrecorded: Option<JobEnd>,
}

struct JobEnd {
    job: SnapshotJob,
    status: ExecutionStatus,
    error: Option<String>,
    events: Vec<EventRecord>,
}

impl Worker {
    /// A snapshot that fails does not fail the round, because its execution reports the error.
    async fn run(&mut self, job: SnapshotJob) -> RoundResult {
        let inner = Arc::clone(&self.inner);
        let stop = self.shutdown.clone();
        // The job mixes blocking compression work with async I/O, so it runs on the blocking pool.
        let running = spawn_blocking_future(async move { stop.run_until(inner.run_job(job)).await });
        let finished = progress::allow(progress::LONG_ROUND, running).await;
        self.has_panicked = finished.is_err();
        self.unrecorded = finished?.flatten();
        Ok(Round::More)
    }
}

impl Work for Worker {
    async fn round(&mut self) -> RoundResult {
        if let Some(end) = &self.unrecorded {
            let Some(recorded) = self.shutdown.run_until(self.inner.record_end(end)).await else {
                return Ok(Round::Stopped);
            };
            recorded?;
            self.unrecorded = None;
        }
        if let Some(job) = self.claimed.take() {
            return self.run(job).await;
        }
        let Some(claimed) = self.shutdown.run_until(self.inner.claim()).await else {
            return Ok(Round::Stopped);
        };
        self.claimed = claimed?;
        let is_retry = self.has_panicked && self.claimed.is_some();
        Ok(if is_retry { Round::More } else { Round::Done })
    }

    async fn wake(&mut self) {
        self.inner.job_created.notified().await;
        self.inner.store.expect_work(WorkKind::SystemExecutions);
    }

    fn next_delay(&self) -> Option<Duration> {
        self.claimed.is_some().then_some(Duration::ZERO)
    }
}

impl Inner {
    pub(crate) fn start_worker(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("snapshots").every(POLL_INTERVAL).handles_shutdown().quiet();
        let worker = Worker {
            inner: Arc::clone(self),
            shutdown: tasks.shutdown(),
            claimed: None,
            has_panicked: false,
            unrecorded: None,
        };
        tasks.spawn_job(job, worker);
    }

    async fn claim(&self) -> Result<Option<SnapshotJob>, StoreError> {
        if !self.store.may_have_work(WorkKind::SystemExecutions).await {
            return Ok(None);
        }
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

    async fn run_job(&self, claimed: SnapshotJob) -> Option<JobEnd> {
        let job = &claimed;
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
        let mut attempts = 0;
        let attempt = || {
            attempts += 1;
            async move {
                match self.attempt(job).await {
                    Err(error) if self.should_retry(job, &error, attempts).await => Err(error),
                    outcome => Ok(outcome),
                }
            }
        };
        let log = |error: &SnapshotError| {
            tracing::warn!(execution = %job.execution, %error, "a snapshot step failed; retrying");
        };
        let retry = Retry::with_backoff(Duration::from_millis(200), Duration::from_secs(10));
        let outcome = retry.until_ok(attempt, log).await;
        if outcome.as_ref().is_err_and(SnapshotError::is_fenced) {
            tracing::info!(execution = %job.execution, "another manager will continue the snapshot execution");
            return None;
        }
        Some(self.finish_job(claimed, start_event, outcome).await)
    }

    async fn attempt(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        match job.task {
            SnapshotTask::Create => self.create(job).await,
            SnapshotTask::Restore => self.restore(job, self.store.snapshot_is_loaded(job).await?).await,
        }
    }

    async fn should_retry(&self, job: &SnapshotJob, error: &SnapshotError, attempts: u32) -> bool {
        if error.is_fenced() {
            return false;
        }
        (error.is_transient() && attempts < MAX_ATTEMPTS) || self.must_roll_forward(job).await
    }

    /// Returns whether a restore must roll forward because the database has been, or may have been, replaced by the
    /// snapshot.
    async fn must_roll_forward(&self, job: &SnapshotJob) -> bool {
        job.task == SnapshotTask::Restore && self.store.snapshot_is_loaded(job).await.unwrap_or(true)
    }

    async fn finish_job(
        &self,
        job: SnapshotJob,
        start_event: EventRecord,
        outcome: Result<(), SnapshotError>,
    ) -> JobEnd {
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
            events.extend(text.map(|text| self.event(&job, "workflow_stage", text)));
        }
        events.push(self.event(&job, kind, format!("'{workflow}' workflow execution {how}")));
        let error = outcome.err().map(|error| error.to_string());
        tracing::info!(
            execution = %job.execution,
            snapshot = job.snapshot,
            workflow,
            how,
            "snapshot execution finished"
        );
        JobEnd {
            job,
            status,
            error,
            events,
        }
    }

    async fn record_end(&self, end: &JobEnd) -> Result<(), StoreError> {
        let error = end.error.as_deref();
        let recording = self.store.snapshot_job_end(&end.job, end.status, error, &end.events);
        match recording.await {
            // If the job is fenced, another manager owns it now and finishes it.
            Err(StoreError::Fenced(_)) => Ok(()),
            result => result,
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
