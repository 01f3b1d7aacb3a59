//! Previews what a workflow would create, change and delete (docs/reference/executions.md#previews).

use conclave_executor::StartExecutionRequest;
use conclave_model::{
    AffectedInstances, DEFAULT_WAIT_AFTER_FAIL, DeploymentId, InstanceAction, StartExecution, WorkflowPreview,
};

use crate::component_preview::is_destructive;
use crate::{Result, Session};

impl Session {
    pub async fn execution_preview(&self, request: StartExecution) -> Result<WorkflowPreview> {
        self.authorize_operation_inputs(&request.parameters)?;
        let id = &request.deployment_id;
        let start = StartExecutionRequest {
            deployment: self.modifiable(id).await?,
            workflow: request.workflow_id,
            parameters: request.parameters,
            creator: self.user_id(),
            is_dry_run: false,
            allow_custom_parameters: request.allow_custom_parameters,
            force: request.force,
            queue: false,
            scheduled_for: None,
            wait_after_fail: DEFAULT_WAIT_AFTER_FAIL,
        };
        let planned = self.executor.preview(start).await?;
        let mut preview = planned.preview;
        for groups in [
            &mut preview.affected_instances,
            &mut preview.possibly_affected_instances,
        ] {
            let below = self.deleted_with_components(id, groups).await?;
            groups.extend(below);
        }
        if planned.uninstalls_children {
            for child in self.store.deployment_descendants(self.tenant()?, id).await? {
                preview.affected_instances.extend(self.uninstall_preview(&child).await?);
            }
        }
        Ok(preview)
    }

    /// Returns the instances in the child deployments of the components that these groups uninstall.
    async fn deleted_with_components(
        &self,
        id: &DeploymentId,
        groups: &[AffectedInstances],
    ) -> Result<Vec<AffectedInstances>> {
        let reader = self.reader()?;
        let mut found = Vec::new();
        for action in [InstanceAction::Remove, InstanceAction::Reinstall] {
            let selected = groups.iter().filter(|group| group.action == action);
            let instances = Vec::from_iter(selected.flat_map(|group| group.instance_ids.iter().cloned()));
            if instances.is_empty() {
                continue;
            }
            let is_reinstall = action == InstanceAction::Reinstall;
            for node in self
                .store
                .instances_below(&reader, id, &instances, is_reinstall)
                .await?
            {
                found.push(AffectedInstances {
                    action: InstanceAction::Remove,
                    deployment_id: Some(node.deployment.into()),
                    node_id: node.node,
                    instance_ids: node.instances,
                    reason: "Its deployment is deleted with a component.".into(),
                });
            }
        }
        Ok(found)
    }

    /// Returns what the uninstall of a child deployment deletes.
    async fn uninstall_preview(&self, child: &DeploymentId) -> Result<Vec<AffectedInstances>> {
        let start = StartExecutionRequest {
            deployment: self.affected_deployment(child).await?,
            workflow: "uninstall".into(),
            parameters: serde_json::Map::new(),
            creator: self.user_id(),
            is_dry_run: false,
            allow_custom_parameters: false,
            force: true,
            queue: false,
            scheduled_for: None,
            wait_after_fail: DEFAULT_WAIT_AFTER_FAIL,
        };
        let mut groups = self.executor.preview(start).await?.preview.affected_instances;
        groups.retain(is_destructive);
        for group in &mut groups {
            group.deployment_id = Some(child.clone());
        }
        Ok(groups)
    }
}
