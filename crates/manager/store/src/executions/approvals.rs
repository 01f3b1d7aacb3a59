//! Approvals by a second user (docs/applications/approvals.md). This module alone decides whose approval is missing.

use conclave_model::{Approval, DeploymentId, END_APPROVALS_WORKFLOW, TenantName, Username};
use conclave_types::{ALLOW_REINSTALL_LABEL, APPROVAL_LABEL, ExecutionId, ExecutionStatus, UPDATE_BATCH_LABEL};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::connection::{Transaction, decode};
use crate::deployments::lock_deployment;
use crate::executions::admission::{Candidate, requesters};
use crate::executions::execution_groups::lock_execution_group;
use crate::executions::execution_ownership::end_execution;
use crate::executions::execution_states::{ENDED, INACTIVE};
use crate::executions::{insert_refusal_event, insert_workflow_event, notify};
use crate::{Authority, NewExecution, Store, StoreError, WritableResource};

/// Whether an execution needs an approval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApprovalRule {
    /// It changes no plan and deletes nothing.
    Never,
    /// It needs one if the deployment has the label when the execution is to begin.
    IfLabelled,
    /// It counts as approved, as the heal of a policy does.
    Waived,
}

impl ApprovalRule {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::IfLabelled => "if_labelled",
            Self::Waived => "waived",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Approve,
    Reject,
}

impl Decision {
    fn state(self) -> &'static str {
        match self {
            Self::Approve => "approved",
            Self::Reject => "rejected",
        }
    }
}

/// Returns whether a change of a deployment needs an approval of its own. A label covers the deployment's components.
/// An approved requester stands for the labels of its deployment and of those that contain it, but never for a label
/// further down: its approver may not have seen that deployment.
pub(crate) async fn needs_approval(
    transaction: &Transaction<'_>,
    deployment_row: i64,
    requesters: &[Uuid],
) -> Result<bool, StoreError> {
    let sql = format!(
        "WITH RECURSIVE approved AS (
            SELECT e.deployment_row_id FROM executions e JOIN execution_admissions a ON a.execution_id = e.id
            WHERE e.id = ANY($2) AND e.status NOT IN {INACTIVE} AND a.approval IN ('approved', 'waived')),
        above AS (
            SELECT row_id, tenant_name, id, labels FROM deployments
            WHERE row_id = $1 AND row_id NOT IN (TABLE approved)
            UNION SELECT p.row_id, p.tenant_name, p.id, p.labels FROM above child
                JOIN inter_deployment_dependencies i ON i.tenant_name = child.tenant_name AND i.target_id = child.id
                    AND i.dependency_creator LIKE 'component.%'
                JOIN deployments p ON p.row_id = i.source_row_id
            WHERE p.row_id NOT IN (TABLE approved))
        SELECT FROM above WHERE labels @> jsonb_build_array(jsonb_build_object('key', $3::text)) LIMIT 1"
    );
    let labelled = transaction
        .read_opt(&sql, &[&deployment_row, &requesters, &APPROVAL_LABEL])
        .await?;
    Ok(labelled.is_some())
}

/// Rejects an `action` that cannot wait for an approval, if the deployment requires one.
pub(crate) async fn reject_unapproved(
    transaction: &Transaction<'_>,
    target: &WritableResource<DeploymentId>,
    action: &str,
) -> Result<(), StoreError> {
    let id = target.id();
    let deployment_row = lock_deployment(transaction, target.tenant(), id).await?;
    if needs_approval(transaction, deployment_row, &requesters(transaction, target).await?).await? {
        return Err(StoreError::Forbidden(format!(
            "cannot {action}, because changes of deployment {id} require the approval of a second user"
        )));
    }
    Ok(())
}

