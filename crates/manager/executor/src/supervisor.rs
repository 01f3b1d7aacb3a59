//! Finds executions to run.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use conclave_auth::{new_secret, secret_hash};
use conclave_runtime::{Backoff, Shutdown, Tasks};
use conclave_store::{Announcement, StoreError};
use futures::StreamExt;
use tokio::sync::Notify;

use crate::admission::Admission;
use crate::handle::{Executor, ExecutorOptions, Inner};
use crate::owners::Owners;
use crate::ring::is_for;
use crate::run::Run;

/// Catches what a lost announcement would leave lying.
pub(crate) const POLL: Duration = Duration::from_secs(2);

impl Executor {
    /// Starts looking for work.
    pub fn start(options: ExecutorOptions, tasks: &Tasks) -> Self {
        let inner = Arc::new(Inner {
            admission: Admission::new(options.concurrent_operations),
            options,
            started: Instant::now(),
            remote_news: tokio::sync::broadcast::Sender::new(1024),
            wake: Notify::new(),
            plugins_news: Notify::new(),
            running: Mutex::default(),
            records: Mutex::default(),
        });
        let executor = Self { inner };
        tasks.spawn("execution announcements", executor.clone().listen(tasks.shutdown()));
        tasks.spawn("updates of plugins", executor.clone().update_plugins(tasks.shutdown()));
        tasks.spawn(
            "operations of other managers",
            executor.clone().work_for_peers(tasks.clone()),
        );
        tasks.spawn("schedules", executor.clone().run_schedules(tasks.shutdown()));
        tasks.spawn("execution supervisor", executor.clone().supervise(tasks.clone()));
        executor
    }

    /// Turns announcements into wake-ups, on a connection of its own that is made anew when it is lost.
    async fn listen(self, shutdown: Shutdown) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        while !shutdown.is_requested() {
            if let Some(Ok(mut announced)) = shutdown.run_until(self.store().listen()).await {
                backoff.reset();
                // Whatever was announced while nobody listened is looked for.
                self.inner.wake.notify_one();
                self.lock_running().values().for_each(|news| news.notify_one());
                self.inner.options.fleet.wake();
                while let Some(Some(announcement)) = shutdown.run_until(announced.next()).await {
                    match announcement {
                        Announcement::Execution(id) => {
                            if let Some(news) = self.lock_running().get(&id) {
                                news.notify_one();
                            }
                            self.inner.wake.notify_one();
                        }
                        Announcement::RemoteTask(id) => drop(self.inner.remote_news.send(id)),
                        Announcement::Agents => self.inner.options.fleet.wake(),
                    }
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
                Some(Err(error)) => tracing::debug!(%error, "failed to poll for executions"),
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
