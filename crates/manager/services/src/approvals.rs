//! Shows and decides requests for approval (docs/applications/approvals.md).

use conclave_executor::StartExecutionRequest;
use conclave_model::{
    Approval, ApprovalState, CfyCommand, DEFAULT_WAIT_AFTER_FAIL, DecideApproval, DeploymentId, END_APPROVALS_WORKFLOW,
    Execution, ExecutionId, Label, NodeInstance, NodeInstanceId, WorkflowPreview, non_empty, stored,
};
use conclave_store::Decision;
use conclave_types::{APPROVAL_LABEL, Feature};

use crate::labels::Labels;
use crate::{Error, Result, Session};

const MAX_COMMENT_LENGTH: usize = 1000;

impl Session {
    pub async fn approval_get(&self, id: ExecutionId) -> Result<Approval> {
        let execution: Execution = self.get(id).await?;
        let mut approval = self.store.approval_get(id).await?;
        if approval.state == ApprovalState::Waiting {
            approval.preview = Some(Box::pin(self.preview_of_request(&approval, &execution)).await?);
        }
        Ok(approval)
    }

    async fn preview_of_request(&self, approval: &Approval, execution: &Execution) -> Result<WorkflowPreview> {
        if let Some(id) = &approval.update_id {
            let effect = self.store.update_details_get(id).await?.effect;
            return Ok(WorkflowPreview {
                is_known: true,
                affected_instances: effect.affected,
                possibly_affected_instances: effect.possibly_affected,
            });
        }
        if execution.workflow_id == END_APPROVALS_WORKFLOW {
            return Ok(WorkflowPreview {
                is_known: true,
                ..WorkflowPreview::default()
            });
        }
        let preview = async {
            let start = StartExecutionRequest {
                deployment: self.modifiable(&approval.deployment_id).await?,
                workflow: execution.workflow_id.clone(),
                parameters: stored::read(&execution.parameters),
                creator: self.user_id(),
                is_dry_run: false,
                allow_custom_parameters: true,
                force: true,
                queue: false,
                scheduled_for: None,
                wait_after_fail: DEFAULT_WAIT_AFTER_FAIL,
            };
            self.preview_workflow(start).await
        };
        match preview.await {
            // The request can still be decided if it cannot be planned now, or by this reader.
            Err(error) if error.status < 500 => Ok(WorkflowPreview::default()),
            preview => preview,
        }
    }

    pub async fn approval_decide(
        &self,
        is_approved: bool,
        id: ExecutionId,
        request: DecideApproval,
    ) -> Result<Approval> {
        let words = Vec::from_iter(request.comment.iter().flat_map(|text| text.split_whitespace()));
        let comment = words.join(" ");
        let comment = non_empty(Some(comment.as_str()));
        let is_invalid = |text: &str| text.chars().count() > MAX_COMMENT_LENGTH || text.contains(char::is_control);
        if comment.is_some_and(is_invalid) {
            return Err(Error::bad_request(format!(
                "comment: use at most {MAX_COMMENT_LENGTH} characters, without control characters"
            )));
        }
        let target = self.modifiable(&id).await?;
        let decision = if is_approved {
            Decision::Approve
        } else {
            Decision::Reject
        };
        self.store.approval_decide(&target, decision, comment).await?;
        let approval = self.store.approval_get(id).await?;
        self.affected.add(&approval.deployment_id);
        self.affected.add_requester(&approval.requested_by);
        Ok(approval)
    }

    /// Rejects a user's change of an instance's state, which would let a running deployment count as uninstalled.
    pub(crate) async fn reject_unapproved_state(&self, id: &NodeInstanceId, state: Option<&str>) -> Result<()> {
        let instance: NodeInstance = self.read(id).await?;
        let is_unchanged = state == Some(instance.state.as_str());
        if is_unchanged
            || !self
                .store
                .requires_approval(self.tenant()?, &instance.deployment_id)
                .await?
        {
            return Ok(());
        }
        Err(Error::forbidden(format!(
            "cannot change the state of instance {id}, because changes of deployment {} require the approval of a \
             second user",
            instance.deployment_id
        )))
    }

    pub(crate) fn check_approvals_are_supported(&self) -> Result<()> {
        if self.cluster.supports(Feature::Approvals) {
            return Ok(());
        }
        Err(Error::illegal_action(
            "approvals cannot be used until the upgrade is finalized; see `conclave status`",
        ))
    }

    /// Rejects a user's new list of labels that omits the label of approvals. The store keeps that label in any case,
    /// so a component's parent may omit it.
    pub(crate) fn reject_removal_of_approval_label(
        &self,
        id: &DeploymentId,
        current: &[Label],
        requested: &Labels,
    ) -> Result<()> {
        let is_omitted = |label: &Label| label.key == APPROVAL_LABEL && !requested.contains(label);
        if self.principal.execution.is_some() || !current.iter().any(is_omitted) {
            return Ok(());
        }
        let words = ["executions", "start", END_APPROVALS_WORKFLOW, "-d", id.as_str()];
        let command = CfyCommand::new(self.tenant()?, &words);
        Err(Error::forbidden(format!(
            "a second user must approve the removal of the label {APPROVAL_LABEL}. To request that, run `{command}`"
        )))
    }
}
