//! Acquires a deployment's directories for an attempt, and revokes the leases of lost nodes while it waits.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use conclave_attempts::{Admission, LeaseTimes, LeaseWatch};
use conclave_operations::{OperationContext, OperationServices, Outcome};
use conclave_runtime::{Backoff, Shutdown, timeout_scale};
use conclave_store::{ClaimedExecution, DirectoryRequest, Store, StoreError, retry_on_unavailable};
use conclave_workdirs::Lease;
use serde_json::json;

use crate::handle::Executor;
use crate::remote::failed;
use crate::run::{Run, StopReason};

/// The wait after which the attempt's log names the reason.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(3);

/// Work that has no remote task, and so cannot go to the node that holds the directories.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalWork {
    WorkflowCode,
    AgentStep,
}

/// One attempt's wait for the directories.
pub(crate) struct DirectoryWait<'a> {
    executor: &'a Executor,
    claim: &'a ClaimedExecution,
    watches: HashMap<String, LeaseWatch>,
    read_at: Instant,
    backoff: Backoff,
    report_at: Option<Instant>,
}

impl<'a> DirectoryWait<'a> {
    pub(crate) fn new(executor: &'a Executor, claim: &'a ClaimedExecution) -> Self {
        Self {
            executor,
            claim,
            watches: HashMap::new(),
            read_at: Instant::now(),
            backoff: Backoff::new(Duration::from_millis(20), Duration::from_secs(1)),
            report_at: Some(Instant::now() + REPORT_WAIT_AFTER),
        }
    }

    /// Returns the response that a request from this node would get, and revokes the leases that have expired.
    pub(crate) async fn check(&mut self) -> Result<Admission, StoreError> {
        let store = self.executor.store();
        let request = self.executor.directory_request(self.claim, "");
        let (admission, leases) = retry_on_unavailable(|| store.directory_admission(&request)).await?;
        let gap = std::mem::replace(&mut self.read_at, Instant::now()).elapsed();
        let mut watches = std::mem::take(&mut self.watches);
        for lease in leases {
            let mut watch = watches.remove(&lease.token_hash).unwrap_or_default();
            if watch.has_expired(lease.renewals, gap, LeaseTimes::scaled(timeout_scale())) {
                let reply = json!(Outcome::Cancelled).to_string();
                retry_on_unavailable(|| store.directory_revoke(&lease, &reply)).await?;
            }
            self.watches.insert(lease.token_hash, watch);
        }
        Ok(admission)
    }

    /// Waits before the next check.
    pub(crate) async fn pause(&mut self, admission: &Admission, services: &dyn OperationServices) {
        if let Some(text) = self.take_report(admission) {
            services.log("info", &text).await;
        }
        tokio::time::sleep(self.backoff.next_delay()).await;
    }

    /// Returns the reason for a long wait, but only once.
    fn take_report(&mut self, admission: &Admission) -> Option<String> {
        let (Admission::HeldBy(node) | Admission::Stopping(node)) = admission else {
            return None;
        };
        self.report_at.take_if(|at| *at <= Instant::now())?;
        Some(format!(
            "Waiting until earlier operations on {node} have ended and stored their files"
        ))
    }
}

impl Run {
    /// Waits for the killed operations of earlier executions, or for a cancellation. Those operations may still store
    /// runtime properties, which would conflict with any change of an instance's state.
    pub(crate) async fn wait_for_stopping_operations(&mut self) -> Result<(), StopReason> {
        let executor = self.executor.clone();
        let claim = self.claim.clone();
        let mut wait = DirectoryWait::new(&executor, &claim);
        while !self.claim.status.is_cancelling() {
            let admission = self.stop.run_until(wait.check()).await.ok_or(StopReason::Stopping)??;
            if !matches!(admission, Admission::Stopping(_)) {
                break;
            }
            if let Some(text) = wait.take_report(&admission) {
                let event = (*self.workflow_event("workflow_stage", text)).clone();
                executor.inner.options.logs.send(event).await;
            }
            tokio::select! {
                () = executor.drained() => return Err(StopReason::Stopping),
                () = tokio::time::sleep(wait.backoff.next_delay()) => self.check_cancellation(true).await?,
            }
        }
        Ok(())
    }
}

impl Executor {
    pub(crate) fn directory_request<'a>(
        &'a self,
        claim: &ClaimedExecution,
        token_hash: &'a str,
    ) -> DirectoryRequest<'a> {
        let options = &self.inner.options;
        DirectoryRequest {
            deployment: claim.deployment_row_id,
            execution: claim.id,
            token_hash,
            node: &options.manager_name,
            owner_epoch: None,
            is_spread: options.spread_operations,
        }
    }

    /// Returns the lease of the remote task with this token hash.
    pub(crate) fn task_lease(&self, deployment: i64, token_hash: String) -> Lease {
        Lease {
            deployment,
            token_hash,
            has_task: true,
            logs: self.inner.options.logs.clone(),
        }
    }

    /// Waits until this node may use the directories, and runs `operation` in them.
    pub(crate) async fn run_in_directories(
        &self,
        work: LocalWork,
        claim: &ClaimedExecution,
        context: &OperationContext,
        services: &dyn OperationServices,
        stop: &Shutdown,
        operation: impl Future<Output = Outcome>,
    ) -> Outcome {
        let key = Store::taskless_lease_key(&self.worker().incarnation());
        let lease = Lease {
            has_task: false,
            ..self.task_lease(claim.deployment_row_id, key)
        };
        let renewed = self.inner.options.workdirs.hold(lease.clone());
        match stop
            .run_until(Box::pin(self.acquire(work, claim, &lease, services)))
            .await
        {
            None | Some(Ok(false)) => Outcome::Cancelled,
            Some(Err(error)) => failed(error.into()),
            Some(Ok(true)) => {
                self.inner
                    .options
                    .workdirs
                    .run(context, renewed, services, stop, operation)
                    .await
            }
        }
    }

    /// Returns false if the work is no longer wanted.
    async fn acquire(
        &self,
        work: LocalWork,
        claim: &ClaimedExecution,
        lease: &Lease,
        services: &dyn OperationServices,
    ) -> Result<bool, StoreError> {
        let store = self.store();
        let mut request = self.directory_request(claim, &lease.token_hash);
        // A manager that runs another manager's offer has no epoch.
        request.owner_epoch = Some(claim.owner_epoch).filter(|epoch| *epoch >= 0);
        let mut wait = DirectoryWait::new(self, claim);
        while !retry_on_unavailable(|| store.directory_acquire(&request)).await? {
            let admission = wait.check().await?;
            // A workflow handles a cancellation itself, which it cannot do before it has started.
            let is_cancelled = work == LocalWork::WorkflowCode
                && retry_on_unavailable(|| store.execution_status_owned(claim))
                    .await?
                    .is_cancelling();
            if is_cancelled || admission == Admission::Ended {
                return Ok(false);
            }
            wait.pause(&admission, services).await;
        }
        Ok(true)
    }
}
