//! Runs one attempt at an operation on a manager or an agent.

use std::sync::Arc;

use conclave_agent_manager::{AgentConfig, AgentLifecycleStep};
use conclave_blueprint::{BlueprintError, ErrorClass};
use conclave_operations::{OperationCall, OperationError, OperationServices, Outcome, Subject};
use conclave_runtime::Shutdown;
use conclave_store::{ClaimedExecution, retry_on_unavailable};
use conclave_types::{Credential, OperationId};
use conclave_workflow::{OperationTask, Placement};
use serde_json::Value;
use tokio::sync::{OnceCell, oneshot};

use crate::central::LeaseMode;
use crate::data::{DataError, DeploymentData};
use crate::directory_lease::LocalWork;
use crate::handle::Executor;
use crate::mask::{ExecutionMask, may_contain_secret};
use crate::operation_services::ManagerOperationServices;

const USES_CURRENT_VALUES: &str = "The values that this instance was installed with can no longer be evaluated, so the \
    operation gets the current ones. Check that it removes the instance's resources";

/// One attempt at an operation, with everything needed to run it.
#[derive(Clone)]
pub(crate) struct Attempt {
    pub(crate) executor: Executor,
    pub(crate) claim: ClaimedExecution,
    /// The execution token that the plugin uses for the REST API.
    pub(crate) token: Credential,
    /// Cached deployment data, shared by the operations of the run.
    pub(crate) data: Arc<OnceCell<DeploymentData>>,
    pub(crate) id: OperationId,
    pub(crate) task: OperationTask,
    /// Whether an earlier owner of the execution started this attempt, which may therefore be partly done.
    pub(crate) is_resumed: bool,
    /// Fires when the execution passes to another owner. A stop request then leaves the operation running.
    pub(crate) handover: Shutdown,
}

/// The result of an attempt.
pub(crate) struct AttemptResult {
    pub(crate) outcome: Outcome,
    pub(crate) receipt: Receipt,
}

/// Confirms that an outcome is in the database. If it is dropped instead, the outcome is saved for the next owner.
#[derive(Default)]
pub(crate) struct Receipt {
    pub(crate) stored: Option<oneshot::Sender<()>>,
    /// The token hash of a lease that must end in the transaction that records the outcome.
    pub(crate) lease: Option<String>,
}

impl Receipt {
    pub(crate) fn confirm(self) {
        if let Some(stored) = self.stored {
            // If this manager is stopping, the worker delivers the outcome again, which changes nothing.
            let _stopping = stored.send(());
        }
    }
}

impl From<Outcome> for AttemptResult {
    fn from(outcome: Outcome) -> Self {
        let receipt = Receipt::default();
        Self { outcome, receipt }
    }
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
    /// Runs the operation on its manager or agent until it finishes or `stop` fires. Afterwards, `mask` covers the
    /// secrets in the outcome, and has been applied to an error.
    pub(crate) async fn run(&self, stop: Shutdown, mask: &ExecutionMask, mode: LeaseMode) -> AttemptResult {
        let mut result = self.run_at_placement(stop.clone(), mode).await;
        if let Outcome::Failed(error) = &mut result.outcome {
            if !Box::pin(self.wait_if_requested(error, &stop)).await {
                return Outcome::Cancelled.into();
            }
            error.replace_nul();
        }
        let has_output = match &result.outcome {
            Outcome::Succeeded(value) => may_contain_secret(value),
            Outcome::Failed(_) => true,
            Outcome::Cancelled => false,
        };
        if !has_output {
            return result;
        }
        // An operation that has succeeded during a cancellation must still be recorded.
        let mut refreshed = Some(Box::pin(mask.refresh()).await);
        if matches!(refreshed, Some(Err(_))) {
            refreshed = stop.run_until(Box::pin(retry_on_unavailable(|| mask.refresh()))).await;
        }
        match (refreshed, &mut result.outcome) {
            // Dropping the receipt saves the outcome for the next owner.
            (None, _) => return Outcome::Cancelled.into(),
            (Some(Ok(())), Outcome::Failed(_)) if stop.is_requested() => return Outcome::Cancelled.into(),
            (Some(Ok(())), Outcome::Failed(error)) => mask.current().apply_to_error(error),
            (Some(Ok(())), _) => {}
            (Some(Err(reason)), Outcome::Failed(error)) => {
                let message = format!("the operation failed, and its error could not be checked for secrets: {reason}");
                *error = OperationError::new(error.kind, &error.type_name, message);
            }
            (Some(Err(reason)), outcome) => {
                let message = format!("the operation's result could not be checked for secrets: {reason}");
                *outcome = Outcome::Failed(OperationError::non_recoverable(message));
            }
        }
        result
    }

