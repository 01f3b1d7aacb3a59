//! Execution groups that have a limit of failures (docs/applications/rollouts.md). Their executions begin strictly in
//! the order of their creation, and none begins after the failure that reaches the limit.

use conclave_model::{DeploymentId, ExecutionGroupId, StartUpdate, UpdateId};
use conclave_types::ExecutionId;
use uuid::Uuid;

use crate::connection::{Transaction, decode};
use crate::executions::execution_states::{ENDED, INACTIVE};
use crate::executions::insert_workflow_event;
use crate::{Store, StoreError, WritableResource, WritableTenant};

/// SQL condition: the member `f` counts as a failure. A user who cancels a running execution does not expect the next
/// one to begin, whereas cancelling a queued one only skips it.
const IS_FAILURE: &str = "(f.status = 'failed' OR f.status = 'cancelled' AND f.started_at IS NOT NULL)";

/// Returns SQL for the position of the failure with which the group `g` reaches its limit, or null.
fn last_allowed_failure() -> String {
    format!(
        "(SELECT f.created_at FROM executions f WHERE f.execution_group_id = g.id AND {IS_FAILURE}
            AND NOT EXISTS (SELECT FROM execution_admissions WHERE execution_id = f.id AND is_failure_accepted)
        ORDER BY f.created_at OFFSET g.max_failures - 1 LIMIT 1)"
    )
}

/// Returns SQL for the position before which members of the group `g` may begin now, or null if all may. A member that
/// waits for its dependents holds nobody up, because they may be later members.
pub(super) fn end_of_turn() -> String {
    let last_allowed_failure = last_allowed_failure();
    let member_awaits_approval = awaits_approval!("m");
    let other_is_parked = is_parked!("other");
    format!(
        "CASE WHEN g.max_failures IS NOT NULL THEN least({last_allowed_failure}, (
            SELECT m.created_at FROM executions m WHERE m.execution_group_id = g.id AND m.status = 'queued'
                AND ({member_awaits_approval} OR NOT m.is_forced AND EXISTS (SELECT FROM executions other
                    WHERE other.deployment_row_id = m.deployment_row_id AND other.status NOT IN {ENDED}
                        AND (other.status NOT IN {INACTIVE}
                            OR other.status = 'queued' AND other.created_at < m.created_at AND NOT {other_is_parked})))
            ORDER BY m.created_at LIMIT 1)) END"
    )
}

/// Pauses those of these locked groups whose next member follows too many failures. The pause is stored, so it outlasts
/// the deletion of the failed executions.
pub(super) async fn pause_after_failures(transaction: &Transaction<'_>, groups: &[Uuid]) -> Result<(), StoreError> {
    let sql = format!(
        "WITH paused AS (
            UPDATE execution_groups g SET paused_concurrency = concurrency, concurrency = 0
            FROM unnest($1::uuid[]) locked (id), LATERAL (SELECT id, workflow_id, created_at FROM executions
                WHERE execution_group_id = locked.id AND status = 'queued' ORDER BY created_at LIMIT 1) next
            WHERE g.id = locked.id AND {} < next.created_at
            RETURNING g.id, g.paused_concurrency, g.max_failures, next.id AS next, next.workflow_id)
        SELECT * FROM paused",
        last_allowed_failure()
    );
    for row in transaction.write_rows(&sql, &[&groups]).await? {
        let group: Uuid = row.get("id");
        let concurrency: i32 = row.get("paused_concurrency");
        let workflow: &str = row.get("workflow_id");
        let failures = match row.get::<_, i32>("max_failures") {
            1 => "a failure".to_owned(),
            count => format!("{count} failures"),
        };
        let message = format!(
            "'{workflow}' workflow execution queued: its group is paused after {failures}. To continue, run \
             `cfy executions groups set-concurrency {group} {concurrency}`. You can also resume the group, which \
             repeats what has failed, or cancel it"
        );
        insert_workflow_event(transaction, ExecutionId(row.get("next")), "workflow_queued", message).await?;
    }
    Ok(())
}

/// Ends the pause that failures have caused, if there is one. The failures so far no longer count toward the limit.
pub(super) async fn end_pause(transaction: &Transaction<'_>, group: Uuid) -> Result<(), StoreError> {
    let sql = format!(
        "WITH continued AS (
            UPDATE execution_groups SET paused_concurrency = NULL,
                concurrency = CASE concurrency WHEN 0 THEN paused_concurrency ELSE concurrency END
            WHERE id = $1 AND paused_concurrency IS NOT NULL RETURNING id)
        INSERT INTO execution_admissions (execution_id, respects_dependents, requesters, is_failure_accepted)
        SELECT f.id, false, '{{}}', true FROM continued JOIN executions f ON f.execution_group_id = continued.id
        WHERE {IS_FAILURE} ON CONFLICT (execution_id) DO UPDATE SET is_failure_accepted = true"
    );
    transaction.write(&sql, &[&group]).await.map(drop)
}

