//! Updates the deployments of a group, and returns them to their previous versions (docs/applications/rollouts.md).

use conclave_auth::Permission;
use conclave_executor::ExecutionGroupRequest;
use conclave_model::{
    Deployment, DeploymentId, ExecutionGroup, ExecutionGroupId, ExecutionStatus, GROUP_UPDATE_WORKFLOW, JsonObject,
    StartUpdate, Strictness, stored,
};
use conclave_store::{FinishedUpdate, Resource};
use serde_json::json;
use uuid::Uuid;

use crate::{Error, Result, Session};

impl Session {
    /// Updates the deployments of a group, each in its own execution. A deployment that cannot be updated gets an
    /// execution that has already failed. The request fails if that is true of all of them.
    pub(crate) async fn update_all(&self, request: &ExecutionGroupRequest) -> Result<Uuid> {
        self.authorize(Permission::DeploymentUpdateCreate)?;
        let deployments = self.executor.group_deployments(request).await?;
        self.store
            .deployments_lock(&self.writable_tenant()?, &deployments)
            .await?;
        let group = self.executor.group_create_empty(request).await?;
        let mut first_error = None;
        let mut has_update = false;
        // Updates are planned sequentially, because each plan is as large as its deployment.
        for deployment in &deployments {
            match Box::pin(self.add_update(group, request, deployment)).await {
                Ok(()) => has_update = true,
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => {
                    self.executor
                        .group_add_rejected(group, request, deployment, error.message.clone())
                        .await?;
                    first_error.get_or_insert(error);
                }
            }
        }
        match has_update {
            true => Ok(group),
            false => Err(first_error.unwrap_or_else(|| Error::bad_request("there are no deployments to update"))),
        }
    }

    async fn add_update(&self, group: Uuid, request: &ExecutionGroupRequest, deployment: &DeploymentId) -> Result<()> {
        let parameters: StartUpdate =
            conclave_model::parse("", request.parameters_of(deployment).into(), Strictness::Strict)?;
        let mut update = self.plan_update(deployment.clone(), parameters).await?;
        update.request.group = Some(group);
        self.store_update(update, None).await.map(drop)
    }

    /// Cancels the remaining updates of a group, and returns a new group that undoes its successful ones.
    pub async fn execution_group_revert(&self, id: ExecutionGroupId) -> Result<ExecutionGroup> {
        self.authorize(Permission::ExecutionGroupCancel)?;
        self.authorize(Permission::DeploymentUpdateCreate)?;
        let target = self.modifiable_group(id).await?;
        let group: ExecutionGroup = self.get(id).await?;
        if group.workflow_id != GROUP_UPDATE_WORKFLOW {
            return Err(Error::bad_request(format!("execution group {id} is not an update")));
        }
        // A check ends at the first write. The second reading follows the group's lock, which keeps members queued.
        self.store.finished_updates(&target).await?;
        self.store
            .execution_group_cancel(&target, id, &[], ExecutionStatus::Cancelling)
            .await?;
        if let Some(running) = self.store.unfinished_revert(id).await? {
            return self.get(running).await;
        }
        let mut request = ExecutionGroupRequest {
            principal: self.principal.clone(),
            tenant: self.tenant()?.clone(),
            workflow: group.workflow_id,
            deployment_group: None,
            deployments: Vec::new(),
            default_parameters: JsonObject::new(),
            parameters: JsonObject::new(),
            allow_custom_parameters: false,
            force: false,
            concurrency: group.paused_concurrency.unwrap_or(group.concurrency).max(1),
            // One deployment that cannot return must not keep the bad version on the others.
            max_failures: None,
        };
        let mut replaced = Vec::new();
        for update in self.store.finished_updates(&target).await? {
            match self.undoing_request(&update).await? {
                None => {}
                Some(_) if update.is_replaced => replaced.push(update.deployment),
                Some(undo) => {
                    request.parameters.insert(update.deployment.to_string(), json!(undo));
                    request.deployments.push(update.deployment);
                }
            }
        }
        let new = match request.deployments.is_empty() {
            true => self.executor.group_create_empty(&request).await?,
            false => self.update_all(&request).await?,
        };
        for deployment in &replaced {
            let reason = format!("deployment {deployment} was updated again after group {id}, so it is left as it is");
            self.executor
                .group_add_rejected(new, &request, deployment, reason)
                .await?;
        }
        self.store.revert_record(&target, new).await?;
        let new: ExecutionGroup = self.get(ExecutionGroupId(new)).await?;
        self.affected.add_all(Resource::EXECUTIONS, &new.execution_ids);
        Ok(new)
    }

    /// Returns the request that undoes an update, or `None` if the deployment already has its previous version. It
    /// keeps the update's options, and so has the same consent.
    async fn undoing_request(&self, finished: &FinishedUpdate) -> Result<Option<StartUpdate>> {
        let update = self.update_get(finished.id.clone()).await?;
        let current: Deployment = self.read(&finished.deployment).await?;
        if current.blueprint_id == update.old_blueprint_id && current.inputs == update.old_inputs {
            return Ok(None);
        }
        let inputs: JsonObject = stored::read(&update.old_given_inputs.unwrap_or(update.old_inputs));
        let given_now: JsonObject = stored::read(&self.executor.given_inputs(&current).await?);
        let given_since = given_now.keys().filter(|name| !inputs.contains_key(*name));
        Ok(Some(StartUpdate {
            blueprint_id: Some(update.old_blueprint_id),
            reset_inputs: given_since.cloned().collect(),
            inputs,
            ..finished.request.clone()
        }))
    }
}
