//! The approval of an execution by a second user (docs/applications/approvals.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DeploymentId, ExecutionId, TenantName, Time, UpdateId, Username, WorkflowPreview};

/// The `status_display` of an execution that waits for a decision.
pub const WAITING_FOR_APPROVAL: &str = "waiting_for_approval";

/// The workflow that requests the removal of the label `csys-requires-approval`. Its approval removes the label.
pub const END_APPROVALS_WORKFLOW: &str = "csys_end_approvals";

string_enum! {
    /// A request is withdrawn if its execution is cancelled before the decision.
    #[derive(Copy)]
    ApprovalState { Waiting = "waiting", Approved = "approved", Rejected = "rejected", Withdrawn = "withdrawn", }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Approval {
    pub execution_id: ExecutionId,
    pub tenant_name: TenantName,
    pub deployment_id: DeploymentId,
    pub workflow_id: String,
    pub state: ApprovalState,
    pub requested_by: Username,
    pub decided_by: Option<Username>,
    pub decided_at: Option<Time>,
    pub comment: Option<String>,
    /// The deployment update, if the execution performs one. It has the blueprints, the inputs, and the changes
    /// of the plan and the code.
    pub update_id: Option<UpdateId>,
    /// What the execution would do to instances. It is null once the request no longer waits.
    #[serde(default)]
    pub preview: Option<WorkflowPreview>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DecideApproval {
    /// At most 1,000 characters, which the execution's log shows on one line.
    pub comment: Option<String>,
}