/// Rejects labels that would change what an approved execution or a policy does, if one of these deployments requires
/// approvals and lacks them. An approved update can still set them.
pub(crate) async fn reject_unapproved_labels(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    deployments: &[String],
    labels: &Value,
    requesters: &[Uuid],
) -> Result<(), StoreError> {
    let gaining = "SELECT d.row_id, d.id, label ->> 'key' FROM jsonb_array_elements($3) label, deployments d
        WHERE label ->> 'key' = ANY($4) AND d.tenant_name = $1 AND d.id = ANY($2)
            AND NOT d.labels @> jsonb_build_array(
                jsonb_build_object('key', label -> 'key', 'value', label -> 'value'))";
    let keys = [ALLOW_REINSTALL_LABEL, UPDATE_BATCH_LABEL].as_slice();
    for row in transaction
        .read(gaining, &[tenant, &deployments, labels, &keys])
        .await?
    {
        if needs_approval(transaction, row.get(0), requesters).await? {
            let (id, key): (&str, &str) = (row.get(1), row.get(2));
            return Err(StoreError::Forbidden(format!(
                "cannot add the label {key}, because changes of deployment {id} require the approval of a second \
                 user. Declare the label in the blueprint, and update the deployment"
            )));
        }
    }
    Ok(())
}

/// Rejects the removal of the records through which a deployment's label covers its components. Only the deployment's
/// own operations maintain them.
pub(crate) async fn reject_detaching_components(
    transaction: &Transaction<'_>,
    source: &WritableResource<DeploymentId>,
) -> Result<(), StoreError> {
    let is_own = "SELECT FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
        WHERE e.id = $1 AND d.id = $2";
    let execution = source.requesting_execution().map(|id| id.0);
    match transaction.read_opt(is_own, &[&execution, source.id()]).await? {
        Some(_) => Ok(()),
        None => reject_unapproved(transaction, source, "remove the dependency on a component").await,
    }
}

/// Rejects a request that is already waiting, so that a repeated command or a policy does not fill the queue.
pub(super) async fn reject_repeated_request(
    transaction: &Transaction<'_>,
    deployment_row: i64,
    new: &NewExecution,
) -> Result<(), StoreError> {
    let sql = concat!(
        "SELECT e.id FROM executions e WHERE e.deployment_row_id = $1 AND e.status NOT IN ",
        ended!(),
        " AND e.workflow_id = $2 AND e.parameters - 'update_id' = $3::jsonb - 'update_id'
            AND e.scheduled_for IS NOT DISTINCT FROM $4 AND ",
        awaits_approval!("e"),
        " LIMIT 1"
    );
    let waiting = transaction
        .read_opt(
            sql,
            &[&deployment_row, &new.workflow, &new.parameters, &new.scheduled_for],
        )
        .await?;
    let Some(waiting) = waiting else { return Ok(()) };
    let id: Uuid = waiting.get(0);
    Err(StoreError::Conflict(format!(
        "the same request is already waiting for approval, as execution {id}"
    )))
}

/// Makes a stored execution wait for a decision, and announces that.
pub(super) async fn request_approval(transaction: &Transaction<'_>, candidate: &Candidate) -> Result<(), StoreError> {
    let id = candidate.id;
    let wait = "INSERT INTO execution_admissions (execution_id, respects_dependents, requesters, approval)
        VALUES ($1, false, '{}', 'waiting') ON CONFLICT (execution_id) DO UPDATE SET approval = 'waiting'";
    transaction.write(wait, &[&id.0]).await?;
    // The change feed and the health records follow the execution's own row.
    let announce = "UPDATE executions e SET status = e.status FROM deployments d
        WHERE e.id = $1 AND d.row_id = e.deployment_row_id
        RETURNING queue_webhook_event(e.tenant_name, d.id, $2)";
    let event = json!({"type": "execution.approval_requested", "execution_id": id, "workflow_id": candidate.workflow});
    transaction.write(announce, &[&id.0, &event]).await?;
    let message = format!(
        "'{}' workflow execution queued: it is waiting for approval. Another user can approve or reject execution {id} \
         in the console",
        candidate.workflow
    );
    insert_workflow_event(transaction, id, "workflow_queued", message).await
}

