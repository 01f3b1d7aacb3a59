//! Starts, cancels and resumes executions on a user's request (docs/reference/rest-api.md#executions).

use conclave_auth::{new_execution_token, secret_hash};
use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::{contains_calls, redact_secrets};
use conclave_model::{DeploymentId, END_APPROVALS_WORKFLOW, TenantName, Workflow};
use conclave_store::{ApprovalRule, NewExecution, TenantUser};
use conclave_store::{ObjectAuthority, WritableResource};
use conclave_types::{APPROVAL_LABEL, ExecutionId, ExecutionStatus};
use conclave_workflow::{Program, WorkflowCall};
use serde_json::{Map, Value};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::Audience;
use crate::availability::violated_availability_rule;
use crate::data::{DataError, DeploymentData, Evaluated};
use crate::error::StartError;
use crate::handle::Executor;
use crate::parameters::{self, DeploymentSearch, ResolvedParameter};
use crate::topology::stored_topology;

/// A request to run a workflow.
#[derive(Debug, Clone)]
pub struct StartExecutionRequest {
    /// The deployment, with the proof that the user may start executions on it. Functions in the parameters can read
    /// only what is visible to that user.
    pub deployment: WritableResource<DeploymentId>,
    /// The workflow's name.
    pub workflow: String,
    /// The parameters as the user passed them.
    pub parameters: Map<String, Value>,
    /// The user's database ID.
    pub creator: i32,
    pub is_dry_run: bool,
    /// Whether parameters that the workflow does not declare are allowed.
    pub allow_custom_parameters: bool,
    /// Whether to start even if another execution is active.
    pub force: bool,
    /// Whether to queue behind another active execution instead of being rejected.
    pub queue: bool,
    /// The earliest start time.
    pub scheduled_for: Option<jiff::Timestamp>,
    /// Seconds for which independent tasks continue after a failure.
    pub wait_after_fail: i32,
}

/// The parameter of `heal` that consents to reinstalls.
const ALLOW_REINSTALL: &str = "allow_reinstall";

/// What the start of an execution must know about its workflow.
struct Traits {
    is_own_heal: bool,
    manages_agents: bool,
    interrupts_service: bool,
    uninstalls: bool,
    may_delete: bool,
}

impl Traits {
    fn of(workflow: &Workflow, parameters: Value) -> Self {
        let call = WorkflowCall {
            name: workflow.name.clone(),
            plugin: workflow.plugin.clone().unwrap_or_default(),
            function: workflow.operation.clone().unwrap_or_default(),
            parameters,
        };
        let builtin = Program::find(call.clone());
        let program = Program::find_or_namesake(call);
        Self {
            is_own_heal: builtin.as_ref().is_some_and(Program::is_heal),
            manages_agents: builtin.as_ref().is_some_and(Program::manages_agents),
            interrupts_service: program.as_ref().is_some_and(Program::interrupts_service),
            uninstalls: program.as_ref().is_some_and(Program::uninstalls),
            // The code of a custom workflow can do anything.
            may_delete: builtin.as_ref().is_none_or(Program::may_delete),
        }
    }
}

impl Executor {
    /// Returns whether a deployment's workflow uninstalls what it selects. An unknown workflow does not.
    pub async fn workflow_uninstalls(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
        name: &str,
    ) -> Result<bool, StartError> {
        let declared = self.store().deployment_workflows_get(tenant, deployment).await?;
        let workflow = declared.workflows.iter().find(|known| known.name == name);
        Ok(workflow.is_some_and(|workflow| Traits::of(workflow, Value::Null).uninstalls))
    }

    /// Builds the requested execution, with its parameters validated and evaluated. Nothing is stored.
    ///
    /// # Errors
    /// Fails if the workflow or its parameters do not match what the deployment declares.
    pub async fn prepare(&self, request: StartExecutionRequest) -> Result<NewExecution, StartError> {
        if request.workflow == END_APPROVALS_WORKFLOW {
            return self.prepare_end_of_approvals(request).await;
        }
        let (mut parameters, traits) = self.parameters(&request).await?;
        // The default in the workflow's declaration is not the user's consent.
        let is_default = !request.parameters.contains_key(ALLOW_REINSTALL);
        if is_default && traits.is_own_heal && parameters.get(ALLOW_REINSTALL) == Some(&Value::Bool(true)) {
            parameters.shift_remove(ALLOW_REINSTALL);
        }
        let mut execution = new_execution(request, parameters);
        execution.ignore_dependents |= !traits.interrupts_service;
        if !traits.may_delete {
            execution.approval = ApprovalRule::Never;
        }
        // `cfy agents` starts its workflow on every deployment, and stops at the first refusal. Without agents, the
        // workflow has no task, so it cannot disturb another execution.
        if traits.manages_agents && !execution.force {
            execution.force = self.has_no_agents(&execution.deployment).await?;
        }
        Ok(execution)
    }

