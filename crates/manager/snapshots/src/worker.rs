//! Finds what is to be done with snapshots, and does one thing at a time.
//!
//! Any manager may; the claim in the record, with its epoch, makes it one. What a manager that died has left is begun anew by another.

use std::sync::Arc;
use std::time::Duration;

use conclave_runtime::{Backoff, Shutdown, aside, clock};
use conclave_store::{SnapshotJob, SnapshotTask, StoreError};
use conclave_types::{EventKind, EventRecord, ExecutionStatus};
use uuid::Uuid;

use crate::SnapshotError;
use crate::snapshots::Inner;

/// Catches what was ordered on another node that is gone.
const POLL: Duration = Duration::from_secs(5);
/// What may pass is tried so often.
const TRIES: u32 = 10;

impl Inner {
    pub(crate) async fn work(self: Arc<Self>, shutdown: Shutdown) {
        while !shutdown.is_requested() {
            match shutdown.run_until(self.claim()).await {
                None => return,
                Some(Ok(Some(job))) => {
                    let (inner, stop) = (Arc::clone(&self), shutdown.clone());
                    // It packs and unpacks, and waits in between.
                    let done = aside(async move { stop.run_until(inner.carry_out(&job)).await }).await;
                    if done.is_ok() {
                        continue;
                    }
                }
                Some(Ok(None)) => {}
                Some(Err(error)) => tracing::debug!(%error, "failed to poll for snapshot executions"),
            }
            tokio::select! {
                () = shutdown.requested() => return,
                () = self.news.notified() => {}
                () = tokio::time::sleep(POLL) => {}
            }
        }
    }

    async fn claim(&self) -> Result<Option<SnapshotJob>, StoreError> {
        let others: Vec<String> = {
            let live = self.live.borrow();
            if !live.contains(&self.me) {
                // This node is cut off, or not sure of it.
                return Ok(None);
            }
            live.iter().filter(|name| **name != self.me).cloned().collect()
        };
        self.store.snapshot_job_claim(&self.me, &others).await
    }

    async fn carry_out(&self, job: &SnapshotJob) {
        let begin = self.event(
            job,
            "workflow_started",
            format!("Starting '{}' workflow execution", job.task.workflow()),
        );
        tracing::info!(execution = %job.execution, snapshot = job.snapshot, workflow = job.task.workflow(), "begun");
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
        let mut tries = 0;
        let outcome = loop {
            let Err(error) = self.attempt(job).await else {
                break Ok(());
            };
            if error.is_fenced() {
                tracing::info!(execution = %job.execution, "another manager will continue the snapshot execution");
                return;
            }
            tries += 1;
            let may_pass = error.is_passing() && tries < TRIES;
            if !may_pass && !self.has_to_go_on(job).await {
                break Err(error);
            }
            tracing::warn!(execution = %job.execution, %error, "a snapshot step failed; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        };
        self.end(job, begin, outcome).await;
    }

    async fn attempt(&self, job: &SnapshotJob) -> Result<(), SnapshotError> {
        match job.task {
            SnapshotTask::Create => self.create(job).await,
            SnapshotTask::Restore => self.restore(job, self.store.snapshot_is_loaded(job).await?).await,
        }
    }

    /// Whether there is no way back: the record is that of the snapshot, or may be.
    async fn has_to_go_on(&self, job: &SnapshotJob) -> bool {
        job.task == SnapshotTask::Restore && self.store.snapshot_is_loaded(job).await.unwrap_or(true)
    }

    async fn end(&self, job: &SnapshotJob, begin: EventRecord, outcome: Result<(), SnapshotError>) {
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
        let mut events = vec![begin];
        if outcome.is_ok() && job.task == SnapshotTask::Restore {
            let text = self.look_at_secrets().await;
            events.extend(text.map(|text| self.event(job, "workflow_stage", text)));
        }
        events.push(self.event(job, kind, format!("'{workflow}' workflow execution {how}")));
        let error = outcome.err().map(|error| error.to_string());
        tracing::info!(execution = %job.execution, snapshot = job.snapshot, workflow, how, "ended");
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        loop {
            let ended = self.store.snapshot_job_end(job, status, error.as_deref(), &events);
            match ended.await {
                // Another one owns it by now, and ends it.
                Ok(()) | Err(StoreError::Fenced(_)) => return,
                Err(error) => tracing::debug!(%error, "failed to record the end of an execution; retrying"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// What to say of restored secrets that no key of this cluster opens.
    async fn look_at_secrets(&self) -> Option<String> {
        // It seals anew what older keys of this cluster open, and counts the rest.
        if let Err(error) = self.secrets.settle().await {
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
            manager_name: Some(self.me.clone()),
            ..EventRecord::new(Uuid::now_v7(), job.execution, kind, clock::now())
        }
    }
}
