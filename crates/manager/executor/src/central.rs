//! Runs central operations in this node's management worker (docs/applications/management-worker.md).
//!
//! Each operation gets a remote task with a lease before it starts. A Tokio task of the executor supervises it,
//! independently of the execution. The outcome goes directly to the execution if that is still waiting on this manager.
//! Otherwise it is stored in the task's row, where any owner finds it.

use std::time::{Duration, Instant};

use conclave_auth::{new_secret, secret_hash};
use conclave_operations::{OperationCall, Outcome};
use conclave_runtime::{Shutdown, ShutdownTrigger};
use conclave_store::{StoreError, TaskLease, TaskOffer, retry_on_unavailable};
use conclave_workdirs::Inherited;
use conclave_worker::WorkerTask;
use serde_json::json;
use tokio::sync::{oneshot, watch};

use crate::admission::Permit;
use crate::handle::Executor;
use crate::operation::{Attempt, AttemptResult, Receipt};
use crate::remote::{FollowResult, failed};

/// Maximum age of a lease when the operation starts. An older lease is renewed first.
const MAX_LEASE_AGE_AT_START: Duration = Duration::from_secs(1);
/// Grace period in which a stopping manager waits for an operation that is about to start, or whose result is being
/// stored.
const STOP_GRACE: Duration = Duration::from_secs(3);

/// The party for which an operation runs.
pub(crate) enum Requester {
    /// The execution's owner, which is this manager.
    Owner(oneshot::Sender<AttemptResult>),
    /// Another manager, which made an offer with this token hash.
    Peer(String),
}

/// State of one operation that this manager supervises in the worker.
struct Supervision {
    attempt: Attempt,
    cancel: Shutdown,
    /// True while the worker runs the operation, and does not need this manager.
    is_running: watch::Sender<bool>,
    task: Option<WorkerTask>,
    /// Whether the worker may have delivered an outcome that this manager has not seen.
    is_lost: bool,
}

impl Attempt {
    /// Runs the operation here or on another manager, or waits for the worker that is already running it.
    pub(crate) async fn run_central(&self, stop: &Shutdown) -> AttemptResult {
        let mut is_resumed = self.is_resumed;
        let mut may_have_task = is_resumed || self.executor.inner.options.spread_operations;
        loop {
            if may_have_task {
                match stop.run_until(Box::pin(self.follow_task(is_resumed))).await {
                    None => return Box::pin(self.cancel_or_hand_over()).await.into(),
                    Some(Err(error)) => return failed(error.into()).into(),
                    Some(Ok(FollowResult::Ended(outcome))) => return outcome.into(),
                    Some(Ok(FollowResult::RunLocally { was_started })) => is_resumed |= was_started,
                }
            }
            let (sender, mut ended) = oneshot::channel();
            let Some(cancel) = self.start_in_worker(is_resumed, Requester::Owner(sender), stop).await else {
                return Outcome::Cancelled.into();
            };
            match stop.run_until(&mut ended).await {
                Some(Ok(ended)) => return ended,
                Some(Err(_)) => may_have_task = true,
                None if self.handover.is_requested() => return Outcome::Cancelled.into(),
                None => {
                    cancel.fire();
                    return ended.await.unwrap_or_else(|_| Outcome::Cancelled.into());
                }
            }
        }
    }

    /// Waits for a slot, and starts the operation. Returns the trigger that cancels it, or `None` if `stop` came first.
    pub(crate) async fn start_in_worker(
        &self,
        is_resumed: bool,
        requester: Requester,
        stop: &Shutdown,
    ) -> Option<ShutdownTrigger> {
        let inner = &self.executor.inner;
        let permit = stop
            .run_until(inner.admission.acquire(&self.claim.tenant, self.claim.id))
            .await?;
        let cancel = ShutdownTrigger::new();
        let supervision = Supervision {
            attempt: Self {
                token: new_secret(32).into(),
                is_resumed,
                ..self.clone()
            },
            cancel: cancel.signal(),
            is_running: watch::Sender::default(),
            task: None,
            is_lost: false,
        };
        let shutdown = inner.tasks.shutdown();
        let mut is_running = supervision.is_running.subscribe();
        inner.tasks.spawn("operation", async move {
            let left_to_worker = async {
                shutdown.requested().await;
                drop(tokio::time::timeout(STOP_GRACE, is_running.wait_for(|running| *running)).await);
            };
            tokio::select! {
                () = Box::pin(supervision.run(requester, permit)) => {}
                () = left_to_worker => {}
            }
        });
        Some(cancel)
    }
}