    async fn run_at_placement(&self, stop: Shutdown, mode: LeaseMode) -> AttemptResult {
        // Thousands of attempts may be waiting for a slot. Boxing keeps their futures small until they run.
        match (
            &self.task.placement,
            AgentLifecycleStep::from_function(&self.task.function),
        ) {
            (Placement::Host(host), _) => Box::pin(self.run_on_host(host, &stop)).await.into(),
            (Placement::Central, Some(step)) => Box::pin(self.run_agent_step(step, &stop)).await.into(),
            (Placement::Central, None) => self.run_central(&stop, mode).await,
        }
    }

    /// Installs, starts or removes a host's agent. These steps are safe to repeat, and run in the manager.
    async fn run_agent_step(&self, step: AgentLifecycleStep, stop: &Shutdown) -> Outcome {
        let inner = &self.executor.inner;
        let Some(permit) = stop
            .run_until(inner.admission.acquire(&self.claim.tenant, self.claim.id))
            .await
        else {
            return Outcome::Cancelled;
        };
        // Waiting for a host to boot does not occupy a slot.
        let _permit = (step != AgentLifecycleStep::Start).then_some(permit);
        let call = match stop.run_until(retry_on_unavailable(|| self.call())).await {
            None => return Outcome::Cancelled,
            Some(Err(error)) => return Outcome::Failed(error.into()),
            Some(Ok(call)) => call,
        };
        let options = &inner.options;
        let services = self.services();
        let operation = async {
            match stop
                .run_until(Box::pin(options.agent_manager.run_lifecycle_step(
                    &self.claim,
                    step,
                    &call,
                    &services,
                    &options.worker,
                )))
                .await
            {
                None => Outcome::Cancelled,
                Some(Err(error)) => self.limit_agent_step_retries(Outcome::Failed(error.into())).await,
                Some(Ok(())) => Outcome::Succeeded(Value::Null),
            }
        };
        self.executor
            .run_in_directories(
                LocalWork::AgentStep,
                &self.claim,
                &call.context,
                &services,
                stop,
                operation,
            )
            .await
    }

    pub(crate) fn services(&self) -> ManagerOperationServices {
        ManagerOperationServices::new(&self.executor, &self.claim, self.id, &self.task, Arc::clone(&self.data))
    }

    pub(crate) async fn data(&self) -> Result<&DeploymentData, DataError> {
        let options = &self.executor.inner.options;
        let load = || DeploymentData::of_execution(&options.store, &options.secrets, &self.claim);
        Ok(self.data.get_or_try_init(load).await?)
    }

    pub(crate) async fn call(&self) -> Result<OperationCall, DataError> {
        let data = self.data().await?;
        let token = self.token.expose();
        let mut call = match data.call(self.id, &self.task, &self.claim, token).await {
            // Previous values can refer to a node or a secret that no longer exists.
            Err(DataError::Value(_)) if self.task.installed_values.is_some() => {
                let current = OperationTask {
                    installed_values: None,
                    ..OperationTask::clone(&self.task)
                };
                let call = Box::pin(data.call(self.id, &current, &self.claim, token)).await?;
                self.services().log("warning", USES_CURRENT_VALUES).await;
                call
            }
            built => built?,
        };
        if self.is_resumed {
            call.context.fields.insert("resume".into(), true.into());
        }
        self.check_agent_network(&call)?;
        Ok(call)
    }

    /// Keeps a plugin from creating a machine whose agent could not be installed.
    fn check_agent_network(&self, call: &OperationCall) -> Result<(), DataError> {
        let Subject::NodeInstance(host) = &call.subject else {
            return Ok(());
        };
        let is_host = host
            .node
            .type_hierarchy
            .iter()
            .any(|name| name == "cloudify.nodes.Compute");
        if !is_host || self.task.operation != "cloudify.interfaces.lifecycle.create" {
            return Ok(());
        }
        let agent_manager = &self.executor.inner.options.agent_manager;
        let checked = agent_manager.check_network(&AgentConfig::merge(host, &[]));
        checked.map_err(|error| DataError::Value(BlueprintError::new(ErrorClass::NotFound, error.to_string(), "")))
    }
}
