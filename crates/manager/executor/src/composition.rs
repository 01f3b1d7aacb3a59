//! Waits for the execution of another deployment on behalf of an operation, which then needs no process and no slot
//! (docs/applications/composition.md#waiting-and-failover).

use std::time::Duration;

use conclave_operations::{ErrorKind, OperationError};
use conclave_runtime::Shutdown;
use conclave_store::StoreError;
use conclave_types::{ExecutionId, ExecutionStatus};

use crate::operation::Attempt;
use crate::supervisor::POLL_INTERVAL;

/// The type of the cause with which an operation asks to wait. The cause's message is the execution's ID.
const AWAITED_EXECUTION: &str = "AwaitedExecution";
/// The operation itself polls an execution of another tenant or manager, at this interval in seconds.
const EXTERNAL_POLL_SECONDS: f64 = 3.0;

/// Returns the execution that a retry waits for, and removes the cause that names it.
fn take_awaited_execution(error: &mut OperationError) -> Option<ExecutionId> {
    let cause = error.causes.pop_if(|cause| cause.type_name == AWAITED_EXECUTION)?;
    cause.message.parse().ok()
}

impl Attempt {
    /// If `error` asks to wait, holds it until the execution has ended or the requested time has passed, and then
    /// removes its delay. Returns false if `stop` came first.
    pub(crate) async fn wait_if_requested(&self, error: &mut OperationError, stop: &Shutdown) -> bool {
        if error.kind != ErrorKind::Retry || !self.task.waits_by_retrying() {
            return true;
        }
        let Some(id) = take_awaited_execution(error) else {
            return true;
        };
        let limit = Duration::try_from_secs_f64(error.retry_after.unwrap_or_default()).unwrap_or_default();
        let Some(waited) = stop.run_until(tokio::time::timeout(limit, self.wait_for_end(id))).await else {
            if !self.handover.is_requested() {
                self.pass_on_cancellation(id).await;
            }
            return false;
        };
        error.retry_after = Some(if waited == Ok(false) {
            EXTERNAL_POLL_SECONDS
        } else {
            0.0
        });
        true
    }

    /// Returns false if the execution is not in this tenant.
    async fn wait_for_end(&self, id: ExecutionId) -> bool {
        let mut changes = self.executor.inner.execution_changes.subscribe();
        loop {
            match self.executor.store().execution_get(&self.claim.tenant, id).await {
                Ok(row) if row.status.is_final() => return true,
                Ok(_) => self.pass_on_cancellation(id).await,
                Err(StoreError::NotFound(_)) => return false,
                Err(error) => tracing::debug!(%error, "failed to poll the execution of another deployment; retrying"),
            }
            let is_unrelated = |changed: ExecutionId| changed != id && changed != self.claim.id;
            let change = async { while changes.recv().await.is_ok_and(is_unrelated) {} };
            // The timeout covers a lost notification.
            let _timed_out = tokio::time::timeout(POLL_INTERVAL, change).await;
        }
    }

    /// Cancels a child's execution in the way in which this execution is being cancelled. The execution of a shared
    /// deployment continues, because others may need it.
    async fn pass_on_cancellation(&self, id: ExecutionId) {
        let tenant = &self.claim.tenant;
        let action = match self
            .executor
            .store()
            .execution_get(tenant, self.claim.id)
            .await
            .map(|own| own.status)
        {
            // An operation that starts after the cancellation belongs to the rollback of an update.
            Ok(ExecutionStatus::Cancelling) if self.claim.status != ExecutionStatus::Cancelling => "cancel",
            Ok(ExecutionStatus::ForceCancelling) => "force-cancel",
            Ok(ExecutionStatus::KillCancelling) => "kill",
            _ => return,
        };
        match self.executor.store().is_component_execution(&self.claim, id).await {
            Ok(true) => {
                // This is rejected if the execution has ended or is already being cancelled.
                if let Err(error) = self.executor.cancel(&self.claim, id, action).await {
                    tracing::debug!(%error, "the execution of a component was not cancelled");
                }
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to cancel the execution of a component"),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_operations::ErrorCause;

    use super::*;

    #[test]
    fn awaited_execution_comes_from_the_cause() {
        let id = ExecutionId(uuid::Uuid::new_v4());
        let mut error = OperationError::new(ErrorKind::Retry, "OperationRetry", "any text");
        error.causes.push(ErrorCause {
            message: id.to_string(),
            type_name: AWAITED_EXECUTION.into(),
            traceback: String::new(),
        });
        assert_eq!(take_awaited_execution(&mut error), Some(id));
        assert_eq!(take_awaited_execution(&mut error), None);
    }
}
