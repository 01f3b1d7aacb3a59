//! Starts, cancels and resumes execution groups, which run one workflow on many deployments.

use std::collections::HashSet;

use conclave_auth::{Permission, Principal};
use conclave_auth::{new_execution_token, secret_hash};
use conclave_blueprint::MemoryBudget;
use conclave_model::{DeploymentGroupId, DeploymentId, ExecutionGroupId, TenantName};
use conclave_store::{GroupExecution, NewExecution, NewExecutionGroup, ObjectAuthority, Store, StoreError};
use futures::{StreamExt, TryStreamExt};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::create::{StartExecutionRequest, cancel_transition, new_execution};
use crate::error::StartError;
use crate::handle::Executor;

/// Number of deployments whose executions are prepared concurrently.
const PREPARE_CONCURRENCY: usize = 8;

/// A request to run a workflow on many deployments.
#[derive(Debug, Clone)]
pub struct ExecutionGroupRequest {
    /// The requesting user, who is authorized for each deployment.
    pub principal: Principal,
    pub tenant: TenantName,
    /// The workflow's name.
    pub workflow: String,
    /// A deployment group whose members are all included.
    pub deployment_group: Option<DeploymentGroupId>,
    /// Deployment IDs, in the order in which their executions begin.
    pub deployments: Vec<DeploymentId>,
    /// Parameters for all deployments.
    pub default_parameters: Map<String, Value>,
    /// Parameters by deployment ID. They override `default_parameters`.
    pub parameters: Map<String, Value>,
    /// Whether parameters that a workflow does not declare are allowed.
    pub allow_custom_parameters: bool,
    /// Whether to start even if other executions are active.
    pub force: bool,
    /// Maximum number of concurrent executions. None starts while it is 0.
    pub concurrency: i32,
    /// The number of failures at which the group pauses.
    pub max_failures: Option<i32>,
}

impl ExecutionGroupRequest {
    /// Returns the parameters for one deployment's execution.
    pub fn parameters_of(&self, deployment: &DeploymentId) -> Map<String, Value> {
        let overrides = self.parameters.get(deployment.as_str()).and_then(Value::as_object);
        let mut parameters = self.default_parameters.clone();
        parameters.extend(overrides.cloned().unwrap_or_default());
        parameters
    }

    async fn execution_request(&self, store: &Store, id: &DeploymentId) -> Result<StartExecutionRequest, StoreError> {
        let permission = Permission::ExecutionGroupCreate;
        let checked = self.principal.authorize_change(store, permission, &self.tenant, id);
        let deployment = checked.await?;
        Ok(StartExecutionRequest {
            workflow: self.workflow.clone(),
            parameters: self.parameters_of(id),
            deployment,
            creator: self.principal.user.id,
            is_dry_run: false,
            allow_custom_parameters: self.allow_custom_parameters,
            force: self.force,
            queue: true,
            scheduled_for: None,
            wait_after_fail: 600,
        })
    }
}

/// An execution, with the reason why it cannot run, if any.
type Prepared = (NewExecution, Option<StartError>);

fn group_member(group: Uuid, execution: NewExecution, rejection: Option<String>) -> GroupExecution {
    let execution = NewExecution {
        group: Some(group),
        ..execution
    };
    GroupExecution { execution, rejection }
}

fn group_members(group: Uuid, prepared: Vec<Prepared>) -> Vec<GroupExecution> {
    let member = |(execution, rejection): Prepared| {
        group_member(group, execution, rejection.map(|rejection| rejection.to_string()))
    };
    prepared.into_iter().map(member).collect()
}

impl Executor {
    /// Creates an execution for each deployment. An execution that cannot run on its deployment is created as failed.
    ///
    /// # Errors
    /// Fails if the workflow cannot run on any of the deployments. Nothing is stored then. An empty deployment group
    /// succeeds, as in Cloudify.
    pub async fn group_start(&self, group_request: &ExecutionGroupRequest) -> Result<Uuid, StartError> {
        let prepared = self.group_prepare(group_request).await?;
        let is_empty_group = prepared.is_empty() && group_request.deployment_group.is_some();
        if !is_empty_group && prepared.iter().all(|(_, rejection)| rejection.is_some()) {
            let first = prepared.into_iter().find_map(|(_, rejection)| rejection);
            return Err(first.unwrap_or_else(|| StartError::Illegal("there are no deployments to run it on".into())));
        }
        let id = Uuid::new_v4();
        self.group_create(id, group_request, prepared).await?;
        Ok(id)
    }

