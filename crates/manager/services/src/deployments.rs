//! Creates, reads, changes and deletes deployments.

use std::collections::HashSet;

use conclave_auth::Permission;
use conclave_executor::violated_availability_rule;
use conclave_model::{
    CreateDeployment, DeleteDeployment, Deployment, DeploymentId, ErrorCode, Execution, ExecutionAction,
    ExecutionStatus, GetDeploymentOptions, New, SetSite, SiteName, UpdateDeployment, non_empty,
};
use conclave_store::{
    DeploymentChange, ListQuery, Resource, ResourceWithFiles, StoreError, WritableResource, request_transaction,
};

use crate::deployment_factory::display_name;
use crate::labels::{Labels, add_protection_marker};
use crate::{Error, Result, Session, on_blocking_pool};

impl Session {
    /// Returns a deployment, with the current availability of its workflows.
    async fn deployment(&self, id: &DeploymentId) -> Result<Deployment> {
        let mut deployment: Deployment = self.read(id).await?;
        for workflow in &mut deployment.workflows {
            let violated = violated_availability_rule(&self.store, &deployment.owner.tenant_name, id, workflow);
            workflow.is_available = violated.await?.is_none();
        }
        Ok(deployment)
    }

    pub async fn deployment_get(&self, id: DeploymentId, options: GetDeploymentOptions) -> Result<Deployment> {
        let mut deployment = self.deployment(&id).await?;
        if options.include_workdir {
            return Err(Error::bad_request(
                "this manager does not support include_workdir: download the files from \
                 /resources/deployments/TENANT/ID/?archive=true",
            ));
        }
        if options.all_sub_deployments == Some(false) {
            let counts = self
                .store
                .deployment_children_count(&deployment.owner.tenant_name, &id)
                .await?;
            (deployment.sub_environments_count, deployment.sub_services_count) = counts;
        }
        if options.include_given_inputs {
            deployment.given_inputs = Some(self.executor.given_inputs(&deployment).await?);
        }
        add_protection_marker(&mut deployment.labels);
        Ok(deployment)
    }

    pub async fn deployment_create(&self, id: New<DeploymentId>, request: CreateDeployment) -> Result<Deployment> {
        let visibility = self.visibility(&request.visibility)?.unwrap_or_default();
        self.authorize_string_functions("inputs", &request.settings.inputs)?;
        let session = self.clone();
        let factory = self.deployment_factory(&request.blueprint_id).await?;
        // The time grows with the size of the plan, so this work must not run on a shared worker thread.
        let task = on_blocking_pool(async move {
            let new = factory.create(&id, request.settings, visibility).await?;
            session.confine_new_deployment(&new).await?;
            session.deployment(&id).await
        });
        task.await
    }

    /// Changes the fields that need no deployment update.
    pub async fn deployment_edit(&self, id: DeploymentId, request: UpdateDeployment) -> Result<Deployment> {
        let target = self.modifiable(&id).await?;
        let mut change = DeploymentChange {
            labels: None,
            ends_protection: false,
            display_name: request.display_name.as_deref().map(display_name).transpose()?,
            creator: self.new_owner(request.creator.as_ref()).await?,
        };
        if request.labels.is_some() || request.deletion_protection.is_some() {
            let current = self.read::<Deployment>(&id).await?.labels;
            let mut labels = match &request.labels {
                Some(requested) => Labels::from_request(requested)?,
                None => Labels::default().with_stored(&current),
            };
            if let Some(is_protected) = request.deletion_protection {
                labels.set_protection(is_protected);
                change.ends_protection = !is_protected;
            } else if let Some(requested) = &request.labels {
                change.ends_protection = Labels::request_ends_protection(requested)?;
            }
            self.reject_removal_of_approval_label(&id, &current, &labels)?;
            let added = labels.clone().without(&current);
            self.check_new_labels(&added).await?;
            self.reject_secrets_in("labels", &added.free_values(), None).await?;
            change.labels = Some(labels.replace_stored(current, self.username()));
        } else if change.display_name.is_none() && change.creator.is_none() {
            return Err(Error::bad_request(
                "one of deletion_protection, labels, display_name, creator is required",
            ));
        }
        self.reject_secrets_in("display_name", &change.display_name.clone().into(), None)
            .await?;
        self.store.deployment_change(&target, &change).await?;
        self.deployment(&id).await
    }

