//! Previews what a workflow would create, change and delete (docs/applications/workflows.md#previews).

use std::collections::BTreeSet;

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
        let deployment = self.modifiable(id).await?;
        self.reject_protected_uninstall(&request).await?;
        let start = StartExecutionRequest {
            deployment,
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
                let planned = self.child_preview(&child, "uninstall").await?;
                preview.affected_instances.extend(planned.affected_instances);
            }
        }
        let healed = self.deleted_by_healing(id, &planned.healed_compositions).await?;
        preview.possibly_affected_instances.extend(healed);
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

    /// Returns what the heal operations of these components may delete in their deployments, at any depth.
    async fn deleted_by_healing(&self, id: &DeploymentId, components: &[String]) -> Result<Vec<AffectedInstances>> {
        let mut found = Vec::new();
        if components.is_empty() {
            return Ok(found);
        }
        let below = self
            .store
            .instances_below(&self.reader()?, id, components, false)
            .await?;
        for child in BTreeSet::from_iter(below.into_iter().map(|node| node.deployment)) {
            match self.child_preview(&child.into(), "heal").await {
                Ok(planned) => {
                    found.extend(planned.affected_instances);
                    found.extend(planned.possibly_affected_instances);
                }
                // A heal that is rejected deletes nothing.
                Err(error) if error.status == 400 => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Returns what a workflow with its default parameters deletes in a child deployment.
    async fn child_preview(&self, child: &DeploymentId, workflow: &str) -> Result<WorkflowPreview> {
        let start = StartExecutionRequest {
            deployment: self.affected_deployment(child).await?,
            workflow: workflow.into(),
            parameters: serde_json::Map::new(),
            creator: self.user_id(),
            is_dry_run: false,
            allow_custom_parameters: false,
            force: true,
            queue: false,
            scheduled_for: None,
            wait_after_fail: DEFAULT_WAIT_AFTER_FAIL,
        };
        let mut preview = self.executor.preview(start).await?.preview;
        for groups in [
            &mut preview.affected_instances,
            &mut preview.possibly_affected_instances,
        ] {
            groups.retain(is_destructive);
            for group in groups {
                group.deployment_id = Some(child.clone());
            }
        }
        Ok(preview)
    }
}
