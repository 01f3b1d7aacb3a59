//! Renews the leases of operations, and suspends an operation before another node may repeat it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_agent_protocol::{LeaseRequest, LeaseResponse};
use conclave_attempts::LeaseTimes;
use conclave_operations::Suspension;
use parking_lot::MutexGuard;

use super::Worker;
use super::task::Task;
use crate::{ManagerError, ManagerRequest, TaskInfo};

/// The interval between lease renewals. Operations that finish sooner cause no renewal.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The time at which an operation was last known to be allowed to run.
pub(super) struct Lease {
    renewed: Instant,
    /// Present while the lease is expired.
    suspension: Option<Suspension>,
}

impl Lease {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            renewed: now,
            suspension: None,
        }
    }

    /// Returns the time until the lease expires, or `None` if the operation is already suspended.
    pub(super) fn time_to_suspension(&self) -> Option<Duration> {
        let remaining = times().duration.saturating_sub(self.renewed.elapsed());
        self.suspension.is_none().then_some(remaining)
    }

    fn is_due(&self, now: Instant) -> bool {
        now.duration_since(self.renewed) >= RENEWAL_INTERVAL
    }
}

fn lease(task: &Task) -> MutexGuard<'_, Lease> {
    task.lease.lock()
}

/// Renews the lease of a workflow's code, whose manager was responsive at `time`.
pub(super) fn renew_workflow(task: &Task, time: Instant) {
    lease(task).renewed = time;
}

impl Worker {
    /// Suspends the code of a workflow while its manager hangs, because another manager may call it again.
    pub(super) async fn enforce_workflow_lease(&self, task: &Arc<Task>) -> Infallible {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            enforce(vec![Arc::clone(task)], self.managers.access.hosts().len()).await;
        }
    }

    /// Runs until the worker's directory is deleted, which means that the node has been wiped.
    pub(super) async fn renew_leases(&self) {
        let renewing = async {
            loop {
                let tasks = self.next_check().await;
                let now = Instant::now();
                // Renewing all leases together limits the worker to one commit in each interval.
                if tasks.iter().any(|task| lease(task).is_due(now))
                    && let Err(error) = self.renew(&tasks).await
                {
                    tracing::debug!(%error, "failed to renew the leases of operations; retrying");
                }
            }
        };
        let enforcing = async {
            while self.directory.path().exists() {
                let tasks = self.next_check().await;
                enforce(tasks, self.managers.access.hosts().len()).await;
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
        let tokens = tasks.iter().map(|task| task.info.token.expose().to_owned()).collect();
        let request = ManagerRequest::post("/worker/leases", &LeaseRequest { tokens })?;
        // The lease counts from the request, because the response may have been delayed.
        let sent = Instant::now();
        let body = tokio::time::timeout(times().duration, self.managers.send_hedged(&request)).await;
        let body = body.map_err(|error| ManagerError::Unreachable(error.to_string()))??;
        let response: LeaseResponse =
            serde_json::from_slice(&body).map_err(|error| ManagerError::Invalid(error.to_string()))?;
        for task in tasks {
            if response.renewed.iter().any(|token| token == task.info.token.expose()) {
                lease(task).renewed = sent;
            } else {
                task.cancel.fire();
            }
        }
        self.update_cluster(response.cluster);
        Ok(())
    }
}

fn times() -> LeaseTimes {
    LeaseTimes::scaled(conclave_runtime::timeout_scale())
}

/// Suspends the operations whose leases have expired, and resumes the others.
async fn enforce(tasks: Vec<Arc<Task>>, nodes: usize) {
    let mut suspending = Vec::new();
    // A cancelled operation is not renewed, and is killed within seconds.
    for task in tasks.into_iter().filter(|task| !task.cancel.signal().is_requested()) {
        let TaskInfo { tenant, deployment, .. } = &task.info;
        let mut current = lease(&task);
        if !times().must_suspend(current.renewed.elapsed(), nodes) {
            if current.suspension.take().is_some() {
                tracing::info!(
                    tenant,
                    deployment,
                    "renewed an operation's lease; resuming the operation"
                );
            }
        } else if current.suspension.is_none() {
            tracing::warn!(
                tenant,
                deployment,
                "failed to renew an operation's lease; suspending the operation"
            );
            let task = Arc::clone(&task);
            suspending.push(tokio::task::spawn_blocking(move || {
                let suspension = Suspension::start(vec![Arc::clone(&task.processes)]);
                lease(&task).suspension = Some(suspension);
            }));
        }
    }
    if let Err(error) = futures::future::try_join_all(suspending).await {
        tracing::error!(%error, "failed to suspend an operation");
    }
}
