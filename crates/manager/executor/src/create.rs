//! Starting, cancelling and resuming executions on a user's word (docs/reference/rest-api.md#executions).

use conclave_auth::{new_secret, secret_hash};
use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::{EvaluationContext, holds_calls};
use conclave_store::{DeploymentRows, NewExecution, Reader};
use conclave_types::{ExecutionId, ExecutionStatus};
use serde_json::{Map, Value};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::availability::broken_rule;
use crate::data::{DataError, DeploymentData, Evaluated};
use crate::error::StartError;
use crate::handle::Executor;
use crate::parameters::{self, Chosen};

/// A wish to run a workflow.
#[derive(Debug, Clone)]
pub struct NewRequest {
    /// Its tenant.
    pub tenant: String,
    /// The deployment's id.
    pub deployment: String,
    /// The workflow's name.
    pub workflow: String,
    /// As given.
    pub parameters: Map<String, Value>,
    /// The user's row.
    pub creator: i32,
    /// The user's name: functions in parameters read what he sees.
    pub username: String,
    /// Whether nothing is really done.
    pub is_dry_run: bool,
    /// Whether parameters that the workflow does not declare are allowed.
    pub allow_custom_parameters: bool,
    /// Whether another active execution is no obstacle.
    pub force: bool,
    /// Whether it waits for another active execution, in place of being refused.
    pub queue: bool,
    /// Not before this time.
    pub scheduled_for: Option<jiff::Timestamp>,
    /// Seconds.
    pub wait_after_fail: i32,
}

impl Executor {
    /// Creates an execution; some manager runs it from then on, whatever happens to this one.
    ///
    /// # Errors
    /// See [`StartError`]; nothing is stored then.
    pub async fn create(&self, request: NewRequest) -> Result<ExecutionId, StartError> {
        let new = self.prepare(request).await?;
        self.store().execution_create(&new).await?;
        Ok(new.id)
    }

    /// The execution that is wanted, with its parameters checked and evaluated. Nothing is stored.
    ///
    /// # Errors
    /// When the workflow or its parameters are not as the deployment has them.
    pub async fn prepare(&self, request: NewRequest) -> Result<NewExecution, StartError> {
        let parameters = self.parameters(&request).await?;
        Ok(new_execution(request, parameters))
    }

    async fn parameters(&self, request: &NewRequest) -> Result<Map<String, Value>, StartError> {
        let (tenant, deployment, workflow) = (&request.tenant, &request.deployment, &request.workflow);
        let mut rows = DeploymentRows {
            deployment: self.store().deployment_get(tenant, deployment).await?,
            nodes: Vec::new(),
            instances: Vec::new(),
        };
        let workflows = rows.deployment["workflows"].as_object().cloned().unwrap_or_default();
        if !workflows.contains_key(workflow) {
            return Err(StartError::UnknownWorkflow {
                workflow: workflow.clone(),
                deployment: deployment.clone(),
                known: workflows.keys().cloned().collect::<Vec<_>>().join(", "),
            });
        }
        if !request.force
            && let Some(rule) = broken_rule(self.store(), tenant, deployment, &workflows[workflow]).await?
        {
            return Err(StartError::Unavailable {
                workflow: workflow.clone(),
                rule,
            });
        }
        let declared = parameters::declared(workflow, &rows);
        let (given, allow_custom) = (request.parameters.clone(), request.allow_custom_parameters);
        let written = parameters::choose(workflow, &declared, given, allow_custom)?;
        let reader = Reader {
            tenant: tenant.clone(),
            user: request.username.clone(),
        };
        let chosen = self.evaluate(reader, deployment, written).await?;
        if parameters::needs_nodes(&declared, &chosen) {
            rows = self.store().deployment_rows_get(tenant, deployment).await?;
        }
        let data_types = if parameters::needs_data_types(&declared) {
            self.store().deployment_data_types(tenant, deployment).await?
        } else {
            Value::Null
        };
        parameters::check(workflow, &rows, &PlanValue::from(&data_types), chosen)
    }

