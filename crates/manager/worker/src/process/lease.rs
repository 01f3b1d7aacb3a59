//! Renews the leases of operations, and suspends an operation before another node may repeat it.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use conclave_agent_protocol::{LEASE_DURATION, LeaseRequest, LeaseResponse};

use super::Worker;
use super::task::Task;
use crate::{ManagerError, ManagerRequest};

/// The interval between lease renewals. Operations that finish sooner never renew their lease.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The time at which an operation was last known to be allowed to run.
pub(super) struct Lease {
    renewed: Instant,
}

impl Lease {
    pub(super) fn new(now: Instant) -> Self {
        Self { renewed: now }
    }

    fn is_due(&self, now: Instant) -> bool {
        now.duration_since(self.renewed) >= RENEWAL_INTERVAL
    }

    /// Returns whether the lease has expired. It never does in a single-node cluster, where no other node could repeat
    /// the operation.
    fn has_expired(&self, now: Instant, nodes: usize) -> bool {
        nodes > 1 && now.duration_since(self.renewed) >= LEASE_DURATION
    }
}

fn lease(task: &Task) -> MutexGuard<'_, Lease> {
    task.lease.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Worker {
    /// Runs until the worker's directory is deleted, which means that the node has been wiped.
    pub(super) async fn renew_leases(&self) {
        let renewing = async {
            loop {
                let due = self.next_check().await;
                let now = Instant::now();
                let due: Vec<_> = due.into_iter().filter(|task| lease(task).is_due(now)).collect();
                if !due.is_empty()
                    && let Err(error) = self.renew(&due).await
                {
                    tracing::debug!(%error, "failed to renew the leases of operations; retrying");
                }
            }
        };
        let enforcing = async {
            while self.directory.path().exists() {
                let tasks = self.next_check().await;
                let (now, nodes) = (Instant::now(), self.managers.access.hosts().len());
                for task in tasks {
                    let expired = lease(&task).has_expired(now, nodes);
                    suspend(&task, expired);
                }
            }
        };
        tokio::select! {
            () = renewing => {}
            () = enforcing => {}
        }
    }

    /// Returns the operations after a pause. An idle worker does not wake up.
    async fn next_check(&self) -> Vec<Arc<Task>> {
        drop(self.operations.subscribe().wait_for(|all| !all.is_empty()).await);
        tokio::time::sleep(CHECK_INTERVAL).await;
        self.operations.borrow().values().cloned().collect()
    }

    async fn renew(&self, tasks: &[Arc<Task>]) -> Result<(), ManagerError> {
        let tokens = tasks.iter().map(|task| task.info.token.clone()).collect();
        let request = ManagerRequest::post("/worker/leases", &LeaseRequest { tokens })?;
        // The lease counts from the request, because the response may have been delayed.
        let sent = Instant::now();
        let body = tokio::time::timeout(LEASE_DURATION, self.managers.send_hedged(&request)).await;
        let body = body.map_err(|error| ManagerError::Unreachable(error.to_string()))??;
        let response: LeaseResponse =
            serde_json::from_slice(&body).map_err(|error| ManagerError::Invalid(error.to_string()))?;
        for task in tasks {
            if response.renewed.contains(&task.info.token) {
                *lease(task) = Lease::new(sent);
            } else {
                task.cancel.fire();
            }
        }
        self.update_cluster(response.cluster);
        Ok(())
    }
}

fn suspend(task: &Task, expired: bool) {
    // A cancelled operation is not renewed, and is killed within seconds.
    if task.cancel.signal().is_requested() {
        return;
    }
    if task
        .suspended
        .send_if_modified(|suspended| std::mem::replace(suspended, expired) != expired)
    {
        let (tenant, deployment) = (&task.info.tenant, &task.info.deployment);
        match expired {
            true => tracing::warn!(
                tenant,
                deployment,
                "failed to renew an operation's lease; suspending the operation"
            ),
            false => tracing::info!(
                tenant,
                deployment,
                "renewed an operation's lease; resuming the operation"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_agent_protocol::LEASE_TIMEOUT;

    use super::*;

    #[test]
    fn a_lease_expires_before_the_owner_gives_up_unless_the_node_is_alone() {
        let start = Instant::now();
        let lease = Lease::new(start);
        assert!(!lease.is_due(start) && lease.is_due(start + RENEWAL_INTERVAL));
        assert!(!lease.has_expired(start + 3 * RENEWAL_INTERVAL, 3));
        assert!(lease.has_expired(start + LEASE_TIMEOUT - 8 * CHECK_INTERVAL, 3));
        assert!(!lease.has_expired(start + 1000 * LEASE_TIMEOUT, 1));
    }
}
