//! Cascading workflows, which also run on the components of a deployment
//! (docs/applications/composition.md#cascading-workflows).

use std::collections::{BTreeSet, VecDeque};

use conclave_blueprint::MemoryBudget;
use conclave_executor::{StartError, StartExecutionRequest};
use conclave_model::{Deployment, DeploymentId, Execution, ExecutionAction, ExecutionStatus};
use conclave_store::{ListQuery, NewExecution};

use crate::{Result, Session};

impl Session {
    /// Returns the components that a workflow of this deployment cascades to, at any depth. Each component follows
    /// its parent, so its execution is never older than the parent's.
    async fn cascade_targets(&self, deployment: &DeploymentId, workflow: &str) -> Result<Vec<DeploymentId>> {
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        let mut next = VecDeque::from([deployment.to_owned()]);
        while let Some(parent) = next.pop_front() {
            let children = self.store.component_deployments(self.tenant()?, &parent).await?;
            if children.is_empty() {
                continue;
            }
            let parent: Deployment = self.read(&parent).await?;
            if parent
                .workflow(workflow)
                .is_some_and(|declared| declared.is_cascading == Some(true))
            {
                for child in children {
                    if seen.insert(child.clone()) {
                        found.push(child.clone());
                        next.push_back(child);
                    }
                }
            }
        }
        Ok(found)
    }

    /// Validates the executions of the components, so that a request that any of them rejects starts nothing. They are
    /// queued if their deployment is busy.
    pub(crate) async fn prepare_cascade(&self, request: &StartExecutionRequest) -> Result<Vec<NewExecution>> {
        let budget = MemoryBudget::for_plan("the parameters of the executions");
        let mut prepared = Vec::new();
        for deployment in self.cascade_targets(request.deployment.id(), &request.workflow).await? {
            let deployment = self.affected_deployment(&deployment).await?;
            let request = StartExecutionRequest {
                deployment,
                queue: true,
                ..request.clone()
            };
            let execution = self.executor.prepare(request).await?;
            let charged = budget.charge_value(&execution.parameters);
            charged.map_err(|error| StartError::Parameters(error.message))?;
            prepared.push(NewExecution {
                ignore_dependents: true,
                ..execution
            });
        }
        Ok(prepared)
    }

    /// Returns the execution that `parent` has cascaded to a component. No link is stored, but one transaction creates
    /// both, so it is the first of the same workflow and user between the creation and the start of `parent`.
    async fn cascaded_execution(&self, parent: &Execution, child: &DeploymentId) -> Result<Option<Execution>> {
        let mut query = ListQuery::all(self.scope())
            .with("deployment_id", child)
            .with("workflow_id", &parent.workflow_id);
        query.range = vec![("created_at".into(), parent.created_at.0.to_string(), String::new())];
        query.sort = vec![("created_at".into(), false)];
        query.size = Some(1);
        if let Some(creator) = &parent.owner.created_by {
            query = query.with("created_by", creator);
        }
        let first = self.store.find::<Execution>(&query).await?.pop();
        Ok(first.filter(|execution| parent.started_at.is_none_or(|start| execution.created_at <= start)))
    }

    /// Cancels or resumes the execution that `parent` has cascaded to each component, if its status allows that.
    pub(crate) async fn control_cascade(&self, parent: &Execution, action: &ExecutionAction) -> Result<()> {
        let Some(deployment) = &parent.deployment_id else {
            return Ok(());
        };
        for child in self.cascade_targets(deployment, &parent.workflow_id).await? {
            let Some(execution) = self.cascaded_execution(parent, &child).await? else {
                continue;
            };
            let is_allowed = match (action, execution.status) {
                (ExecutionAction::Resume | ExecutionAction::ForceResume, status) => {
                    [ExecutionStatus::Failed, ExecutionStatus::Cancelled].contains(&status)
                }
                (ExecutionAction::Cancel, ExecutionStatus::Cancelling) => false,
                (_, status) => {
                    !status.is_final()
                        && ![ExecutionStatus::ForceCancelling, ExecutionStatus::KillCancelling].contains(&status)
                }
            };
            if is_allowed {
                self.control_one(execution.id, action).await?;
            }
        }
        Ok(())
    }
}
