//! Finds and claims executions to run. Each tenant's executions are claimed oldest first, by a task of their own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_auth::{new_execution_token, secret_hash};
use conclave_runtime::job::{self, Job, Round, RoundResult, Work};
use conclave_runtime::{Backoff, Shutdown, Tasks};
use conclave_store::{ClaimFilter, ClaimableExecution, StoreError, StoreNotification, WorkKind};
use conclave_types::ExecutionId;
use conclave_worker::WorkerTask;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::Instrument;

use crate::admission::Admission;
use crate::failed_ends::{self, FailedEnds};
use crate::handle::{Executor, ExecutorOptions, Inner};
use crate::owners::Owners;
use crate::ring::{Ring, should_claim};
use crate::run::Run;
use crate::tenant_tasks::{TenantTask, TenantTasks};

/// Interval for polling the database, in case a notification is lost.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The limit for the tasks whose round handles a batch of deployments.
pub(crate) const MAX_BATCH_AGE: Duration = Duration::from_secs(600);

struct Supervisor {
    executor: Executor,
    live: watch::Receiver<Vec<String>>,
    drained: watch::Receiver<Vec<String>>,
    owners: Owners,
    failed_ends: FailedEnds,
    claims: TenantTasks,
    /// Whether an event has started the round, and not the poll interval.
    is_woken: bool,
}

impl Work for Supervisor {
    async fn round(&mut self) -> RoundResult {
        let is_closed = self.live.has_changed().is_err() || self.drained.has_changed().is_err();
        if is_closed {
            return Ok(Round::Stopped);
        }
        let executor = &self.executor;
        let names = self.live.borrow_and_update().clone();
        self.drained.mark_unchanged();
        let available = executor.available(&names);
        for (name, reported_at) in executor.inner.manager_exits.lock().drain() {
            self.owners.record_exit(name, reported_at);
        }
        let owners = self.owners.update(&names, Instant::now());
        if std::mem::take(&mut self.is_woken) || executor.store().may_have_work(WorkKind::Executions).await {
            self.poll(&available, &owners).await?;
        } else {
            self.claims.clear_failures();
        }
        self.claims.check()?;
        self.failed_ends.check()?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        tokio::select! {
            () = self.executor.inner.wake.notified() => {}
            () = self.claims.poll_needed() => {}
            () = job::changed(&mut self.live) => {}
            () = job::changed(&mut self.drained) => {}
        }
        self.is_woken = true;
        self.executor.store().expect_work(WorkKind::Executions);
    }

    fn next_delay(&self) -> Option<Duration> {
        let until_expiry = self.owners.next_expiry()?.saturating_duration_since(Instant::now());
        Some(until_expiry.min(POLL_INTERVAL))
    }
}

impl Supervisor {
    /// Starts claiming this manager's share of the executions that none of the other `owners` runs.
    async fn poll(&self, available: &[String], owners: &[String]) -> Result<(), StoreError> {
        let executor = &self.executor;
        let me = &executor.inner.options.manager_name;
        let others: Vec<String> = owners.iter().filter(|name| *name != me).cloned().collect();
        // The order matters: a task that ends between these two lines must not hide its last claim.
        let busy = self.claims.begin_poll();
        let running: Vec<ExecutionId> = executor.lock_running().keys().copied().collect();
        let filter = ClaimFilter {
            excluded_owners: &others,
            excluded_tenants: &busy,
            excluded_executions: &running,
        };
        let unclaimed = executor.store().executions_unclaimed(filter).await?;
        if unclaimed.has_waiting {
            executor.inner.promotion_wake.notify_one();
        }
        let ring = Ring::of(available);
        let mut assigned = unclaimed.claimable;
        assigned.retain(|free| should_claim(free, me, available, &ring));
        let found = assigned.into_iter().map(|free| (free.tenant.clone(), free));
        self.claims.finish_poll(&busy, found, |task, executions| {
            let failures = self.failed_ends.clone();
            executor
                .clone()
                .claim_all(task, executions, available.to_vec(), failures)
        });
        Ok(())
    }
}

impl Executor {
    /// Continues the `inherited` operations of the node's management workers, and starts polling for work.
    pub fn start(options: ExecutorOptions, inherited: Vec<WorkerTask>, tasks: &Tasks) -> Self {
        let inner = Arc::new(Inner {
            admission: Admission::new(options.concurrent_operations),
            startups: Default::default(),
            options,
            tasks: tasks.clone(),
            without_permit: Default::default(),
            started: Instant::now(),
            remote_task_changes: tokio::sync::broadcast::Sender::new(1024),
            execution_changes: tokio::sync::broadcast::Sender::new(1024),
            wake: Notify::new(),
            promotion_wake: Notify::new(),
            manager_exits: Mutex::default(),
            plugins_update_wake: Notify::new(),
            running: Mutex::default(),
            recorders: Mutex::default(),
        });
        let executor = Self { inner };
        inherited.into_iter().for_each(|task| executor.inherit(task));
        tasks.spawn_event_loop("execution announcements", executor.clone().listen(tasks.shutdown()));
        executor.start_hook_job(tasks);
        executor.start_offer_job(tasks);
        executor.start_schedule_job(tasks);
        executor.start_clock_repair_job(tasks);
        executor.start_promotion_job(tasks);
        executor.start_supervisor_job(tasks);
        executor.start_hung_manager_job(tasks);
        executor
    }

