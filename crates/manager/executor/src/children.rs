//! Uninstalls the child deployments of a deployment before the deployment itself.

use std::time::Duration;

use conclave_auth::Principal;
use conclave_model::{DeploymentId, ExecutionGroupId};
use conclave_store::{Resource, StoreError};
use conclave_types::ExecutionStatus;
use conclave_workflow::{GraphOutcome, Phase};
use serde_json::{Map, json};

use crate::error::StartError;
use crate::groups::ExecutionGroupRequest;
use crate::run::{Run, StopReason};

/// Interval for polling the progress of the child executions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of child deployments that are uninstalled concurrently.
const CONCURRENCY: i32 = 5;

impl Run {
    /// Uninstalls the child deployments with an execution group, consumers before their providers. The group has this
    /// execution's ID, so a manager that takes over finds it. Each child uninstalls its own children in the same way.
    pub(crate) async fn uninstall_children(&mut self) -> Result<Phase, StopReason> {
        let group = self.claim.id.0;
        let progress = self.retry(|| self.store().execution_group_progress(group)).await?;
        // Resuming this execution also resumes the failed child executions.
        if progress.is_some_and(|progress| progress.is_finished) && self.claim.resume {
            self.retry(|| self.executor.group_resume(&self.claim, ExecutionGroupId(group), false))
                .await?;
        }
        let outcome = loop {
            let progress = self.retry(|| self.store().execution_group_progress(group)).await?;
            match progress {
                Some(progress) if !progress.is_finished => self.wait_for_next_poll().await?,
                Some(progress) if !progress.failures.is_empty() => {
                    let reasons = progress.failures.join("; ");
                    break GraphOutcome::Failed(format!("failed to uninstall child deployments: {reasons}"));
                }
                _ => {
                    let next = self.retry(|| self.store().children_to_uninstall(&self.claim)).await?;
                    if next.is_empty() {
                        break GraphOutcome::Succeeded;
                    }
                    // After a takeover, no poll has seen a cancellation yet.
                    self.check_cancellation(false).await?;
                    self.start_children(next).await?;
                }
            }
        };
        Ok(Phase {
            outcome,
            ..Phase::succeeded("children")
        })
    }

    async fn start_children(&self, deployments: Vec<DeploymentId>) -> Result<(), StopReason> {
        let claim = &self.claim;
        let descendants = self
            .retry(|| self.store().deployment_descendants(&claim.tenant, &claim.deployment))
            .await?;
        let principal = Principal {
            execution: Some((claim.id, claim.tenant.clone())),
            ..self.retry(|| Principal::of_user(self.store(), &claim.creator)).await?
        };
        let scope = (&principal.reader(&claim.tenant)).into();
        let visible = || {
            self.store()
                .visibility_by_id(Resource::DEPLOYMENTS, &scope, Some(&claim.tenant), None)
        };
        let visible = self.retry(visible).await?;
        if descendants.iter().any(|id| visible.get(id.as_str()) == Some(&false)) {
            return Err(StopReason::Fatal(crate::AFFECTS_PRIVATE_DEPLOYMENT.into()));
        }
        for deployment in [&claim.deployment].into_iter().chain(&descendants) {
            self.protections(deployment).await?.check_uninstall_all()?;
        }
        let parameters = json!({"recursive": true, "ignore_failure": claim.parameters["ignore_failure"]});
        let request = ExecutionGroupRequest {
            principal,
            tenant: claim.tenant.clone(),
            workflow: claim.workflow.clone(),
            deployment_group: None,
            deployments,
            default_parameters: parameters.as_object().cloned().unwrap_or_default(),
            parameters: Map::new(),
            // Blueprints with older type definitions do not declare both parameters.
            allow_custom_parameters: true,
            force: false,
            concurrency: CONCURRENCY,
            max_failures: None,
        };
        let start = || async {
            // An earlier attempt may have stored the executions although its response was lost.
            if self.store().children_to_uninstall(claim).await? != request.deployments {
                return Ok(());
            }
            let prepared = match self.executor.group_prepare(&request).await {
                Ok(prepared) => prepared,
                Err(StartError::Store(error)) => return Err(error),
                Err(error) => return Err(StoreError::Conflict(error.to_string())),
            };
            match self.store().execution_group_progress(claim.id.0).await? {
                None => self.executor.group_create(claim.id.0, &request, prepared).await,
                Some(_) => self.executor.group_extend(claim.id.0, prepared).await,
            }
        };
        self.retry(start).await
    }

    /// Waits until the next poll. If this execution is cancelled, cancels the child executions too.
    async fn wait_for_next_poll(&mut self) -> Result<(), StopReason> {
        tokio::select! {
            () = self.stop.requested() => return Err(StopReason::Stopping),
            () = self.changed.notified() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let checked = self.check_cancellation(false).await;
        if let Err(StopReason::Cancelled(status)) = &checked {
            let action = match status {
                ExecutionStatus::Cancelling => "cancel",
                ExecutionStatus::ForceCancelling => "force-cancel",
                _ => "kill",
            };
            let group = ExecutionGroupId(self.claim.id.0);
            self.retry(|| self.executor.group_cancel(&self.claim, group, action))
                .await?;
        }
        checked
    }
}