impl Supervision {
    async fn run(mut self, requester: Requester, permit: Permit) {
        let attempt = self.attempt.clone();
        let cancel = self.cancel.clone();
        // The lease counts from the request, because this manager may be paused before it reads the response.
        let leased_at = Instant::now();
        let leasing = self.create_lease(&requester);
        let (leased, call) = tokio::join!(leasing, cancel.run_until(retry_on_unavailable(|| attempt.call())));
        // The task is created despite a cancellation, because its lease could not be released while still in transit.
        let Some(call) = call else {
            return self.release_directories().await;
        };
        let owner = match requester {
            Requester::Owner(owner) => Some(owner),
            Requester::Peer(_) => None,
        };
        let leased = match leased {
            Ok(TaskLease::TaskOnly) if call.is_ok() => self.acquire_directories().await,
            leased => leased.map(|lease| lease != TaskLease::Refused),
        };
        // A request that lost its response may have created the lease, even if its retry has failed.
        if leased.is_err() || call.is_err() {
            self.release_directories().await;
        }
        let outcome = match (leased, call) {
            // The operation has another task, or the directories are in use elsewhere. The owner finds out which.
            (Ok(false), _) => return,
            (Ok(true), Ok(call)) => self.run_call(call, leased_at).await,
            (Ok(true), Err(error)) => Outcome::Failed(error.into()),
            (Err(error), _) => {
                match owner {
                    Some(owner) => drop(owner.send(failed(error.into()).into())),
                    None => tracing::warn!(%error, "failed to take an operation from another manager"),
                }
                return;
            }
        };
        let _unfinished = attempt.executor.inner.without_permit.enter();
        drop(permit);
        let (stored, confirmation) = oneshot::channel();
        let ended = AttemptResult {
            outcome: outcome.clone(),
            receipt: Receipt(Some(stored)),
        };
        let owner = owner.filter(|_| outcome != Outcome::Cancelled && !self.is_lost);
        let is_sent = owner.is_some_and(|owner| owner.send(ended).is_ok());
        if !is_sent || confirmation.await.is_err() {
            attempt.executor.store_outcome(attempt.token.expose(), &outcome).await;
        }
        if let Some(task) = self.task {
            task.release().await;
        }
    }

    async fn create_lease(&self, requester: &Requester) -> Result<TaskLease, StoreError> {
        let attempt = &self.attempt;
        let store = attempt.executor.store();
        let token_hash = secret_hash(attempt.token.expose());
        if let Requester::Peer(offer) = requester {
            let is_taken = retry_on_unavailable(|| store.lease_take(offer, &token_hash)).await?;
            return Ok(if is_taken {
                TaskLease::TaskOnly
            } else {
                TaskLease::Refused
            });
        }
        let task = TaskOffer {
            id: attempt.id,
            worker: attempt.executor.inner.options.manager_name.clone(),
            task: json!(attempt.task),
            is_resumed: attempt.is_resumed,
            token_hash,
        };
        retry_on_unavailable(|| store.lease_create(&attempt.claim, &task)).await
    }

    /// Acquires the directories after the task was created, so that revoking their lease always closes the task.
    async fn acquire_directories(&self) -> Result<bool, StoreError> {
        let executor = &self.attempt.executor;
        let token_hash = secret_hash(self.attempt.token.expose());
        let request = executor.directory_request(&self.attempt.claim, &token_hash);
        let is_granted = retry_on_unavailable(|| executor.store().directory_acquire(&request)).await?;
        if !is_granted {
            retry_on_unavailable(|| executor.store().lease_abandon(&token_hash)).await?;
        }
        Ok(is_granted)
    }

    /// Releases the directories of an operation that will not start.
    async fn release_directories(&self) {
        let store = self.attempt.executor.store();
        let token_hash = secret_hash(self.attempt.token.expose());
        let deployment = self.attempt.claim.deployment_row_id;
        if let Err(error) = retry_on_unavailable(|| store.directory_release(deployment, &token_hash)).await {
            tracing::warn!(%error, "failed to release a deployment's directories; the lease will expire");
        }
    }