/// Rejects the resume of an update whose release a user has taken back.
pub(super) async fn reject_resume_if_reverted(
    transaction: &Transaction<'_>,
    id: ExecutionId,
) -> Result<(), StoreError> {
    let sql = "SELECT g.id FROM executions e JOIN execution_groups g ON g.id = e.execution_group_id
        WHERE e.id = $1 AND g.reverted_by IS NOT NULL";
    let Some(row) = transaction.read_opt(sql, &[&id.0]).await? else {
        return Ok(());
    };
    let group: Uuid = row.get(0);
    Err(StoreError::Conflict(format!(
        "execution group {group} has been reverted, so it cannot be resumed; start a new update"
    )))
}

/// A successful update of a group.
#[derive(Debug, Clone, serde::Deserialize)]
pub struct FinishedUpdate {
    pub id: UpdateId,
    pub deployment: DeploymentId,
    pub request: StartUpdate,
    /// Whether the deployment has had another successful update since, other than one of its plugins.
    pub is_replaced: bool,
}

impl Store {
    /// Locks deployments for the rest of the request, in an order that all requests share. The request can then store
    /// their executions in any order without a deadlock.
    pub async fn deployments_lock(&self, tenant: &WritableTenant, ids: &[DeploymentId]) -> Result<(), StoreError> {
        let mut client = self.writer(tenant).await?;
        let transaction = client.transaction().await?;
        lock_in_order(&transaction, tenant.name(), ids).await?;
        transaction.commit().await
    }

    /// Returns the group that is reverting this one, if it has not ended.
    pub async fn unfinished_revert(&self, id: ExecutionGroupId) -> Result<Option<ExecutionGroupId>, StoreError> {
        let sql = format!(
            "SELECT g.reverted_by FROM execution_groups g WHERE g.id = $1
                AND EXISTS (SELECT FROM executions WHERE execution_group_id = g.reverted_by AND status NOT IN {ENDED})"
        );
        let row = self.client().await?.read_opt(&sql, &[&id.0]).await?;
        Ok(row.map(|row| ExecutionGroupId(row.get(0))))
    }

    pub async fn revert_record(&self, group: &WritableResource<ExecutionGroupId>, by: Uuid) -> Result<(), StoreError> {
        let sql = "UPDATE execution_groups SET reverted_by = $2 WHERE id = $1";
        let client = self.writer(group).await?;
        client.write(sql, &[&group.id().0, &by]).await.map(drop)
    }

    /// Returns the successful updates of a group, the last one first.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if one of the group's executions is running.
    pub async fn finished_updates(
        &self,
        group: &WritableResource<ExecutionGroupId>,
    ) -> Result<Vec<FinishedUpdate>, StoreError> {
        let client = self.client().await?;
        let id = group.id().0;
        let running = format!("SELECT FROM executions WHERE execution_group_id = $1 AND status NOT IN {INACTIVE}");
        if !client.read(&running, &[&id]).await?.is_empty() {
            return Err(StoreError::Conflict(format!(
                "updates of execution group {id} are running; wait for their end, or cancel the group"
            )));
        }
        let sql = "SELECT jsonb_build_object('id', u.id, 'deployment', d.id, 'request', e.parameters,
            'is_replaced', EXISTS (
                SELECT FROM deployment_updates later JOIN executions x ON x.id = later.execution_id
                WHERE later.deployment_row_id = d.row_id AND later.state = 'successful' AND x.ended_at > e.ended_at
                    AND NOT x.parameters ? 'plugins_update_id'))
            FROM executions e JOIN deployment_updates u ON u.execution_id = e.id
                JOIN deployments d ON d.row_id = u.deployment_row_id
            WHERE e.execution_group_id = $1 AND u.state = 'successful' ORDER BY e.created_at DESC";
        client.read(sql, &[&id]).await?.iter().map(decode).collect()
    }
}

pub(super) async fn lock_in_order(
    transaction: &Transaction<'_>,
    tenant: &conclave_model::TenantName,
    ids: &[DeploymentId],
) -> Result<(), StoreError> {
    let lock = "SELECT FROM deployments WHERE tenant_name = $1 AND id = ANY($2) ORDER BY id COLLATE \"C\"
        FOR NO KEY UPDATE";
    transaction.read(lock, &[tenant, &ids]).await.map(drop)
}