    /// Builds an execution for each deployment of a request, with the reason if it cannot run.
    pub(crate) async fn group_prepare(
        &self,
        group_request: &ExecutionGroupRequest,
    ) -> Result<Vec<Prepared>, StartError> {
        let budget = &MemoryBudget::for_plan("the parameters of the executions");
        let prepared = self
            .group_deployments(group_request)
            .await?
            .into_iter()
            .map(|deployment| async move {
                let request = group_request.execution_request(self.store(), &deployment).await?;
                let prepared = match self.prepare(request.clone()).await {
                    Ok(execution) => (execution, None),
                    Err(StartError::Store(error)) => return Err(StartError::Store(error)),
                    Err(rejection) => {
                        let supplied = request.parameters.clone();
                        (new_execution(request, supplied), Some(rejection))
                    }
                };
                let reason = prepared.1.as_ref().map(StartError::to_string);
                let charged = budget.charge_value(&(&prepared.0.parameters, reason));
                charged.map_err(|error| StartError::Parameters(error.message))?;
                Ok(prepared)
            });
        futures::stream::iter(prepared)
            .buffered(PREPARE_CONCURRENCY)
            .try_collect()
            .await
    }

    /// Returns the deployments that a request covers: those that it names, and then the members of its group in the
    /// order in which they were added.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment group does not exist.
    pub async fn group_deployments(
        &self,
        group_request: &ExecutionGroupRequest,
    ) -> Result<Vec<DeploymentId>, StoreError> {
        let mut deployments = group_request.deployments.clone();
        if let Some(group) = &group_request.deployment_group {
            let mut members = self
                .store()
                .deployment_group_members(&group_request.principal.reader(&group_request.tenant), group)
                .await?;
            members.sort_by_key(|member| member.position);
            deployments.extend(members.into_iter().map(|member| member.deployment));
        }
        let mut seen = HashSet::new();
        deployments.retain(|id| seen.insert(id.clone()));
        Ok(deployments)
    }

    /// Creates an empty execution group. The caller adds executions by creating them with the group's ID.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment group does not exist.
    pub async fn group_create_empty(&self, group_request: &ExecutionGroupRequest) -> Result<Uuid, StoreError> {
        let id = Uuid::new_v4();
        self.group_create(id, group_request, Vec::new()).await?;
        Ok(id)
    }

    pub(crate) async fn group_create(
        &self,
        id: Uuid,
        group_request: &ExecutionGroupRequest,
        prepared: Vec<Prepared>,
    ) -> Result<(), StoreError> {
        let principal = &group_request.principal;
        let new = NewExecutionGroup {
            id,
            tenant: principal.authorize_in(Permission::ExecutionGroupCreate, &group_request.tenant)?,
            workflow: group_request.workflow.clone(),
            deployment_group: group_request.deployment_group.clone(),
            concurrency: group_request.concurrency,
            max_failures: group_request.max_failures,
        };
        self.store()
            .execution_group_create(&new, group_members(id, prepared))
            .await
    }

    pub(crate) async fn group_extend(&self, id: Uuid, prepared: Vec<Prepared>) -> Result<(), StoreError> {
        self.store().execution_group_extend(group_members(id, prepared)).await
    }

    /// Adds an already failed execution to a group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist.
    pub async fn group_add_rejected(
        &self,
        id: Uuid,
        group_request: &ExecutionGroupRequest,
        deployment: &DeploymentId,
        reason: String,
    ) -> Result<(), StoreError> {
        let request = group_request.execution_request(self.store(), deployment).await?;
        let supplied = request.parameters.clone();
        let member = group_member(id, new_execution(request, supplied), Some(reason));
        self.store().execution_group_extend(vec![member]).await
    }

    /// Requests the cancellation of all executions of a group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist.
    pub async fn group_cancel(
        &self,
        by: &dyn ObjectAuthority<ExecutionGroupId>,
        id: ExecutionGroupId,
        action: &str,
    ) -> Result<(), StoreError> {
        let (from, to) = cancel_transition(action);
        self.store().execution_group_cancel(by, id, from, to).await
    }

    /// Resumes a group's failed and cancelled executions, within the group's concurrency limit.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist.
    pub async fn group_resume(
        &self,
        by: &dyn ObjectAuthority<ExecutionGroupId>,
        id: ExecutionGroupId,
        force: bool,
    ) -> Result<(), StoreError> {
        let new_token_hash = || secret_hash(&new_execution_token());
        self.store().execution_group_resume(by, id, new_token_hash, force).await
    }
}
