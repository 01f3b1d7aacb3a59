//! Runs central operations in this node's management worker (docs/applications/workflows.md#the-management-worker).
//!
//! Each operation gets a remote task with a lease before it starts. A Tokio task of the executor supervises it,
//! independently of the execution. The outcome goes directly to the execution if that is still waiting on this manager.
//! Otherwise it is stored in the task's row, where any owner finds it.

use std::time::{Duration, Instant};

use conclave_auth::{new_execution_token, secret_hash};
use conclave_operations::{ErrorKind, OperationCall, Outcome};
use conclave_runtime::{Shutdown, ShutdownTrigger};
use conclave_store::{StoreError, TaskLease, TaskOffer, retry_on_unavailable};
use conclave_types::Credential;
use conclave_workdirs::{Inherited, RenewedLease};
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
    Owner {
        result: oneshot::Sender<AttemptResult>,
        /// Whether the transaction that records a success also ends the lease.
        ends_lease: bool,
    },
    /// Another manager, which made an offer with this token hash.
    Peer(String),
}

/// The transactions in which an operation's lease begins and ends.
pub(crate) enum LeaseMode {
    /// The lease has its own transactions.
    Separate,
    /// An engine step ends the lease. The previous step has created it, if a slot was free.
    WithSteps(Option<StepLease>),
}

/// A slot in this node's worker, with the token of the attempt that uses it.
pub(crate) struct Slot {
    pub(crate) permit: Permit,
    pub(crate) token: Credential,
}

/// A lease that an engine step has committed.
pub(crate) struct StepLease {
    pub(crate) slot: Slot,
    pub(crate) granted: TaskLease,
    pub(crate) requested_at: Instant,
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
    /// The lease that an engine step has created, with the time of its request.
    granted: Option<(TaskLease, Instant)>,
    /// The lease of a successful operation, until its result is recorded.
    unreleased: Option<RenewedLease>,
}

impl Attempt {
    /// Runs the operation here or on another manager, or waits for the worker that is already running it.
    pub(crate) async fn run_central(&self, stop: &Shutdown, mode: LeaseMode) -> AttemptResult {
        let ends_lease = matches!(mode, LeaseMode::WithSteps(_));
        let mut step_lease = match mode {
            LeaseMode::WithSteps(lease) => lease,
            LeaseMode::Separate => None,
        };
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
            let (result, mut ended) = oneshot::channel();
            let owner = Requester::Owner { result, ends_lease };
            let started = match step_lease.take() {
                Some(lease) => {
                    let granted = Some((lease.granted, lease.requested_at));
                    Some(self.supervise(is_resumed, owner, lease.slot, granted))
                }
                None => self.start_in_worker(is_resumed, owner, stop).await,
            };
            let Some(cancel) = started else {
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
        let token = new_execution_token().into();
        Some(self.supervise(is_resumed, requester, Slot { permit, token }, None))
    }

    /// Starts the task that supervises the operation, and returns the trigger that cancels the operation.
    fn supervise(
        &self,
        is_resumed: bool,
        requester: Requester,
        slot: Slot,
        granted: Option<(TaskLease, Instant)>,
    ) -> ShutdownTrigger {
        let inner = &self.executor.inner;
        let Slot { permit, token } = slot;
        let cancel = ShutdownTrigger::new();
        let supervision = Supervision {
            attempt: Self {
                token,
                is_resumed,
                ..self.clone()
            },
            cancel: cancel.signal(),
            is_running: watch::Sender::default(),
            task: None,
            is_lost: false,
            granted,
            unreleased: None,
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
        cancel
    }
}

impl Supervision {
    async fn run(mut self, requester: Requester, permit: Permit) {
        let attempt = self.attempt.clone();
        let cancel = self.cancel.clone();
        // The lease counts from the request, because this manager may be paused before it reads the response.
        let leased_at = self.granted.map_or_else(Instant::now, |(_, requested_at)| requested_at);
        let leasing = self.create_lease(&requester);
        let (leased, call) = tokio::join!(leasing, cancel.run_until(retry_on_unavailable(|| attempt.call())));
        // The task is created despite a cancellation, because its lease could not be released while still in transit.
        let Some(call) = call else {
            return self.release_directories().await;
        };
        let step_ends_lease = matches!(requester, Requester::Owner { ends_lease: true, .. });
        let owner = match requester {
            Requester::Owner { result, .. } => Some(result),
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
            (Ok(true), Ok(call)) => self.run_call(call, leased_at, step_ends_lease).await,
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
        // The owner may hold a retry for as long as another execution runs.
        let is_retry = matches!(&outcome, Outcome::Failed(error) if error.kind == ErrorKind::Retry);
        if is_retry && let Some(task) = &self.task {
            task.stop_pinging();
        }
        let has_lease = self.unreleased.is_some();
        let (stored, confirmation) = oneshot::channel();
        let ended = AttemptResult {
            outcome: outcome.clone(),
            receipt: Receipt {
                stored: Some(stored),
                lease: has_lease.then(|| secret_hash(attempt.token.expose())),
            },
        };
        let owner = owner.filter(|_| outcome != Outcome::Cancelled && !self.is_lost);
        let is_sent = owner.is_some_and(|owner| owner.send(ended).is_ok());
        if !is_sent || confirmation.await.is_err() {
            if has_lease {
                self.release_directories().await;
            }
            attempt.executor.store_outcome(attempt.token.expose(), &outcome).await;
        }
        if let Some(task) = self.task {
            task.release().await;
        }
    }

    async fn create_lease(&self, requester: &Requester) -> Result<TaskLease, StoreError> {
        if let Some((granted, _)) = self.granted {
            return Ok(granted);
        }
        let attempt = &self.attempt;
        let incarnation = attempt.executor.worker().incarnation();
        let store = attempt.executor.store();
        let token_hash = secret_hash(attempt.token.expose());
        if let Requester::Peer(offer) = requester {
            let is_taken = retry_on_unavailable(|| store.lease_take(offer, &token_hash, &incarnation)).await?;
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
        retry_on_unavailable(|| store.lease_create(&attempt.claim, &task, &incarnation)).await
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

    async fn run_call(&mut self, call: OperationCall, leased_at: Instant, step_ends_lease: bool) -> Outcome {
        let Self {
            attempt,
            cancel,
            is_running,
            task,
            is_lost,
            unreleased,
            ..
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
            attempt.executor.keep_pinging(task);
            is_running.send_replace(false);
            *is_lost = finished.is_err();
            finished.unwrap_or_else(|lost| lost.outcome())
        };
        let workdirs = &options.workdirs;
        let stored = workdirs
            .run_until_stored(&context, &lease, &services, cancel, operation)
            .await;
        if step_ends_lease && stored.has_lease && matches!(stored.outcome, Outcome::Succeeded(_)) {
            *unreleased = Some(lease);
            return stored.outcome;
        }
        workdirs.release(&lease, stored).await
    }
}

impl Executor {
    /// Tells the worker that this manager is storing an operation's result, for as long as it reaches the database.
    fn keep_pinging(&self, task: &mut WorkerTask) {
        let workdirs = self.inner.options.workdirs.clone();
        task.keep_pinging(&self.inner.tasks, move || workdirs.has_current_leases());
    }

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
            let finished = task.finish(&services, &never).await;
            self.keep_pinging(&mut task);
            finished.unwrap_or_else(|lost| lost.outcome())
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
