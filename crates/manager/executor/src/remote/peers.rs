//! Runs the central operations that other managers offer to this one (`workflows.spread_operations`).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use conclave_operations::Outcome;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use conclave_store::{RemoteTask, StoreError, retry_on_unavailable};
use conclave_types::OperationId;
use tokio::sync::broadcast;

use super::{POLL_INTERVAL, failed};
use crate::central::Requester;
use crate::handle::Executor;
use crate::supervisor::MAX_BATCH_AGE;

/// Interval for deleting the tasks of finished executions. It is also the poll interval while this manager is idle.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

struct OfferPoller {
    executor: Executor,
    changes: broadcast::Receiver<OperationId>,
    /// The offers that wait for a slot, by token hash.
    running: HashMap<String, ShutdownTrigger>,
    last_cleanup: Instant,
    is_idle: bool,
}

impl Work for OfferPoller {
    async fn round(&mut self) -> RoundResult {
        let executor = &self.executor;
        self.is_idle = false;
        self.changes = self.changes.resubscribe();
        // The cleanup also runs after a failed poll, because it may delete the task that caused the failure.
        let polled = executor.poll_offers(&mut self.running, &executor.inner.tasks).await;
        if self.last_cleanup.elapsed() >= CLEANUP_INTERVAL {
            executor.store().remote_tasks_clear().await?;
            executor.store().execution_secrets_expire().await?;
            self.last_cleanup = Instant::now();
        }
        polled?;
        self.is_idle = self.running.is_empty() && !executor.inner.options.spread_operations;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        // The executor owns the sender, so the channel cannot close.
        let _changed_or_lagged = self.changes.recv().await;
    }

    fn next_delay(&self) -> Option<Duration> {
        self.is_idle.then_some(CLEANUP_INTERVAL)
    }

    fn suspend(&mut self) {
        for (_, cancel) in self.running.drain() {
            cancel.fire();
        }
    }
}

impl Executor {
    pub(crate) fn start_offer_job(&self, tasks: &Tasks) {
        let job = Job::new("operations of other managers")
            .every(POLL_INTERVAL)
            .max_age(MAX_BATCH_AGE)
            .only_while(self.work_condition())
            .quiet();
        let poller = OfferPoller {
            executor: self.clone(),
            changes: self.inner.remote_task_changes.subscribe(),
            running: HashMap::new(),
            last_cleanup: Instant::now(),
            is_idle: false,
        };
        tasks.spawn_job(job, poller);
    }

    async fn poll_offers(
        &self,
        running: &mut HashMap<String, ShutdownTrigger>,
        tasks: &Tasks,
    ) -> Result<(), StoreError> {
        let store = self.store();
        let me = &self.inner.options.manager_name;
        let open = store.remote_tasks_open(me).await?;
        let wanted_by_hash: HashMap<&String, bool> = open
            .iter()
            .map(|task| (&task.offer.token_hash, task.should_run))
            .collect();
        running.retain(|hash, cancel| {
            let is_wanted = wanted_by_hash.get(hash) == Some(&true);
            if !is_wanted {
                cancel.fire();
            }
            is_wanted
        });
        for task in open {
            if running.contains_key(&task.offer.token_hash) {
                continue;
            }
            // A task without a lease that was accepted but is not running here belonged to an earlier process.
            if task.taken_by.is_some() || !task.should_run {
                self.reply(&task.offer, &Outcome::Cancelled).await?;
                continue;
            }
            let cancel = tasks.shutdown().child();
            running.insert(task.offer.token_hash.clone(), cancel.clone());
            tasks.spawn(
                "offered operation",
                self.clone().accept_offer(task, cancel.signal(), tasks.shutdown()),
            );
        }
        Ok(())
    }

    async fn accept_offer(self, task: RemoteTask, stop: Shutdown, shutdown: Shutdown) {
        let outcome = match self.run_offer(&task, &stop).await {
            Ok(None) => return,
            Ok(Some(outcome)) => outcome,
            Err(error) => failed(error.into()),
        };
        // A stopping manager leaves the task open until the ring has chosen another manager.
        if outcome == Outcome::Cancelled && shutdown.is_requested() {
            return;
        }
        self.inner.options.logs.flush().await;
        if let Err(error) = retry_on_unavailable(|| self.reply(&task.offer, &outcome)).await {
            tracing::error!(%error, operation = %task.offer.id, "failed to store an operation's result");
        }
    }

    /// Returns `None` if the operation is left to the management worker.
    async fn run_offer(&self, task: &RemoteTask, stop: &Shutdown) -> Result<Option<Outcome>, StoreError> {
        let Some(attempt) = stop
            .run_until(retry_on_unavailable(|| self.attempt_of(task, "")))
            .await
            .transpose()?
        else {
            return Ok(Some(Outcome::Cancelled));
        };
        let requester = Requester::Peer(task.offer.token_hash.clone());
        let started = attempt.start_in_worker(attempt.is_resumed, requester, stop).await;
        Ok(started.is_none().then_some(Outcome::Cancelled))
    }
}