/// Prepares the resume of an execution. An approval holds for one start, so that a cancellation revokes it. The user
/// who resumes becomes the requester, and so cannot revive another user's request in order to approve it.
pub(super) async fn reset_for_resume(
    transaction: &Transaction<'_>,
    id: ExecutionId,
    by: &dyn Authority,
) -> Result<(), StoreError> {
    let reset = "INSERT INTO execution_admissions AS a (execution_id, respects_dependents, requesters, resumed_by)
        VALUES ($1, false, '{}', $2) ON CONFLICT (execution_id) DO UPDATE SET resumed_by = $2,
            is_failure_accepted = false, decided_by = NULL, decided_at = NULL, decision_comment = NULL,
            approval = CASE WHEN a.approval IN ('never', 'waived') THEN a.approval END";
    transaction
        .write(reset, &[&id.0, &by.requesting_user()])
        .await
        .map(drop)
}

/// SQL for the ID of the user who has requested the execution `e` with the admission `a`. The operations of a resumed
/// execution act as its creator, but on behalf of the user who has resumed it.
const REQUESTER: &str = "coalesce((SELECT resumed_by FROM execution_admissions parent
        JOIN executions x ON x.id = parent.execution_id AND x.ended_at IS NULL
        WHERE parent.execution_id = ANY(a.requesters) AND resumed_by IS NOT NULL
            AND coalesce(a.resumed_by, e.created_by) = x.created_by
        ORDER BY array_position(a.requesters, parent.execution_id) DESC LIMIT 1), a.resumed_by, e.created_by)";

/// An execution that has asked for an approval.
struct Request {
    workflow: String,
    state: String,
    requester: Username,
    /// Whether the deciding user is the requester, also through a limited token of either.
    is_own: bool,
    has_ended: bool,
}

impl Store {
    /// Returns whether the updates and deleting workflows of a deployment wait for an approval.
    pub async fn requires_approval(&self, tenant: &TenantName, id: &DeploymentId) -> Result<bool, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.read_transaction().await?;
        let find = "SELECT row_id FROM deployments WHERE tenant_name = $1 AND id = $2";
        let row = transaction.read_opt(find, &[tenant, id]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("Deployment", id))?;
        needs_approval(&transaction, row.get(0), &[]).await
    }

    /// Returns an execution's request for approval, without the preview.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the execution has made none.
    pub async fn approval_get(&self, id: ExecutionId) -> Result<Approval, StoreError> {
        let sql = format!(
            "SELECT jsonb_build_object('execution_id', e.id, 'tenant_name', e.tenant_name, 'deployment_id', d.id,
                'workflow_id', e.workflow_id, 'requested_by', u.username, 'decided_by', a.decided_by,
                'decided_at', api_time(a.decided_at), 'comment', a.decision_comment,
                'state', CASE WHEN a.approval = 'waiting' AND e.status IN {ENDED} THEN 'withdrawn' ELSE a.approval END,
                'update_id', (SELECT id FROM deployment_updates WHERE execution_id = e.id))
            FROM executions e JOIN execution_admissions a ON a.execution_id = e.id JOIN users u ON u.id = {REQUESTER}
                JOIN deployments d ON d.row_id = e.deployment_row_id
            WHERE e.id = $1 AND a.approval IN ('waiting', 'approved', 'rejected')"
        );
        let row = self.client().await?.read_opt(&sql, &[&id.0]).await?;
        decode(&row.ok_or_else(|| no_request(id))?)
    }

    /// Approves or rejects a waiting execution. Repeating a decision changes nothing.
    ///
    /// # Errors
    /// [`StoreError::Forbidden`] for the requester; [`StoreError::Conflict`] if the execution no longer waits.
    pub async fn approval_decide(
        &self,
        target: &WritableResource<ExecutionId>,
        decision: Decision,
        comment: Option<&str>,
    ) -> Result<(), StoreError> {
        let id = *target.id();
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        // A check must know the answer before the first lock that it cannot drop.
        if !read_request(&transaction, target, "").await?.is_open_to(decision, id)? {
            return Ok(());
        }
        crate::check_only::stop().await;
        let has_group = lock_execution_group(&transaction, id).await?;
        let lock = "SELECT FROM deployments WHERE row_id = (SELECT deployment_row_id FROM executions WHERE id = $1)
            FOR NO KEY UPDATE";
        transaction.read(lock, &[&id.0]).await?;
        let request = read_request(&transaction, target, "FOR NO KEY UPDATE OF e").await?;
        if !request.is_open_to(decision, id)? {
            return Ok(());
        }
        let decider = &target.reader().user;
        let record = "WITH changed AS (UPDATE executions SET status = status WHERE id = $1)
            UPDATE execution_admissions SET approval = $2, decided_by = $3, decided_at = now(), decision_comment = $4
            WHERE execution_id = $1";
        transaction
            .write(record, &[&id.0, &decision.state(), decider, &comment])
            .await?;
        let comment = comment.map(|comment| format!(": {comment}")).unwrap_or_default();
        let summary = format!(
            "{decider} has {} the request of {}{comment}",
            decision.state(),
            request.requester
        );
        if decision == Decision::Reject {
            insert_refusal_event(&transaction, id, &request.workflow, &summary).await?;
            end_execution(&transaction, id, ExecutionStatus::Failed, Some(&summary), has_group).await?;
        } else {
            insert_workflow_event(&transaction, id, "workflow_stage", summary).await?;
            if request.workflow == END_APPROVALS_WORKFLOW {
                remove_label(&transaction, id).await?;
                end_execution(&transaction, id, ExecutionStatus::Terminated, None, has_group).await?;
            }
            notify(&transaction, id).await?;
        }
        transaction.commit().await
    }
}

