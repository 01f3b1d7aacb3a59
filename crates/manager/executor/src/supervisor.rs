//! Finds executions to run.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_auth::{new_secret, secret_hash};
use conclave_operations::{Dispatcher, ServiceError};
use conclave_runtime::{Backoff, Shutdown, Tasks};
use conclave_secrets::Secrets;
use conclave_store::{Store, StoreError};
use conclave_types::{EventRecord, ExecutionId};
use conclave_workflow::Settings;
use futures::StreamExt;
use tokio::sync::{Notify, watch};

use crate::admission::Admission;
use crate::owners::Owners;
use crate::plugin_workflow::WorkflowRecord;
use crate::ring::is_for;
use crate::run::Run;

/// Catches what a lost announcement would leave lying.
pub(crate) const POLL: Duration = Duration::from_secs(2);

/// Takes log lines and plugin events on their way to the record.
#[async_trait::async_trait]
pub trait LogOutlet: Send + Sync {
    /// Takes one. It waits while too many are under way, and the script that writes them with it.
    async fn send(&self, line: EventRecord);

    /// Waits until the lines that were sent before are recorded. It gives up after some seconds: a workflow's
    /// end must not hang on its logs. What is not recorded by then still will be.
    async fn flush(&self);
}

/// Reads files of the resource tree.
#[async_trait::async_trait]
pub trait Resources: Send + Sync {
    /// The content of a file.
    ///
    /// # Errors
    /// [`ServiceError::NotFound`] when there is none.
    async fn read(&self, path: &str) -> Result<Bytes, ServiceError>;
}

/// What the executor needs.
pub struct ExecutorOptions {
    /// This manager's name.
    pub me: String,
    /// Defaults of retries.
    pub settings: Settings,
    /// How many operations run at once.
    pub concurrent_operations: usize,
    /// The record.
    pub store: Store,
    /// What functions may read.
    pub secrets: Secrets,
    /// Runs operations.
    pub runner: Dispatcher,
    /// Where log lines go.
    pub logs: Arc<dyn LogOutlet>,
    /// Where scripts come from.
    pub resources: Arc<dyn Resources>,
    /// Names of the managers that are alive, this one among them.
    pub live: watch::Receiver<Vec<String>>,
}

/// Runs executions. Cheap to clone.
#[derive(Clone)]
pub struct Executor {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) options: ExecutorOptions,
    pub(crate) admission: Admission,
    wake: Notify,
    pub(crate) plugins_news: Notify,
    /// What this manager runs, each with what tells it that somebody has changed its execution.
    running: Mutex<HashMap<ExecutionId, Arc<Notify>>>,
    /// The records of workflows of plugins that this manager runs.
    records: Mutex<HashMap<ExecutionId, WorkflowRecord>>,
}

impl Executor {
    /// Starts looking for work.
    pub fn start(options: ExecutorOptions, tasks: &Tasks) -> Self {
        let inner = Arc::new(Inner {
            admission: Admission::new(options.concurrent_operations),
            options,
            wake: Notify::new(),
            plugins_news: Notify::new(),
            running: Mutex::default(),
            records: Mutex::default(),
        });
        let executor = Self { inner };
        tasks.spawn("execution announcements", executor.clone().listen(tasks.shutdown()));
        tasks.spawn("updates of plugins", executor.clone().update_plugins(tasks.shutdown()));
        tasks.spawn("schedules", executor.clone().run_schedules(tasks.shutdown()));
        tasks.spawn("execution supervisor", executor.clone().supervise(tasks.clone()));
        executor
    }

    /// How many executions this manager runs.
    pub fn running(&self) -> usize {
        self.lock_running().len()
    }

    /// Something of an update of plugins may be to be done.
    pub fn wake_plugins_updates(&self) {
        self.inner.plugins_news.notify_one();
    }

    pub(crate) fn store(&self) -> &Store {
        &self.inner.options.store
    }

    fn lock_running(&self) -> std::sync::MutexGuard<'_, HashMap<ExecutionId, Arc<Notify>>> {
        self.inner.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lock_records(&self) -> std::sync::MutexGuard<'_, HashMap<ExecutionId, WorkflowRecord>> {
        self.inner.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Turns announcements into wake-ups, on a connection of its own that is made anew when it is lost.
    async fn listen(self, shutdown: Shutdown) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        while !shutdown.is_requested() {
            if let Some(Ok(mut announced)) = shutdown.run_until(self.store().executions_listen()).await {
                backoff.reset();
                // Whatever was announced while nobody listened is looked for.
                self.inner.wake.notify_one();
                self.lock_running().values().for_each(|news| news.notify_one());
                while let Some(Some(id)) = shutdown.run_until(announced.next()).await {
                    if let Some(news) = self.lock_running().get(&id) {
                        news.notify_one();
                    }
                    self.inner.wake.notify_one();
                }
            }
            if !shutdown.sleep(backoff.next_delay()).await {
                return;
            }
        }
    }

    async fn supervise(self, tasks: Tasks) {
        let shutdown = tasks.shutdown();
        let mut live = self.inner.options.live.clone();
        let mut owners = Owners::default();
        while !shutdown.is_requested() {
            let names = live.borrow_and_update().clone();
            let owned = owners.look(&names, Instant::now());
            match shutdown.run_until(self.take_work(&names, &owned, &tasks)).await {
                None => return,
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::debug!(%error, "no look for executions"),
            }
            let until = |end: Instant| end.saturating_duration_since(Instant::now());
            let pause = owners.next_end().map_or(POLL, until).min(POLL);
            tokio::select! {
                () = shutdown.requested() => return,
                () = self.inner.wake.notified() => {}
                changed = live.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn take_work(&self, live: &[String], owners: &[String], tasks: &Tasks) -> Result<(), StoreError> {
        let me = &self.inner.options.me;
        self.store().executions_promote().await?;
        let others: Vec<String> = owners.iter().filter(|name| *name != me).cloned().collect();
        for free in self.store().executions_free(&others).await? {
            let (id, epoch) = (free.id, free.owner_epoch);
            if self.lock_running().contains_key(&id) || !is_for(&free, me, live) {
                continue;
            }
            let token = new_secret(32);
            let hash = secret_hash(&token);
            let Some(claim) = self.store().execution_claim(id, epoch, me, &hash).await? else {
                continue;
            };
            tracing::info!(execution = %id, workflow = claim.workflow, epoch = claim.owner_epoch, "execution claimed");
            let news = Arc::new(Notify::new());
            self.lock_running().insert(id, Arc::clone(&news));
            let (executor, stop) = (self.clone(), tasks.shutdown());
            tasks.spawn("execution", async move {
                Run::new(executor.clone(), claim, token, news, stop).run().await;
                executor.lock_running().remove(&id);
                // It may have been resumed while it ended.
                executor.inner.wake.notify_one();
                executor.wake_plugins_updates();
            });
        }
        Ok(())
    }
}