    async fn run_call(&mut self, call: OperationCall, leased_at: Instant) -> Outcome {
        let Self {
            attempt,
            cancel,
            is_running,
            task,
            is_lost,
        } = self;
        let options = &attempt.executor.inner.options;
        let token_hash = [secret_hash(attempt.token.expose())];
        let context = call.context.clone();
        let services = attempt.services();
        let deployment = attempt.claim.deployment_row_id;
        let lease = attempt.executor.task_lease(deployment, token_hash[0].clone());
        let lease = options.workdirs.hold(lease);
        let operation = async {
            if leased_at.elapsed() > MAX_LEASE_AGE_AT_START {
                match cancel
                    .run_until(retry_on_unavailable(|| options.store.leases_renew(&token_hash)))
                    .await
                {
                    Some(Ok(renewed)) if !renewed.is_empty() => {}
                    Some(Err(error)) => return failed(error.into()),
                    _ => return Outcome::Cancelled,
                }
            }
            let task = match options.worker.start_operation(call).await {
                Ok(started) => task.insert(started),
                Err(error) => return Outcome::Failed(error),
            };
            is_running.send_replace(true);
            let finished = task.finish(&services, cancel).await;
            is_running.send_replace(false);
            *is_lost = finished.is_err();
            finished.unwrap_or_else(|lost| lost.outcome())
        };
        options
            .workdirs
            .run(&context, lease, &services, cancel, operation)
            .await
    }
}

impl Executor {
    /// Supervises an operation that an earlier manager process of this node started.
    pub(crate) fn inherit(&self, task: WorkerTask) {
        let inner = &self.inner;
        let token_hash = secret_hash(task.info().token.expose());
        let lease = self.task_lease(task.info().deployment_number, token_hash);
        let directories = match inner.options.workdirs.inherit(task.info(), lease) {
            Ok(directories) => directories,
            Err(error) => return tracing::error!(%error, "failed to open the directories of a running operation"),
        };
        let unfinished = inner.without_permit.enter();
        let executor = self.clone();
        let shutdown = inner.tasks.shutdown();
        inner.tasks.spawn("inherited operation", async move {
            if let Some(Err(error)) = shutdown
                .run_until(Box::pin(executor.supervise_inherited(task, directories)))
                .await
            {
                tracing::warn!(%error, "failed to continue an operation of the management worker");
            }
            drop(unfinished);
        });
    }

    async fn supervise_inherited(&self, mut task: WorkerTask, directories: Inherited) -> Result<(), crate::DataError> {
        let token = task.info().token.clone();
        let token_hash = secret_hash(token.expose());
        // Without an open task the worker cannot renew the lease, and cancels the operation.
        let Some(row) = retry_on_unavailable(|| self.store().remote_task_find(&token_hash)).await? else {
            return Ok(());
        };
        if task.info().directories.is_none() {
            retry_on_unavailable(|| self.store().directory_adopt(&token_hash)).await?;
        }
        let attempt = retry_on_unavailable(|| self.attempt_of(&row, token.expose())).await?;
        retry_on_unavailable(|| attempt.data()).await?;
        tracing::info!(
            execution = %row.execution,
            operation = %row.offer.id,
            "continuing an operation of the management worker"
        );
        let services = attempt.services();
        let never = Shutdown::never();
        let operation = async {
            task.finish(&services, &never)
                .await
                .unwrap_or_else(|lost| lost.outcome())
        };
        let outcome = directories.run(&services, operation).await;
        self.store_outcome(token.expose(), &outcome).await;
        task.release().await;
        Ok(())
    }

    /// Flushes the log lines, then stores an outcome in its task's row. An outcome that is already stored is not
    /// overwritten.
    async fn store_outcome(&self, token: &str, outcome: &Outcome) {
        let options = &self.inner.options;
        options.logs.flush().await;
        let token_hash = secret_hash(token);
        let reply = json!(outcome).to_string();
        if let Err(error) = retry_on_unavailable(|| {
            options
                .store
                .remote_task_reply(&options.manager_name, &token_hash, &reply)
        })
        .await
        {
            tracing::error!(%error, "failed to store an operation's result");
        }
    }
}
