//! Gives each tenant's due work a task of its own, so that one tenant's backlog does not delay the others.
//!
//! A job polls for the work of the tenants that have no task. The tasks share the connection pool, which serves them in
//! the order of their requests, so the tenants take turns.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use conclave_model::TenantName;
use conclave_runtime::Tasks;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A task that has reported no progress for this long fails the rounds of its job.
const STALLED_AFTER: Duration = Duration::from_secs(120);

struct RunningTask {
    progressed_at: Instant,
    /// Whether a poll may have left out work of this tenant.
    needs_poll: bool,
}

#[derive(Default)]
struct State {
    running: HashMap<TenantName, RunningTask>,
    /// The error of each tenant's last task, while that tenant still has work.
    failures: HashMap<TenantName, String>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    poll_needed: Notify,
}

/// The tasks of one job, at most one for each tenant.
pub(crate) struct TenantTasks {
    name: &'static str,
    tasks: Tasks,
    shared: Arc<Shared>,
}

/// A task's entry in [`TenantTasks`]. Dropping the last clone lets the tenant have another task, also after a panic.
#[derive(Clone)]
pub(crate) struct TenantTask(Arc<Registration>);

struct Registration {
    tenant: TenantName,
    shared: Arc<Shared>,
}

impl TenantTask {
    pub(crate) fn record_progress(&self) {
        self.update(|task| task.progressed_at = Instant::now());
    }

    /// Makes the job poll again as soon as this task has ended.
    pub(crate) fn request_poll(&self) {
        self.update(|task| task.needs_poll = true);
    }

    fn update(&self, change: impl FnOnce(&mut RunningTask)) {
        if let Some(task) = self.0.shared.state.lock().running.get_mut(&self.0.tenant) {
            change(task);
        }
    }

    fn record_result(&self, result: Result<(), String>) {
        let Registration { tenant, shared } = &*self.0;
        let failures = &mut shared.state.lock().failures;
        match result {
            Ok(()) => failures.remove(tenant),
            Err(error) => failures.insert(tenant.clone(), error),
        };
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        let needs_poll = state.running.remove(&self.tenant).is_some_and(|task| task.needs_poll);
        // A failed task is repeated at the job's interval.
        if needs_poll && !state.failures.contains_key(&self.tenant) {
            self.shared.poll_needed.notify_one();
        }
    }
}

impl TenantTasks {
    pub(crate) fn new(name: &'static str, tasks: &Tasks) -> Self {
        Self {
            name,
            tasks: tasks.clone(),
            shared: Arc::default(),
        }
    }

    /// Returns the tenants that have a task. The poll must leave out their work.
    pub(crate) fn begin_poll(&self) -> Vec<TenantName> {
        let running = &mut self.shared.state.lock().running;
        running.values_mut().for_each(|task| task.needs_poll = true);
        running.keys().cloned().collect()
    }

    /// Starts a task for each tenant of the `found` items, which keep their order. `busy` is the result of
    /// [`Self::begin_poll`].
    pub(crate) fn finish_poll<Item, Work>(
        &self,
        busy: &[TenantName],
        found: impl IntoIterator<Item = (TenantName, Item)>,
        work: impl Fn(TenantTask, Vec<Item>) -> Work,
    ) where
        Work: Future<Output = Result<(), String>> + Send + 'static,
    {
        let mut by_tenant: BTreeMap<TenantName, Vec<Item>> = BTreeMap::new();
        for (tenant, item) in found {
            by_tenant.entry(tenant).or_default().push(item);
        }
        let has_work = |tenant: &TenantName| busy.contains(tenant) || by_tenant.contains_key(tenant);
        self.shared.state.lock().failures.retain(|tenant, _| has_work(tenant));
        for (tenant, items) in by_tenant {
            let task = self.register(tenant);
            let working = work(task.clone(), items);
            let recording = async move { task.record_result(working.await) };
            self.tasks.spawn(self.name, self.tasks.until_shutdown(recording));
        }
    }

    /// Records that no tenant has work, so that the job has skipped its poll.
    pub(crate) fn clear_failures(&self) {
        self.shared.state.lock().failures.clear();
    }

    fn register(&self, tenant: TenantName) -> TenantTask {
        let running = RunningTask {
            progressed_at: Instant::now(),
            needs_poll: false,
        };
        self.shared.state.lock().running.insert(tenant.clone(), running);
        TenantTask(Arc::new(Registration {
            tenant,
            shared: Arc::clone(&self.shared),
        }))
    }

    /// Resolves when a task has ended whose tenant may have more work.
    pub(crate) async fn poll_needed(&self) {
        self.shared.poll_needed.notified().await;
    }

    /// Returns the error of one task that has failed or hangs.
    pub(crate) fn check(&self) -> Result<(), String> {
        let state = self.shared.state.lock();
        if let Some(error) = state.failures.values().next() {
            return Err(error.clone());
        }
        for (tenant, task) in &state.running {
            if task.progressed_at.elapsed() > STALLED_AFTER {
                return Err(format!("the task `{}` of tenant {tenant} makes no progress", self.name));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls once. The work `hangs` never ends, and the work `fails` returns an error.
    fn poll(tasks: &TenantTasks, found: &[(&str, &'static str)]) -> Vec<TenantName> {
        let busy = tasks.begin_poll();
        let found = found.iter().map(|(tenant, item)| (TenantName::from(*tenant), *item));
        tasks.finish_poll(&busy, found, |_task, items| async move {
            match items[0] {
                "hangs" => std::future::pending().await,
                "fails" => Err("broken".to_owned()),
                _ => Ok(()),
            }
        });
        busy
    }

    async fn let_tasks_run() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_task_delays_no_other_tenant_and_is_reported() {
        let tasks = TenantTasks::new("work", &Tasks::new("test"));
        poll(&tasks, &[("large", "hangs"), ("small", "ends")]);
        let_tasks_run().await;
        assert_eq!(poll(&tasks, &[]), [TenantName::from("large")]);
        assert_eq!(tasks.check(), Ok(()));
        tokio::time::sleep(STALLED_AFTER).await;
        assert!(tasks.check().unwrap_err().contains("large"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_is_reported_until_the_work_succeeds_or_is_gone() {
        let tasks = TenantTasks::new("work", &Tasks::new("test"));
        for later_work in [&[("tenant", "ends")][..], &[]] {
            poll(&tasks, &[("tenant", "fails")]);
            let_tasks_run().await;
            assert_eq!(tasks.check(), Err("broken".to_owned()));
            poll(&tasks, later_work);
            let_tasks_run().await;
            assert_eq!(tasks.check(), Ok(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_requests_a_poll_only_if_one_has_left_out_its_tenant() {
        let tasks = TenantTasks::new("work", &Tasks::new("test"));
        let is_poll_needed = async || tokio::time::timeout(STALLED_AFTER, tasks.poll_needed()).await.is_ok();
        poll(&tasks, &[("tenant", "ends")]);
        assert!(!is_poll_needed().await);
        poll(&tasks, &[("tenant", "ends")]);
        poll(&tasks, &[]);
        assert!(is_poll_needed().await);
    }
}
