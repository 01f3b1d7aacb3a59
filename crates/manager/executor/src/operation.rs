//! One attempt at an operation.

use std::sync::Arc;

use conclave_operations::{OperationCall, OperationError, Outcome};
use conclave_runtime::Shutdown;
use conclave_store::{ClaimedExecution, Reader};
use conclave_types::OperationId;
use conclave_workflow::{OperationTask, Placement};
use tokio::sync::OnceCell;

use crate::data::{DataError, DeploymentData};
use crate::handle::Executor;
use crate::services::{Services, patiently};

/// What an operation is run with.
#[derive(Clone)]
pub(crate) struct Attempt {
    pub(crate) executor: Executor,
    pub(crate) claim: ClaimedExecution,
    /// For what its plugin asks of the REST API.
    pub(crate) token: String,
    /// Shared by the operations of the run.
    pub(crate) data: Arc<OnceCell<DeploymentData>>,
    pub(crate) id: OperationId,
    pub(crate) task: OperationTask,
    /// Whether an earlier owner of the execution had begun it, and may have done something of it.
    pub(crate) is_resumed: bool,
}

impl Attempt {
    /// Runs it until its end or until it is told to stop.
    pub(crate) async fn run(self, stop: Shutdown) -> Outcome {
        if let Placement::Host(host) = &self.task.placement {
            return Outcome::Failed(OperationError::non_recoverable(format!(
                "operation {} of {} belongs on its host {host}, where no agent runs: this manager does not install agents yet. \
                 To run it on the manager, give it the executor central_deployment_agent",
                self.task.operation, self.task.instance
            )));
        }
        let options = &self.executor.inner.options;
        let Some(call) = stop.run_until(patiently(|| self.call())).await else {
            return Outcome::Cancelled;
        };
        let mut call = match call {
            Ok(call) => call,
            Err(DataError::Store(error)) => return Outcome::Failed(OperationError::recoverable(error.to_string())),
            Err(error) => return Outcome::Failed(OperationError::non_recoverable(error.to_string())),
        };
        if self.is_resumed {
            call.context.fields.insert("resume".into(), true.into());
        }
        let services = Services::new(&self.executor, &self.claim, self.id, &self.task, Arc::clone(&self.data));
        let services = Arc::new(services);
        options.runner.run(call, services, stop).await
    }

    async fn call(&self) -> Result<OperationCall, DataError> {
        let options = &self.executor.inner.options;
        let reader = || Reader {
            tenant: self.claim.tenant.clone(),
            user: self.claim.creator.clone(),
        };
        let load = || DeploymentData::load(&options.store, &options.secrets, reader(), &self.claim.deployment);
        let data = self.data.get_or_try_init(load).await?;
        data.call(self.id, &self.task, &self.claim, &self.token).await
    }
}
