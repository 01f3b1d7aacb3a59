//! Central operations on other managers than their execution's owner (`workflows.spread_operations`).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use conclave_auth::{new_secret, secret_hash};
use conclave_operations::Outcome;
use conclave_runtime::{Shutdown, ShutdownTrigger, Tasks};
use conclave_store::{Offer, RemoteTask, StoreError, patiently};

use super::{POLL, failed, news_of, outcome};
use crate::handle::Executor;
use crate::operation::Attempt;
use crate::owners::PATIENCE;
use crate::ring::Ring;

/// Between two removals of the tasks of executions that have ended, and between two looks while nothing runs.
const CLEARING: Duration = Duration::from_secs(60);

/// What becomes of a task that may be another manager's.
enum Followed {
    Ended(Outcome),
    Mine { is_resumed: bool },
}

impl Attempt {
    /// Runs it on the manager that the ring chooses for its node instance: an instance's operations find each other's processes.
    pub(crate) async fn run_on_ring(&self, stop: Shutdown) -> Outcome {
        match stop.run_until(self.follow_peer()).await {
            None => self.let_go().await,
            Some(Err(error)) => failed(error.into()),
            Some(Ok(Followed::Ended(outcome))) => outcome,
            Some(Ok(Followed::Mine { is_resumed })) => {
                Self {
                    is_resumed,
                    ..self.clone()
                }
                .run_here(stop)
                .await
            }
        }
    }

    async fn follow_peer(&self) -> Result<Followed, StoreError> {
        let options = &self.executor.inner.options;
        let mut news = self.executor.inner.remote_news.subscribe();
        let (mut is_resumed, mut heard) = (self.is_resumed, Instant::now());
        loop {
            let task = self.remote_task().await?;
            let live = options.live.borrow().clone();
            let Some(task) = task else {
                match Ring::of(&live)
                    .first(&self.task.instance)
                    .filter(|manager| *manager != options.me)
                {
                    Some(manager) => self.offer(manager, &new_secret(32), is_resumed).await?,
                    None => return Ok(Followed::Mine { is_resumed }),
                };
                news_of(self.id, &mut news, POLL).await;
                continue;
            };
            // Who hears no leader knows of nobody's death.
            if live.is_empty() || live.contains(&task.offer.worker) {
                heard = Instant::now();
            }
            match outcome(&task) {
                None if heard.elapsed() < POLL + PATIENCE => news_of(self.id, &mut news, POLL).await,
                // Its manager has stopped or died: that costs no attempt.
                None | Some(Outcome::Cancelled) => {
                    is_resumed |= task.taken_by.is_some();
                    patiently(|| options.store.remote_task_withdraw(&self.claim, &task)).await?;
                }
                Some(outcome) => return Ok(Followed::Ended(outcome)),
            }
        }
    }
}

impl Executor {
    /// Runs what other managers have for this one.
    pub(crate) async fn work_for_peers(self, tasks: Tasks) {
        let (store, shutdown) = (self.store(), tasks.shutdown());
        let (mut news, mut cleared) = (self.inner.remote_news.subscribe(), Instant::now());
        // By the hash of the token that this manager has taken them with.
        let mut running: HashMap<String, ShutdownTrigger> = HashMap::new();
        let working = async {
            loop {
                news = news.resubscribe();
                let looked = self.look_for_tasks(&mut running, &tasks).await;
                if let Err(error) = &looked {
                    tracing::debug!(%error, "failed to poll for tasks from other managers");
                }
                if cleared.elapsed() >= CLEARING && store.remote_tasks_clear().await.is_ok() {
                    cleared = Instant::now();
                }
                let is_idle = looked.is_ok() && running.is_empty() && !self.inner.options.spread_operations;
                let _either = tokio::time::timeout(if is_idle { CLEARING } else { POLL }, news.recv()).await;
            }
        };
        shutdown.run_until::<()>(working).await;
    }

    async fn look_for_tasks(
        &self,
        running: &mut HashMap<String, ShutdownTrigger>,
        tasks: &Tasks,
    ) -> Result<(), StoreError> {
        let (store, me) = (self.store(), &self.inner.options.me);
        let open = store.remote_tasks_open(me).await?;
        let wanted: HashMap<&String, bool> = open
            .iter()
            .map(|task| (&task.offer.token_hash, task.is_wanted))
            .collect();
        running.retain(|hash, cancel| {
            if wanted.get(hash) != Some(&true) {
                cancel.fire();
            }
            wanted.contains_key(hash)
        });
        for task in open {
            if running.contains_key(&task.offer.token_hash) {
                continue;
            }
            let token = new_secret(32);
            let token_hash = secret_hash(&token);
            // What is taken and does not run here was a former process's.
            if task.taken_by.is_some() || !store.remote_task_take(&task.offer.token_hash, &token_hash, me).await? {
                self.reply(&task.offer, &Outcome::Cancelled).await?;
                continue;
            }
            let cancel = tasks.shutdown().child();
            let task = RemoteTask {
                offer: Offer {
                    token_hash: token_hash.clone(),
                    ..task.offer
                },
                ..task
            };
            tasks.spawn(
                "operation",
                self.clone()
                    .run_for_peer(task, token, cancel.signal(), tasks.shutdown()),
            );
            running.insert(token_hash, cancel);
        }
        Ok(())
    }

    async fn run_for_peer(self, task: RemoteTask, token: String, stop: Shutdown, shutdown: Shutdown) {
        let outcome = match stop.run_until(patiently(|| self.attempt_of(&task, &token))).await {
            Some(Ok(attempt)) => attempt.run_here(stop).await,
            Some(Err(error)) => failed(error.into()),
            None => Outcome::Cancelled,
        };
        // A manager that stops leaves the task until the ring has chosen another.
        if outcome == Outcome::Cancelled && shutdown.is_requested() {
            return;
        }
        self.inner.options.logs.flush().await;
        if let Err(error) = patiently(|| self.reply(&task.offer, &outcome)).await {
            tracing::error!(%error, operation = %task.offer.id, "failed to store an operation's result");
        }
    }
}