    /// The parameters with their functions evaluated, as a user sees them. Most have none, and need no look at the deployment.
    async fn evaluate(
        &self,
        reader: Reader,
        deployment: &str,
        written: Map<String, Value>,
    ) -> Result<Vec<(String, Chosen)>, StartError> {
        let options = &self.inner.options;
        let data = OnceCell::new();
        let load = || DeploymentData::load(&options.store, &options.secrets, reader.clone(), deployment);
        let mut chosen = Vec::new();
        for (name, value) in written {
            let evaluated = if holds_calls(&PlanValue::from(&value)) {
                let data = data.get_or_try_init(load).await?;
                data.evaluate_with_secrets(&value, &EvaluationContext::default()).await
            } else {
                Ok(Evaluated {
                    value: value.clone(),
                    secrets: Vec::new(),
                })
            };
            let evaluated = evaluated.map_err(|error| match error {
                DataError::Value(fault) => StartError::Parameters(format!("Parameter {name}: {fault}")),
                DataError::Store(error) => error.into(),
            })?;
            chosen.push((
                name,
                Chosen {
                    written: value,
                    evaluated,
                },
            ));
        }
        Ok(chosen)
    }

    /// Asks for the end of an execution; its operations are ended too.
    ///
    /// # Errors
    /// [`StartError::Illegal`] when its status does not allow that.
    pub async fn cancel(&self, tenant: &str, id: ExecutionId, action: &str) -> Result<(), StartError> {
        let (from, to) = cancellation(action);
        let row = self.store().execution_get(tenant, id).await?;
        // Nobody runs it yet: there is nothing to end.
        let waiting = [ExecutionStatus::Scheduled, ExecutionStatus::Queued];
        if self
            .store()
            .execution_status_change(id, &waiting, ExecutionStatus::Cancelled)
            .await?
        {
            return Ok(());
        }
        if !self.store().execution_status_change(id, from, to).await? {
            return Err(StartError::Illegal(format!(
                "Can't {action} execution {id} because it's in status {}",
                row.status
            )));
        }
        Ok(())
    }

    /// Lets a failed or cancelled execution go on where it ended.
    ///
    /// # Errors
    /// [`StartError::NotResumable`] when its status does not allow that.
    pub async fn resume(&self, tenant: &str, id: ExecutionId, force: bool) -> Result<(), StartError> {
        let row = self.store().execution_get(tenant, id).await?;
        if !self
            .store()
            .execution_resume(id, &secret_hash(&new_secret(32)), force)
            .await?
        {
            let verb = if force { "force-resume" } else { "resume" };
            return Err(StartError::NotResumable(format!(
                "Cannot {verb} execution: `{id}` in state: `{}`",
                row.status
            )));
        }
        Ok(())
    }
}

/// The statuses that a running execution may have for this action, and the one that it gets.
pub(crate) fn cancellation(action: &str) -> (&'static [ExecutionStatus], ExecutionStatus) {
    use ExecutionStatus::{Cancelling, ForceCancelling, KillCancelling, Pending, Started};
    match action {
        "cancel" => (&[Pending, Started], Cancelling),
        "force-cancel" => (&[Pending, Started, Cancelling], ForceCancelling),
        _ => (&[Pending, Started, Cancelling, ForceCancelling], KillCancelling),
    }
}

/// The execution of a request, with these parameters in place of those that were given.
pub(crate) fn new_execution(request: NewRequest, parameters: Map<String, Value>) -> NewExecution {
    NewExecution {
        id: ExecutionId(Uuid::new_v4()),
        tenant: request.tenant,
        deployment: request.deployment,
        workflow: request.workflow,
        parameters: Value::Object(parameters),
        creator: request.creator,
        is_dry_run: request.is_dry_run,
        allow_custom_parameters: request.allow_custom_parameters,
        force: request.force,
        ignore_users: request.force,
        queue: request.queue,
        scheduled_for: request.scheduled_for,
        group: None,
        wait_after_fail: request.wait_after_fail,
        token_hash: secret_hash(&new_secret(32)),
    }
}
