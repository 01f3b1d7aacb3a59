//! Takes events from the database's queue and runs their hooks. An event stays queued until its hook has ended.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_model::TenantName;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::{ClaimedHookEvent, StoreError};
use conclave_types::ExecutionId;
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast};

use crate::handle::Executor;
use crate::hooks::{Hook, read_hooks};
use crate::supervisor::POLL_INTERVAL;

/// Maximum number of hooks that run concurrently on a node.
const MAX_RUNNING_HOOKS: usize = 15;
const MAX_RUNNING_HOOKS_PER_TENANT: usize = 5;
/// The time after which another manager repeats the hook of one that has failed.
const LEASE: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(LEASE.as_millis() > 2 * RENEWAL_INTERVAL.as_millis());
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct RunningHooks {
    by_tenant: Mutex<HashMap<String, usize>>,
    ended: Notify,
}

impl RunningHooks {
    /// Returns the tenants that have reached their limit, or `None` if the node has reached its own.
    fn busy_tenants(&self) -> Option<Vec<String>> {
        let mut by_tenant = self.by_tenant.lock();
        by_tenant.retain(|_, count| *count > 0);
        if by_tenant.values().sum::<usize>() >= MAX_RUNNING_HOOKS {
            return None;
        }
        let busy = by_tenant
            .iter()
            .filter(|(_, count)| **count >= MAX_RUNNING_HOOKS_PER_TENANT);
        Some(busy.map(|(tenant, _)| tenant.clone()).collect())
    }
}

struct HookQueue {
    executor: Executor,
    execution_changes: broadcast::Receiver<ExecutionId>,
    running: Arc<RunningHooks>,
    /// The tenant of the last event. The next event belongs to another one, if possible.
    previous_tenant: TenantName,
    /// Whether this manager had a hooks file at its last maintenance.
    has_hooks: bool,
    maintained_at: Option<Instant>,
}

impl Work for HookQueue {
    async fn round(&mut self) -> RoundResult {
        self.execution_changes = self.execution_changes.resubscribe();
        let file = self.executor.inner.options.hooks_file.get();
        self.maintain_if_due(file.is_some()).await?;
        match file {
            Some(file) => self.start_next(&file).await,
            None => Ok(Round::Done),
        }
    }

    async fn wake(&mut self) {
        tokio::select! {
            _changed_or_lagged = self.execution_changes.recv(), if self.has_hooks => {}
            () = self.running.ended.notified() => {}
        }
    }
}

impl HookQueue {
    async fn maintain_if_due(&mut self, has_hooks: bool) -> Result<(), StoreError> {
        let is_recent = self.maintained_at.is_some_and(|at| at.elapsed() < MAINTENANCE_INTERVAL);
        if is_recent && has_hooks == self.has_hooks {
            return Ok(());
        }
        let options = &self.executor.inner.options;
        let live = options.live.borrow().clone();
        options
            .store
            .hook_manager_set(&options.manager_name, has_hooks, &live)
            .await?;
        // After a long outage of the cluster, the hooks get an attempt before their events expire.
        if self.maintained_at.is_some() {
            let count = options.store.hook_events_expire().await?;
            if count > 0 {
                tracing::warn!(count, "gave up hooks that could not be run within three days");
            }
        }
        self.has_hooks = has_hooks;
        self.maintained_at = Some(Instant::now());
        Ok(())
    }

    async fn start_next(&mut self, file: &Path) -> RoundResult {
        let executor = self.executor.clone();
        let options = &executor.inner.options;
        let live = options.live.borrow().clone();
        let is_available = executor.available(&live).contains(&options.manager_name);
        let Some(busy) = self.running.busy_tenants().filter(|_| is_available) else {
            return Ok(Round::Done);
        };
        // The events wait while the file is invalid.
        let path = file.to_owned();
        let hooks = tokio::task::spawn_blocking(move || read_hooks(&path)).await?;
        let hooks = hooks.map_err(|error| format!("failed to read the hooks in {}: {error}", file.display()))?;
        let claimed = executor
            .store()
            .hook_event_claim(&self.previous_tenant, &busy, LEASE)
            .await?;
        let Some(event) = claimed else {
            return Ok(Round::Done);
        };
        self.previous_tenant = event.tenant_name.clone();
        let Some(hook) = hooks.into_iter().find(|hook| hook.matches(&event)) else {
            executor.store().hook_event_finish(&event).await?;
            return Ok(Round::More);
        };
        let tenant = event.tenant_name.to_string();
        let running = Arc::clone(&self.running);
        *running.by_tenant.lock().entry(tenant.clone()).or_default() += 1;
        self.executor.inner.tasks.spawn("hook", async move {
            if let Err(error) = Box::pin(executor.attempt_hook(hook, &event)).await {
                tracing::warn!(execution = %event.execution_id, %error, "failed to store the end of a hook; retrying");
            }
            running.by_tenant.lock().entry(tenant).and_modify(|count| *count -= 1);
            running.ended.notify_one();
        });
        Ok(Round::More)
    }
}

impl Executor {
    pub(crate) fn start_hook_job(&self, tasks: &Tasks) {
        let queue = HookQueue {
            executor: self.clone(),
            execution_changes: self.inner.execution_changes.subscribe(),
            running: Arc::default(),
            previous_tenant: TenantName::default(),
            has_hooks: false,
            maintained_at: None,
        };
        let job = Job::new("hook queue")
            .every(POLL_INTERVAL)
            .backoff(Duration::from_millis(100), POLL_INTERVAL)
            .only_while(self.work_condition())
            .quiet();
        tasks.spawn_job(job, queue);
    }

    async fn attempt_hook(&self, hook: Hook, event: &ClaimedHookEvent) -> Result<(), StoreError> {
        let shutdown = self.inner.tasks.shutdown();
        let result = tokio::select! {
            result = shutdown.run_until(self.run_hook(hook, event)) => result,
            () = self.renew_hook_lease(event) => return Ok(()),
            () = self.work_forbidden() => None,
        };
        let delay = match result {
            Some(Ok(())) => return self.store().hook_event_finish(event).await,
            Some(Err(error)) => {
                tracing::warn!(execution = %event.execution_id, %error, "failed to run a hook to its end; retrying");
                Duration::from_secs(2_u64.saturating_pow(event.attempt.unsigned_abs())).min(MAX_RETRY_DELAY)
            }
            // This manager is stopping or held, so the next one that may run hooks continues at once.
            None => Duration::ZERO,
        };
        self.store().hook_event_postpone(event, delay).await.map(drop)
    }

    /// Renews the lease of an event. Returns when another attempt has taken it over.
    async fn renew_hook_lease(&self, event: &ClaimedHookEvent) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            match self.store().hook_event_postpone(event, LEASE).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => tracing::debug!(%error, "failed to renew the lease of a hook; retrying"),
            }
        }
    }
}
