//! Execution groups, which run one workflow on many deployments. Each member is an execution, and `queue.rs` decides
//! when it starts.

use conclave_model::{DeploymentGroupId, ExecutionGroupId, TenantName};
use conclave_types::{ExecutionId, ExecutionStatus};
use uuid::Uuid;

use crate::connection::Transaction;
use crate::executions::execution_states::ENDED;
use crate::executions::queue::promote;
use crate::executions::rollouts::{end_pause, lock_in_order};
use crate::executions::{insert_execution, insert_refusal_event, notify};
use crate::{NewExecution, ObjectAuthority, Store, StoreError, WritableResource, WritableTenant};

/// An execution group to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewExecutionGroup {
    pub id: Uuid,
    pub tenant: WritableTenant,
    /// The workflow that all executions run.
    pub workflow: String,
    /// The deployment group on which the workflow was started, if any.
    pub deployment_group: Option<DeploymentGroupId>,
    /// Maximum number of concurrent executions.
    pub concurrency: i32,
    /// The number of failures at which the group pauses.
    pub max_failures: Option<i32>,
}

/// A group's execution for one deployment.
#[derive(Debug, Clone)]
pub struct GroupExecution {
    pub execution: NewExecution,
    /// The reason why the execution cannot run. If set, the execution is stored as failed.
    pub rejection: Option<String>,
}

/// Changes to an execution group. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecutionGroupChange {
    /// Maximum number of concurrent executions.
    pub concurrency: Option<i32>,
    pub max_failures: Option<i32>,
    /// The deployment group to which deployments are added when their execution succeeds.
    pub success_group: Option<DeploymentGroupId>,
    /// The deployment group to which deployments are added when their execution fails.
    pub failure_group: Option<DeploymentGroupId>,
}

/// The progress of an execution group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupProgress {
    /// Whether all executions of the group have ended.
    pub is_finished: bool,
    /// Deployments whose executions have failed or were cancelled, each with the reason.
    pub failures: Vec<String>,
}