    /// Builds the request to remove the label of approvals. It never runs, because its approval also ends it.
    async fn prepare_end_of_approvals(&self, request: StartExecutionRequest) -> Result<NewExecution, StartError> {
        let id = request.deployment.id();
        let deployment = self.store().deployment_get(request.deployment.tenant(), id).await?;
        if deployment.labels.iter().all(|label| label.key != APPROVAL_LABEL) {
            return Err(StartError::Illegal(format!(
                "deployment {id} has no label {APPROVAL_LABEL}"
            )));
        }
        if request.is_dry_run || request.scheduled_for.is_some() || !request.parameters.is_empty() {
            return Err(StartError::Parameters(format!(
                "the workflow {END_APPROVALS_WORKFLOW} takes no parameters, no scheduled time and no dry run"
            )));
        }
        Ok(NewExecution {
            ignore_dependents: true,
            ..new_execution(request, Map::new())
        })
    }

    async fn has_no_agents(&self, deployment: &WritableResource<DeploymentId>) -> Result<bool, StartError> {
        let rows = self
            .store()
            .deployment_rows_get(deployment.tenant(), deployment.id())
            .await?;
        // The execution itself reports rows that cannot be decoded.
        Ok(stored_topology(&rows).is_ok_and(|topology| !topology.has_agents()))
    }

    async fn parameters(&self, request: &StartExecutionRequest) -> Result<(Map<String, Value>, Traits), StartError> {
        let reader = request.deployment.reader();
        let tenant = &reader.tenant;
        let deployment = request.deployment.id();
        let workflow = &request.workflow;
        let current = self.store().deployment_workflows_get(tenant, deployment).await?;
        let Some(definition) = current.workflows.iter().find(|known| known.name == *workflow) else {
            let known: Vec<_> = current.workflows.iter().map(|known| known.name.as_str()).collect();
            return Err(StartError::UnknownWorkflow {
                workflow: workflow.clone(),
                deployment: deployment.to_string(),
                known: known.join(", "),
            });
        };
        if !request.force
            && let Some(rule) = violated_availability_rule(self.store(), tenant, deployment, definition).await?
        {
            return Err(StartError::Unavailable {
                workflow: workflow.clone(),
                rule,
            });
        }
        let declared = parameters::declared(definition);
        let supplied = request.parameters.clone();
        let allow_custom = request.allow_custom_parameters;
        let raw = parameters::merge_with_defaults(workflow, &declared, supplied, allow_custom)?;
        let resolved = self.evaluate(reader.clone(), deployment, raw).await?;
        let secrets = resolved
            .iter()
            .flat_map(|(_, parameter)| parameter.evaluated.secrets.clone());
        let secrets: Vec<_> = secrets.collect();
        let rows = match parameters::needs_nodes(&declared, &resolved) {
            true => Some(self.store().deployment_rows_get(tenant, deployment).await?),
            false => None,
        };
        let data_types = if parameters::needs_data_types(&declared) {
            self.store().deployment_data_types(tenant, deployment).await?
        } else {
            Value::Null
        };
        let (checked, external) = {
            let mut search = DeploymentSearch {
                deployment: deployment.to_string(),
                ..DeploymentSearch::default()
            };
            search.names.add_keys("scaling_group", &current.scaling_groups);
            rows.into_iter().for_each(|rows| search.add_nodes(rows));
            let checked = parameters::check(definition, &search, &PlanValue::from(&data_types), resolved)?;
            (checked, search.external.into_inner())
        };
        for reference in external {
            if !self.inner.options.lookup.exists(reader, &reference).await? {
                let message = format!(
                    "Parameter {} does not meet its constraints: {}",
                    reference.name,
                    reference.describe_missing()
                );
                return Err(StartError::InvalidParameter {
                    name: reference.name,
                    message: redact_secrets(&message, &secrets),
                });
            }
        }
        let traits = Traits::of(definition, checked.clone().into());
        Ok((checked, traits))
    }

