//! One attempt at an operation: who runs it, and its run on this manager.

use std::sync::Arc;

use conclave_fleet::Step;
use conclave_operations::{OperationCall, OperationError, Outcome};
use conclave_runtime::Shutdown;
use conclave_store::{ClaimedExecution, Reader};
use conclave_types::OperationId;
use conclave_workdirs::Owner;
use conclave_workflow::{OperationTask, Placement};
use serde_json::Value;
use tokio::sync::OnceCell;

use crate::data::{DataError, DeploymentData};
use crate::file_owner;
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
    /// Whether this manager has taken it as a remote task, instead of running it as the execution's owner.
    pub(crate) is_remote: bool,
}

impl From<DataError> for OperationError {
    fn from(error: DataError) -> Self {
        match error {
            DataError::Store(error) => Self::recoverable(error.to_string()),
            error => Self::non_recoverable(error.to_string()),
        }
    }
}

impl Attempt {
    /// Has it run where it belongs, until its end or until it is told to stop.
    pub(crate) async fn run(&self, stop: Shutdown) -> Outcome {
        // Thousands may wait for their turn: boxes keep them small until then.
        match &self.task.placement {
            Placement::Host(host) => Box::pin(self.run_on_host(host, &stop)).await,
            Placement::Central if self.executor.inner.options.spread_operations => {
                Box::pin(self.run_on_ring(stop)).await
            }
            Placement::Central => self.run_here(stop).await,
        }
    }

    /// Runs it on this manager, when it has its turn.
    pub(crate) async fn run_here(&self, stop: Shutdown) -> Outcome {
        let step = Step::of(&self.task.function);
        let Some(turn) = stop
            .run_until(self.executor.inner.admission.enter(&self.claim.tenant, self.claim.id))
            .await
        else {
            return Outcome::Cancelled;
        };
        // To wait for a host that boots takes nothing of this manager.
        let _turn = (step != Some(Step::Start)).then_some(turn);
        Box::pin(self.carry_out(step, stop)).await
    }

    async fn carry_out(&self, step: Option<Step>, stop: Shutdown) -> Outcome {
        let options = &self.executor.inner.options;
        let call = match stop.run_until(patiently(|| self.call())).await {
            None => return Outcome::Cancelled,
            Some(Err(error)) => return Outcome::Failed(error.into()),
            Some(Ok(call)) => call,
        };
        let (context, services) = (call.context.clone(), Arc::new(self.services()));
        let operation = self.run_call(step, call, Arc::clone(&services), stop.clone());
        let owner = self.file_owner();
        options
            .workdirs
            .run(&context, &owner, &*services, &stop, operation)
            .await
    }

    fn file_owner(&self) -> Owner {
        let store = self.executor.store();
        let mut owner = match self.is_remote {
            true => file_owner::of_remote_task(store, &self.token),
            false => file_owner::of_execution(store, &self.claim),
        };
        // Another manager may still be running it, even in this epoch of the execution.
        if self.is_resumed {
            owner.takeover = Some(uuid::Uuid::new_v4().to_string());
        }
        owner
    }

    async fn run_call(
        &self,
        step: Option<Step>,
        call: OperationCall,
        services: Arc<Services>,
        stop: Shutdown,
    ) -> Outcome {
        let options = &self.executor.inner.options;
        let Some(step) = step else {
            return options.runner.run(call, services, stop).await;
        };
        match stop
            .run_until(Box::pin(options.fleet.operate(
                step,
                &call,
                &*services,
                &options.runner,
            )))
            .await
        {
            None => Outcome::Cancelled,
            Some(Err(error)) => Outcome::Failed(error.into()),
            Some(Ok(())) => Outcome::Succeeded(Value::Null),
        }
    }

    pub(crate) fn services(&self) -> Services {
        Services::new(&self.executor, &self.claim, self.id, &self.task, Arc::clone(&self.data))
    }

    pub(crate) async fn data(&self) -> Result<&DeploymentData, DataError> {
        let options = &self.executor.inner.options;
        let reader = || Reader {
            tenant: self.claim.tenant.clone(),
            user: self.claim.creator.clone(),
        };
        let load = || DeploymentData::load(&options.store, &options.secrets, reader(), &self.claim.deployment);
        Ok(self.data.get_or_try_init(load).await?)
    }

    pub(crate) async fn call(&self) -> Result<OperationCall, DataError> {
        let mut call = self
            .data()
            .await?
            .call(self.id, &self.task, &self.claim, &self.token)
            .await?;
        if self.is_resumed {
            call.context.fields.insert("resume".into(), true.into());
        }
        Ok(call)
    }
}