    /// Turns database notifications into wake-ups. It uses a dedicated connection, and reconnects when that is lost.
    async fn listen(self, shutdown: Shutdown) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        while !shutdown.is_requested() {
            if let Some(Ok(mut notifications)) = shutdown.run_until(self.store().listen()).await {
                backoff.reset();
                // Notifications may have been missed while there was no connection, so every consumer is woken.
                self.inner.wake.notify_one();
                self.lock_running().values().for_each(|changed| changed.notify_one());
                self.inner.options.agent_manager.notify_agents_changed();
                while let Some(Some(notification)) = shutdown.run_until(notifications.next()).await {
                    match notification {
                        StoreNotification::Execution(id) => {
                            if let Some(changed) = self.lock_running().get(&id) {
                                changed.notify_one();
                            }
                            if self.may_be_claimant(id) {
                                self.inner.wake.notify_one();
                            }
                            // There is no receiver unless an operation waits for another deployment.
                            let _receivers = self.inner.execution_changes.send(id);
                        }
                        StoreNotification::ManagerExit(name) => {
                            self.inner.manager_exits.lock().insert(name, Instant::now());
                            self.inner.wake.notify_one();
                        }
                        StoreNotification::RemoteTask(id) => drop(self.inner.remote_task_changes.send(id)),
                        StoreNotification::Agents => self.inner.options.agent_manager.notify_agents_changed(),
                    }
                }
            }
            if !shutdown.sleep(backoff.next_delay()).await {
                return;
            }
        }
    }

    /// Returns whether this manager may have to claim a changed execution, or to promote those that wait for it.
    fn may_be_claimant(&self, id: ExecutionId) -> bool {
        let options = &self.inner.options;
        let available = self.available(&options.live.borrow());
        let assigned = Ring::of(&available).owner_of(&id.0.as_u128());
        assigned.is_none_or(|name| name == options.manager_name) || options.workdirs.has_leases()
    }

    fn start_supervisor_job(&self, tasks: &Tasks) {
        let supervisor = Supervisor {
            executor: self.clone(),
            live: self.inner.options.live.clone(),
            drained: self.inner.options.drained.clone(),
            owners: Owners::default(),
            failed_ends: FailedEnds::default(),
            claims: TenantTasks::new("execution claims", tasks),
            is_woken: true,
        };
        let job = Job::new("execution supervisor")
            .every(POLL_INTERVAL)
            .only_while(self.work_condition())
            .quiet();
        tasks.spawn_job(job, supervisor);
    }

    /// Claims executions of one tenant, which were assigned among the `available` managers.
    async fn claim_all(
        self,
        task: TenantTask,
        executions: Vec<ClaimableExecution>,
        available: Vec<String>,
        failures: FailedEnds,
    ) -> Result<(), String> {
        let polled_at = Instant::now();
        for free in executions {
            self.inner.startups.wait_for_capacity(&free.tenant).await;
            // A new poll also finds the executions of a dead manager, which must not wait for the whole backlog.
            let is_reassigned = self.available(&self.inner.options.live.borrow()) != available;
            if is_reassigned || polled_at.elapsed() > POLL_INTERVAL {
                task.request_poll();
                break;
            }
            let id = free.id;
            let claimed = self.claim_and_run(free, &failures).await;
            claimed.map_err(|error| format!("failed to claim execution {id}: {error}"))?;
            task.record_progress();
        }
        Ok(())
    }

    /// Starts running an execution, unless another manager claims it first.
    async fn claim_and_run(&self, free: ClaimableExecution, failures: &FailedEnds) -> Result<(), StoreError> {
        let tasks = &self.inner.tasks;
        let me = &self.inner.options.manager_name;
        let id = free.id;
        let epoch = free.owner_epoch;
        let token = new_execution_token();
        let hash = secret_hash(&token);
        let Some(claim) = self.store().execution_claim(id, epoch, me, &hash).await? else {
            return Ok(());
        };
        tracing::info!(execution = %id, workflow = claim.workflow, epoch = claim.owner_epoch, "execution claimed");
        let changed = Arc::new(Notify::new());
        self.lock_running().insert(id, Arc::clone(&changed));
        self.inner.startups.begin(claim.tenant.clone(), id);
        let executor = self.clone();
        let failures = failures.clone();
        let stop = tasks.shutdown();
        // A span of this level is enabled under every filter that logs anything.
        let tenant = claim.tenant.as_str();
        let deployment = claim.deployment.as_str();
        let span = tracing::error_span!("execution", tenant, deployment, execution = %id);
        tasks.spawn("execution", async move {
            let run = Run::new(executor.clone(), claim, token, changed, stop.clone()).run(free);
            let result = run.instrument(span).await;
            executor.inner.startups.finish(id);
            let may_run_again = result != Ok(false);
            let result = result.map(drop);
            failures.record(id, &result);
            if result.is_err() {
                stop.sleep(failed_ends::RETRY_DELAY).await;
            }
            executor.lock_running().remove(&id);
            // The execution may have been resumed while this run was ending.
            if may_run_again {
                executor.inner.wake.notify_one();
            }
            executor.wake_plugins_updates();
        });
        Ok(())
    }
}