    /// Evaluates the functions in the parameters with the visibility of `reader`. Most parameters contain no functions,
    /// so the deployment is loaded only on demand.
    async fn evaluate(
        &self,
        reader: TenantUser,
        deployment: &DeploymentId,
        raw: Map<String, Value>,
    ) -> Result<Vec<(String, ResolvedParameter)>, StartError> {
        let options = &self.inner.options;
        let data = OnceCell::new();
        let load = || {
            DeploymentData::load(
                &options.store,
                &options.secrets,
                reader.clone(),
                deployment,
                Audience::Manager,
            )
        };
        let mut resolved = Vec::new();
        for (name, value) in raw {
            let evaluated = if contains_calls(&PlanValue::from(&value)) {
                let data = data.get_or_try_init(load).await?;
                data.evaluate_for_storage(&value).await
            } else {
                Ok(Evaluated {
                    value: value.clone(),
                    secrets: Vec::new(),
                    is_protected: false,
                })
            };
            let evaluated = evaluated.map_err(|error| match error {
                DataError::Value(value_error) => StartError::InvalidParameter {
                    name: name.clone(),
                    message: format!("Parameter {name}: {value_error}"),
                },
                DataError::Store(error) => error.into(),
            })?;
            resolved.push((name, ResolvedParameter { raw: value, evaluated }));
        }
        Ok(resolved)
    }

    /// Requests the cancellation of an execution and its operations.
    ///
    /// # Errors
    /// [`StartError::Illegal`] if the execution's status does not allow it.
    pub async fn cancel(
        &self,
        by: &dyn ObjectAuthority<ExecutionId>,
        id: ExecutionId,
        action: &str,
    ) -> Result<(), StartError> {
        let (from, to) = cancel_transition(action);
        let row = self.store().execution_get(by.tenant_of(&id)?, id).await?;
        if self.store().held_execution_cancel(by, id).await? {
            return Ok(());
        }
        // No manager runs the execution yet, so it can be marked as cancelled immediately.
        let waiting = [ExecutionStatus::Scheduled, ExecutionStatus::Queued];
        if self
            .store()
            .execution_status_change(by, id, &waiting, ExecutionStatus::Cancelled)
            .await?
        {
            return Ok(());
        }
        if !self.store().execution_status_change(by, id, from, to).await? {
            return Err(StartError::Illegal(format!(
                "Can't {action} execution {id} because it's in status {}",
                row.status
            )));
        }
        Ok(())
    }

    /// Resumes a failed or cancelled execution from where it stopped.
    ///
    /// # Errors
    /// [`StartError::NotResumable`] if the execution's status does not allow it.
    pub async fn resume(
        &self,
        by: &dyn ObjectAuthority<ExecutionId>,
        id: ExecutionId,
        force: bool,
    ) -> Result<(), StartError> {
        let row = self.store().execution_get(by.tenant_of(&id)?, id).await?;
        if !self
            .store()
            .execution_resume(by, id, &secret_hash(&new_execution_token()), force)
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

/// Returns the statuses in which a running execution accepts a cancel action, and the resulting status.
pub(crate) fn cancel_transition(action: &str) -> (&'static [ExecutionStatus], ExecutionStatus) {
    use ExecutionStatus::{Cancelling, ForceCancelling, KillCancelling, Pending, Started};
    match action {
        "cancel" => (&[Pending, Started], Cancelling),
        "force-cancel" => (&[Pending, Started, Cancelling], ForceCancelling),
        _ => (&[Pending, Started, Cancelling, ForceCancelling], KillCancelling),
    }
}

/// Builds the execution for a request, with `parameters` replacing those of the request.
pub(crate) fn new_execution(request: StartExecutionRequest, parameters: Map<String, Value>) -> NewExecution {
    NewExecution {
        id: ExecutionId(Uuid::new_v4()),
        deployment: request.deployment,
        workflow: request.workflow,
        parameters: Value::Object(parameters),
        creator: request.creator,
        is_dry_run: request.is_dry_run,
        allow_custom_parameters: request.allow_custom_parameters,
        force: request.force,
        ignore_dependents: request.force,
        queue: request.queue,
        approval: match request.is_dry_run {
            true => ApprovalRule::Never,
            false => ApprovalRule::IfLabelled,
        },
        scheduled_for: request.scheduled_for,
        group: None,
        wait_after_fail: request.wait_after_fail,
        token_hash: secret_hash(&new_execution_token()),
    }
}