impl Store {
    /// Stores a group with all of its executions, and starts the first ones.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if a deployment or the deployment group does not exist.
    pub async fn execution_group_create(
        &self,
        new: &NewExecutionGroup,
        executions: Vec<GroupExecution>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        let (deployment_group_row, visibility) = match &new.deployment_group {
            Some(id) => {
                let (row, visibility) = deployment_group(&transaction, new.tenant.name(), id).await?;
                (Some(row), visibility)
            }
            None => (None, "tenant".to_owned()),
        };
        let sql = "INSERT INTO execution_groups (id, tenant_name, visibility, created_by, workflow_id,
                deployment_group_row_id, concurrency, max_failures)
            VALUES ($1, $2, $3, $4, $5, $6, $7, $8)";
        transaction
            .write(
                sql,
                &[
                    &new.id,
                    new.tenant.name(),
                    &visibility,
                    &new.tenant.user_id(),
                    &new.workflow,
                    &deployment_group_row,
                    &new.concurrency,
                    &new.max_failures,
                ],
            )
            .await?;
        // Promotion locks other groups, which must not wait while a request fills an empty group.
        if !executions.is_empty() {
            insert_group_executions(&transaction, executions).await?;
            promote(&transaction).await?;
        }
        transaction.commit().await
    }

    /// Adds executions to existing groups.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if a deployment does not exist.
    pub async fn execution_group_extend(&self, executions: Vec<GroupExecution>) -> Result<(), StoreError> {
        let Some(first) = executions.first() else {
            return Ok(());
        };
        let mut client = self.writer(&first.execution.deployment).await?;
        let transaction = client.transaction().await?;
        insert_group_executions(&transaction, executions).await?;
        transaction.commit().await
    }

    /// Updates an execution group. Deployments whose executions have already ended are added to the success or failure
    /// group.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the execution group or a deployment group does not exist.
    pub async fn execution_group_change(
        &self,
        target: &WritableResource<ExecutionGroupId>,
        change: &ExecutionGroupChange,
    ) -> Result<(), StoreError> {
        let tenant = target.tenant();
        let id = target.id().0;
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let sql = "UPDATE execution_groups
            SET concurrency = coalesce($3, concurrency), max_failures = coalesce($4, max_failures)
            WHERE tenant_name = $1 AND id = $2";
        let found = transaction
            .write(sql, &[&tenant, &id, &change.concurrency, &change.max_failures])
            .await?;
        if found == 0 {
            return Err(StoreError::not_found("ExecutionGroup", id));
        }
        if change.concurrency.is_some_and(|concurrency| concurrency > 0) {
            end_pause(&transaction, id).await?;
        }
        for (column, group_id) in [
            ("success_group_row_id", &change.success_group),
            ("failure_group_row_id", &change.failure_group),
        ] {
            let Some(group_id) = group_id else { continue };
            let (row, _) = deployment_group(&transaction, tenant, group_id).await?;
            let sql = format!("UPDATE execution_groups SET {column} = $2 WHERE id = $1");
            transaction.write(&sql, &[&id, &row]).await?;
        }
        add_to_outcome_groups(&transaction, "e.execution_group_id = $1", id).await?;
        promote(&transaction).await?;
        transaction.commit().await
    }

    /// Cancels a group's queued and scheduled executions, and changes its executions with a status in `from` to status
    /// `to`.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist.
    pub async fn execution_group_cancel(
        &self,
        by: &dyn ObjectAuthority<ExecutionGroupId>,
        id: ExecutionGroupId,
        from: &[ExecutionStatus],
        to: ExecutionStatus,
    ) -> Result<(), StoreError> {
        let tenant = by.tenant_of(&id)?;
        let id = id.0;
        self.held_group_cancel(by, tenant, id).await?;
        let mut client = self.writer(by).await?;
        let transaction = client.transaction().await?;
        // Locking the group prevents its executions from starting in the meantime.
        let lock_sql = "SELECT FROM execution_groups WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
        let locked = transaction.read_opt(lock_sql, &[&tenant, &id]).await?;
        locked.ok_or_else(|| StoreError::not_found("ExecutionGroup", id))?;
        let waiting = "UPDATE executions SET status = 'cancelled', ended_at = now()
            WHERE execution_group_id = $1 AND status IN ('queued', 'scheduled')";
        transaction.write(waiting, &[&id]).await?;
        end_pause(&transaction, id).await?;
        let from: Vec<&str> = from.iter().map(|status| status.as_str()).collect();
        let running =
            "UPDATE executions SET status = $3 WHERE execution_group_id = $1 AND status = ANY($2) RETURNING id";
        let running = transaction.write_rows(running, &[&id, &from, &to.as_str()]).await?;
        for row in running {
            notify(&transaction, ExecutionId(row.get(0))).await?;
        }
        transaction.commit().await
    }

    /// Returns the progress of a group, or `None` if it does not exist.
    pub async fn execution_group_progress(&self, id: Uuid) -> Result<Option<GroupProgress>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT coalesce(bool_and(e.status IN {ENDED}), true) AS is_finished,
                    coalesce(array_agg(d.id || ': ' || coalesce(e.error, e.status) ORDER BY d.id)
                        FILTER (WHERE e.status IN ('failed', 'cancelled')), '{{}}') AS failures
                FROM execution_groups g LEFT JOIN executions e ON e.execution_group_id = g.id
                    LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
                WHERE g.id = $1 GROUP BY g.id"
        );
        let row = client.read_opt(&sql, &[&id]).await?;
        Ok(row.map(|row| {
            from_row! { row => GroupProgress,
                is_finished, failures
            }
        }))
    }

    /// Resumes the failed and cancelled executions of a group, each with its own token.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the group does not exist.
    pub async fn execution_group_resume(
        &self,
        by: &dyn ObjectAuthority<ExecutionGroupId>,
        id: ExecutionGroupId,
        new_token_hash: fn() -> String,
        reset_started: bool,
    ) -> Result<(), StoreError> {
        let executions = self.execution_group_unfinished(by.tenant_of(&id)?, id.0).await?;
        let subject = format!("execution group {id}");
        self.executions_wait_for_stopping(&subject, &executions).await?;
        for execution in executions {
            // The result is ignored: an execution that was resumed concurrently runs as well.
            self.resume(by, execution, &new_token_hash(), reset_started).await?;
        }
        let mut client = self.writer(by).await?;
        let transaction = client.transaction().await?;
        end_pause(&transaction, id.0).await?;
        transaction.commit().await
    }

    async fn execution_group_unfinished(&self, tenant: &TenantName, id: Uuid) -> Result<Vec<ExecutionId>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT ARRAY(SELECT e.id FROM executions e
                WHERE e.execution_group_id = g.id AND e.status IN ('failed', 'cancelled') ORDER BY e.created_at, e.id)
            FROM execution_groups g WHERE g.tenant_name = $1 AND g.id = $2";
        let row = client.read_opt(sql, &[&tenant, &id]).await?;
        let ids: Vec<Uuid> = row.ok_or_else(|| StoreError::not_found("ExecutionGroup", id))?.get(0);
        Ok(ids.into_iter().map(ExecutionId).collect())
    }
}