    pub async fn deployment_site_set(&self, id: DeploymentId, request: SetSite) -> Result<Deployment> {
        let site = non_empty(request.site_name)
            .map(|name| New::<SiteName>::parse(name.0))
            .transpose()?;
        let target = self.modifiable(&id).await?;
        if site.is_some() == request.detach_site {
            return Err(Error::bad_request("either site_name or detach_site=true is required"));
        }
        let site = site.as_deref();
        self.store.deployment_site_set(&target, site).await?;
        self.deployment(&id).await
    }

    /// Kills the executions that wait for disk space, if nothing else prevents the forced deletion of any target.
    async fn end_waiting_commits(&self, targets: &[WritableResource<DeploymentId>]) -> Result<()> {
        let tenant = self.tenant()?;
        let mut waiting = Vec::new();
        let mut busy = None;
        for target in targets {
            match self.store.executions_waiting_for_space(tenant, target.id()).await? {
                Some(executions) => waiting.extend(executions),
                None => busy = Some(target.id()),
            }
        }
        if waiting.is_empty() {
            return Ok(());
        }
        let refusal = |reason| Error::from(StoreError::Conflict(reason)).conflict_as(ErrorCode::DependentExists);
        if let Some(id) = busy {
            return Err(refusal(format!("deployment {id} has an active execution")));
        }
        for id in targets.iter().map(WritableResource::id) {
            if self.store.protections(tenant, id).await?.covers_all_instances() {
                return Err(refusal(format!("deployment {id} has deletion protection")));
            }
        }
        self.authorize(Permission::ExecutionCancel)?;
        for &execution_id in &waiting {
            let execution: Execution = self.get(execution_id).await?;
            if !execution.status.is_final() && execution.status != ExecutionStatus::KillCancelling {
                // The executor must see the new status before this request commits.
                request_transaction::outside(self.control_one(execution_id, &ExecutionAction::Kill)).await?;
            }
        }
        let ended = self.store.executions_wait_for_end(&waiting).await;
        ended.map_err(|error| Error::from(error).conflict_as(ErrorCode::DependentExists))
    }

    pub async fn deployment_delete(&self, id: DeploymentId, options: DeleteDeployment) -> Result<Deployment> {
        let deployment = self.deployment(&id).await?;
        self.delete_deployments(&[id], &options).await?;
        Ok(deployment)
    }

    /// Deletes all of these deployments, or none.
    pub(crate) async fn delete_deployments(&self, ids: &[DeploymentId], options: &DeleteDeployment) -> Result<()> {
        let mut targets = Vec::new();
        for id in ids {
            let target = self.modifiable(id).await?;
            if options.recursive {
                for child in self.store.deployment_descendants(target.tenant(), id).await? {
                    targets.push(self.affected_deployment(&child).await?);
                }
            }
            targets.push(target);
        }
        let mut seen = HashSet::new();
        targets.retain(|target| seen.insert(target.id().clone()));
        let is_forced = options.force || options.ignore_live_nodes;
        if is_forced {
            // This wait precedes all deletions, so that it holds none of their locks.
            self.end_waiting_commits(&targets).await?;
        }
        let mut of_targets = ListQuery::all(self.scope()).with("tenant_name", self.tenant()?);
        let target_ids = targets.iter().map(|target| target.id().to_string());
        of_targets
            .equal
            .push(("deployment_id".to_owned(), target_ids.collect()));
        let schedules = self.matching_ids(Resource::SCHEDULES, of_targets).await?;
        self.affected.add_all(Resource::SCHEDULES, schedules);
        self.store.dependencies_delete_among(&targets).await?;
        let mut files = Vec::new();
        for target in &targets {
            let deleted = self.store.deployment_delete(target, is_forced).await;
            deleted.map_err(|error| Error::from(error).conflict_as(ErrorCode::DependentExists))?;
            files.push(ResourceWithFiles::Deployment {
                tenant: target.tenant().to_owned(),
                id: target.id().to_string(),
            });
        }
        self.remove_files_on_commit(files).await
    }
}
