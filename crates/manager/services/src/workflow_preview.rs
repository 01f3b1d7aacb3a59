//! Previews what a workflow would create, change and delete (docs/applications/workflows.md#previews).

use std::collections::{BTreeMap, HashSet};

use conclave_executor::{ChildWorkflow, PlannedWorkflow, StartExecutionRequest};
use conclave_model::{
    AffectedInstances, DEFAULT_WAIT_AFTER_FAIL, DeploymentId, InstanceAction, JsonObject, StartExecution,
    WorkflowPreview,
};

use crate::component_preview::is_destructive;
use crate::on_demand_preview::{self, Disconnections};
use crate::{Result, Session};

impl Session {
    pub async fn execution_preview(&self, request: StartExecution) -> Result<WorkflowPreview> {
        self.authorize_operation_inputs(&request.parameters)?;
        let deployment = self.modifiable(&request.deployment_id).await?;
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
        self.preview_workflow(start).await
    }

    pub(crate) async fn preview_workflow(&self, start: StartExecutionRequest) -> Result<WorkflowPreview> {
        let id = &start.deployment.id().clone();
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
                let planned = self.child_preview(&child, "uninstall", JsonObject::new()).await?;
                preview.affected_instances.extend(planned.preview.affected_instances);
            }
        }
        self.add_child_workflows(id, planned.child_workflows, &mut preview)
            .await?;
        let affected = &mut preview.affected_instances;
        let possibly_affected = &mut preview.possibly_affected_instances;
        let disconnections = Disconnections {
            certain: on_demand_preview::of_removals(id, affected),
            possible: on_demand_preview::of_removals(id, possibly_affected),
        };
        self.add_on_demand_removals(disconnections, affected, possibly_affected)
            .await?;
        Ok(preview)
    }

    /// Returns the instances in the child deployments of the components that these groups uninstall.
    async fn deleted_with_components(
        &self,
        id: &DeploymentId,
        groups: &[AffectedInstances],
    ) -> Result<Vec<AffectedInstances>> {
        let uninstalled = groups.iter().filter(|group| is_destructive(group));
        let instances = Vec::from_iter(uninstalled.flat_map(|group| group.instance_ids.iter().cloned()));
        if instances.is_empty() {
            return Ok(Vec::new());
        }
        let below = self.store.instances_below(&self.reader()?, id, &instances).await?;
        let removed = below.into_iter().map(|node| AffectedInstances {
            action: InstanceAction::Remove,
            deployment_id: Some(node.deployment.into()),
            node_id: node.node,
            instance_ids: node.instances,
            reason: "Its deployment is deleted with a component.".into(),
        });
        Ok(removed.collect())
    }

    /// Adds what the heals and rollbacks of these components delete in their children, at any depth.
    async fn add_child_workflows(
        &self,
        root: &DeploymentId,
        workflows: BTreeMap<String, ChildWorkflow>,
        preview: &mut WorkflowPreview,
    ) -> Result<()> {
        let reader = self.reader()?;
        let listed = preview
            .affected_instances
            .iter()
            .filter_map(|group| group.deployment_id.clone());
        let mut seen: HashSet<DeploymentId> = listed.chain([root.clone()]).collect();
        let mut unvisited = vec![(root.clone(), workflows)];
        while let Some((parent, workflows)) = unvisited.pop() {
            for (component, workflow) in workflows {
                let Some(child) = self.store.child_of_component(&reader, &parent, &component).await? else {
                    continue;
                };
                let mut parameters = JsonObject::new();
                let name = match workflow {
                    ChildWorkflow::Heal { allow_reinstall } => {
                        parameters.extend(allow_reinstall.map(|value| ("allow_reinstall".to_owned(), value.into())));
                        "heal"
                    }
                    ChildWorkflow::Rollback if !child.is_adopted => "rollback",
                    ChildWorkflow::Rollback | ChildWorkflow::Update { .. } => continue,
                };
                if !seen.insert(child.id.clone()) {
                    continue;
                }
                let planned = match self.child_preview(&child.id, name, parameters).await {
                    // A workflow that is rejected deletes nothing.
                    Err(error) if error.status == 400 => continue,
                    planned => planned?,
                };
                let mut deleted = planned.preview.affected_instances;
                deleted.extend(planned.preview.possibly_affected_instances);
                let below = self.deleted_with_components(&child.id, &deleted).await?;
                // A child is healed only if its component is unhealthy.
                let list = match workflow {
                    ChildWorkflow::Rollback => &mut preview.affected_instances,
                    _ => &mut preview.possibly_affected_instances,
                };
                list.extend(deleted.into_iter().chain(below));
                unvisited.push((child.id, planned.child_workflows));
            }
        }
        Ok(())
    }

    /// Returns what a workflow deletes in a child deployment.
    async fn child_preview(
        &self,
        child: &DeploymentId,
        workflow: &str,
        parameters: JsonObject,
    ) -> Result<PlannedWorkflow> {
        let start = StartExecutionRequest {
            deployment: self.affected_deployment(child).await?,
            workflow: workflow.into(),
            parameters,
            creator: self.user_id(),
            is_dry_run: false,
            allow_custom_parameters: true,
            force: true,
            queue: false,
            scheduled_for: None,
            wait_after_fail: DEFAULT_WAIT_AFTER_FAIL,
        };
        let mut planned = self.executor.preview(start).await?;
        for groups in [
            &mut planned.preview.affected_instances,
            &mut planned.preview.possibly_affected_instances,
        ] {
            groups.retain(is_destructive);
            for group in groups {
                group.deployment_id = Some(child.clone());
            }
        }
        Ok(planned)
    }
}