impl Request {
    /// Returns false if the decision has already been made.
    fn is_open_to(&self, decision: Decision, id: ExecutionId) -> Result<bool, StoreError> {
        if self.is_own {
            return Err(StoreError::Forbidden(format!(
                "another user must approve or reject your own request. To withdraw it, cancel execution {id}"
            )));
        }
        match self.state.as_str() {
            "waiting" if self.has_ended => Err(StoreError::Conflict(format!("execution {id} has been cancelled"))),
            "waiting" => Ok(true),
            state if state == decision.state() => Ok(false),
            state => Err(StoreError::Conflict(format!("execution {id} has already been {state}"))),
        }
    }
}

async fn read_request(
    transaction: &Transaction<'_>,
    target: &WritableResource<ExecutionId>,
    lock: &str,
) -> Result<Request, StoreError> {
    let sql = format!(
        "SELECT e.workflow_id AS workflow, a.approval AS state, requester.username AS requester,
            coalesce(requester.limit_owner_id, requester.id) = coalesce(decider.limit_owner_id, decider.id) AS is_own,
            e.status IN {ENDED} AS has_ended
        FROM executions e JOIN execution_admissions a ON a.execution_id = e.id
            JOIN users requester ON requester.id = {REQUESTER} JOIN users decider ON decider.id = $2
        WHERE e.id = $1 AND a.approval IN ('waiting', 'approved', 'rejected') {lock}"
    );
    let row = transaction.read_opt(&sql, &[&target.id().0, &target.user_id()]).await?;
    let row = row.ok_or_else(|| no_request(*target.id()))?;
    Ok(from_row! { row => Request, workflow, state, requester, is_own, has_ended })
}

fn no_request(id: ExecutionId) -> StoreError {
    StoreError::NotFound(format!("A request for the approval of execution `{id}`"))
}

async fn remove_label(transaction: &Transaction<'_>, execution: ExecutionId) -> Result<(), StoreError> {
    let sql = "UPDATE deployments SET updated_at = now(),
            labels = jsonb_path_query_array(labels, '$[*] ? (@.key != $key)', jsonb_build_object('key', $2::text))
        WHERE row_id = (SELECT deployment_row_id FROM executions WHERE id = $1)";
    transaction.write(sql, &[&execution.0, &APPROVAL_LABEL]).await?;
    let message = format!("The label {APPROVAL_LABEL} has been removed");
    insert_workflow_event(transaction, execution, "workflow_succeeded", message).await
}
