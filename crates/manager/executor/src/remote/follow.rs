//! The owner's side of a central operation that another manager or worker may be running.

use std::time::{Duration, Instant};

use conclave_attempts::{Admission, LeaseTimes, LeaseWatch, OwnerStep, TaskState, owner_step};
use conclave_auth::new_execution_token;
use conclave_operations::Outcome;
use conclave_runtime::timeout_scale;
use conclave_store::{StoreError, retry_on_unavailable};

use super::{POLL_INTERVAL, outcome, wait_for_change};
use crate::directory_lease::DirectoryWait;
use crate::operation::Attempt;
use crate::owners::TAKEOVER_GRACE_PERIOD;
use crate::ring::Ring;

/// Interval at which the owner reads the lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of following an operation's task.
pub(crate) enum FollowResult {
    Ended(Outcome),
    /// The operation has no task any more, and this manager must run it.
    RunLocally {
        was_started: bool,
    },
}

impl Attempt {
    /// Waits for the operation's task, and withdraws it if its worker is lost. An operation without a task is offered
    /// to the node that holds the directories. With `workflows.spread_operations`, the ring chooses by node instance.
    pub(crate) async fn follow_task(&self, is_resumed: bool) -> Result<FollowResult, StoreError> {
        let options = &self.executor.inner.options;
        let mut changes = self.executor.inner.remote_task_changes.subscribe();
        let mut was_started = false;
        let mut lease = LeaseWatch::default();
        let mut alive_at = Instant::now();
        let mut read_at = Instant::now();
        let mut directories = DirectoryWait::new(&self.executor, &self.claim);
        loop {
            let task = retry_on_unavailable(|| options.store.remote_task_get(self.id)).await?;
            let gap = std::mem::replace(&mut read_at, Instant::now()).elapsed();
            let live = options.live.borrow().clone();
            let Some(task) = task else {
                let candidates = match directories.check().await? {
                    Admission::Granted if options.spread_operations => self.executor.available(&live),
                    Admission::Granted => Vec::new(),
                    // A drained holder gets the operation too, because its running ones may depend on it.
                    Admission::HeldBy(holder) if live.contains(&holder) => vec![holder],
                    admission => {
                        directories.pause(&admission, &self.services()).await;
                        continue;
                    }
                };
                let chosen = Ring::of(&candidates).owner_of(&self.task.instance);
                let Some(manager) = chosen.filter(|manager| *manager != options.manager_name) else {
                    return Ok(FollowResult::RunLocally { was_started });
                };
                self.offer(manager, &new_execution_token(), is_resumed || was_started)
                    .await?;
                (alive_at, lease) = (Instant::now(), LeaseWatch::default());
                wait_for_change(self.id, &mut changes, LEASE_POLL_INTERVAL).await;
                continue;
            };
            // Plugin workflows choose their own operation IDs.
            if task.execution != self.claim.id {
                return Err(StoreError::Conflict(format!(
                    "operation {} belongs to another execution",
                    self.id
                )));
            }
            // A manager without a leader does not know which others are alive.
            if live.is_empty() || live.contains(&task.offer.worker) {
                alive_at = Instant::now();
            }
            let is_lost = match task.renewals {
                Some(renewals) => lease.has_expired(renewals, gap, LeaseTimes::scaled(timeout_scale())),
                None => alive_at.elapsed() >= POLL_INTERVAL + TAKEOVER_GRACE_PERIOD.get(),
            };
            let reply = outcome(&task);
            let state = match reply {
                None => TaskState::Open,
                Some(Outcome::Cancelled) => TaskState::Interrupted,
                Some(_) => TaskState::Finished,
            };
            match owner_step(state, is_lost) {
                OwnerStep::Wait => wait_for_change(self.id, &mut changes, LEASE_POLL_INTERVAL).await,
                // The loss of a machine does not count against the operation's retries.
                OwnerStep::Repeat => {
                    if retry_on_unavailable(|| options.store.remote_task_withdraw(&self.claim, &task)).await?
                        && task.taken_by.is_some()
                    {
                        let text = format!(
                            "The operation was interrupted on {}; running it again",
                            task.offer.worker
                        );
                        options.logs.send(self.services().line(Some("warning"), &text)).await;
                    }
                    was_started |= task.taken_by.is_some();
                }
                OwnerStep::RecordResult => return Ok(FollowResult::Ended(reply.unwrap_or(Outcome::Cancelled))),
            }
        }
    }
}
