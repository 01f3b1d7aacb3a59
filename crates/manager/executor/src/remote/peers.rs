//! Runs the central operations that other managers offer to this one (`workflows.spread_operations`).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use conclave_agent_manager::AgentLifecycleStep;
use conclave_operations::Outcome;
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks, progress};
use conclave_store::{RemoteTask, StoreError, retry_on_unavailable};

use super::{POLL_INTERVAL, failed};
use crate::central::Requester;
use crate::handle::Executor;

/// Interval for deleting the tasks of finished executions. It is also the poll interval while this manager is idle.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

impl Executor {
    /// Runs the operations that other managers offer to this one, until shutdown.
    pub(crate) async fn work_for_peers(self, tasks: Tasks) {
        let store = self.store();
        let shutdown = tasks.shutdown();
        let mut changes = self.inner.remote_task_changes.subscribe();
        let mut last_cleanup = Instant::now();
        // The offers that wait for a slot, by token hash.
        let mut running: HashMap<String, ShutdownTrigger> = HashMap::new();
        let working = async {
            loop {
                changes = changes.resubscribe();
                let polled = progress::record(self.poll_offers(&mut running, &tasks).await);
                if let Err(error) = &polled {
                    tracing::debug!(%error, "failed to poll for tasks from other managers");
                }
                if last_cleanup.elapsed() >= CLEANUP_INTERVAL
                    && store.remote_tasks_clear().await.is_ok()
                    && store.execution_secrets_expire().await.is_ok()
                {
                    last_cleanup = Instant::now();
                }
                let is_idle = polled.is_ok() && running.is_empty() && !self.inner.options.spread_operations;
                let _either =
                    tokio::time::timeout(if is_idle { CLEANUP_INTERVAL } else { POLL_INTERVAL }, changes.recv()).await;
            }
        };
        shutdown.run_until::<()>(working).await;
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
        let store = self.store();
        let hash = &task.offer.token_hash;
        let Some(attempt) = stop
            .run_until(retry_on_unavailable(|| self.attempt_of(task, "")))
            .await
            .transpose()?
        else {
            return Ok(Some(Outcome::Cancelled));
        };
        let Some(step) = AgentLifecycleStep::from_function(&attempt.task.function) else {
            let started = attempt
                .start_in_worker(attempt.is_resumed, Requester::Peer(hash.clone()), stop)
                .await;
            return Ok(started.is_none().then_some(Outcome::Cancelled));
        };
        // Only managers of earlier releases offer agent steps.
        if !retry_on_unavailable(|| store.remote_task_take(hash, hash, &self.inner.options.manager_name)).await? {
            return Ok(Some(Outcome::Cancelled));
        }
        Ok(Some(attempt.run_agent_step(step, stop).await))
    }
}