async fn deployment_group(
    transaction: &Transaction<'_>,
    tenant: &TenantName,
    id: &DeploymentGroupId,
) -> Result<(i64, String), StoreError> {
    let sql = "SELECT row_id, visibility FROM deployment_groups WHERE tenant_name = $1 AND id = $2";
    let row = transaction.read_opt(sql, &[&tenant, &id]).await?;
    let row = row.ok_or_else(|| StoreError::not_found("DeploymentGroup", id))?;
    Ok((row.get(0), row.get(1)))
}

async fn insert_group_executions(
    transaction: &Transaction<'_>,
    executions: Vec<GroupExecution>,
) -> Result<(), StoreError> {
    if let Some(first) = executions.first() {
        let deployments = Vec::from_iter(executions.iter().map(|member| member.execution.deployment.id().clone()));
        lock_in_order(transaction, first.execution.deployment.tenant(), &deployments).await?;
    }
    for member in &executions {
        insert_group_execution(transaction, member).await?;
    }
    Ok(())
}

/// Inserts a queued execution or, if it cannot run, a failed execution with the reason.
async fn insert_group_execution(transaction: &Transaction<'_>, member: &GroupExecution) -> Result<(), StoreError> {
    let new = &member.execution;
    let inserted = match &member.rejection {
        Some(reason) => Err(StoreError::Conflict(reason.clone())),
        None => insert_execution(transaction, new).await,
    };
    let reason = match inserted {
        Ok(()) => return Ok(()),
        // Both errors occur before anything is written.
        Err(StoreError::Conflict(reason) | StoreError::InUse(reason)) => reason,
        Err(error) => return Err(error),
    };
    let failed = "INSERT INTO executions (id, tenant_name, deployment_row_id, workflow_id, parameters, status, error,
            created_by, started_at, ended_at, is_dry_run, allow_custom_parameters, wait_after_fail, is_forced,
            execution_group_id, created_at)
        SELECT $1, $2, row_id, $4, $5, 'failed', $6, $7, statement_timestamp(), statement_timestamp(), $8, $9, $10, $11,
            $12, statement_timestamp()
        FROM deployments WHERE tenant_name = $2 AND id = $3";
    let failed = transaction
        .write(
            failed,
            &[
                &new.id.0,
                &new.deployment.tenant(),
                &new.deployment.id(),
                &new.workflow,
                &new.parameters,
                &reason,
                &new.creator,
                &new.is_dry_run,
                &new.allow_custom_parameters,
                &new.wait_after_fail,
                &new.force,
                &new.group,
            ],
        )
        .await?;
    if failed == 0 {
        return Err(StoreError::not_found("Deployment", new.deployment.id()));
    }
    insert_refusal_event(transaction, new.id, &new.workflow, &reason).await
}

/// Takes a shared lock on the group of an execution that is about to end. A concurrent change of the success or failure
/// group then either sees that the execution has ended, or is seen by this transaction. To avoid deadlocks, every
/// transaction locks a group before its executions.
/// Returns whether the execution has a group.
pub(crate) async fn lock_execution_group(
    transaction: &Transaction<'_>,
    execution: ExecutionId,
) -> Result<bool, StoreError> {
    let lock_sql = "SELECT FROM execution_groups g JOIN executions e ON e.execution_group_id = g.id
        WHERE e.id = $1 FOR SHARE OF g";
    let locked = transaction.execute(lock_sql, &[&execution.0]).await;
    locked.map(|groups| groups > 0).map_err(StoreError::from_read)
}

/// Adds the deployment of an ended execution to the success or failure group of its execution group.
pub(crate) async fn add_deployment_to_outcome_group(
    transaction: &Transaction<'_>,
    execution: ExecutionId,
) -> Result<(), StoreError> {
    add_to_outcome_groups(transaction, "e.id = $1", execution.0).await
}

async fn add_to_outcome_groups(transaction: &Transaction<'_>, condition: &str, id: Uuid) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO deployment_group_members (group_row_id, deployment_row_id)
        SELECT DISTINCT t.row_id, e.deployment_row_id
        FROM executions e JOIN execution_groups g ON g.id = e.execution_group_id
            JOIN deployment_groups t ON t.row_id = CASE e.status
                WHEN 'terminated' THEN g.success_group_row_id WHEN 'failed' THEN g.failure_group_row_id END
        WHERE {condition} ON CONFLICT DO NOTHING"
    );
    transaction.write(&sql, &[&id]).await.map(drop)
}
