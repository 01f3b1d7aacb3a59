//! One workflow on many deployments. Each part is an execution; `queue.rs` says when it begins.

use conclave_runtime::clock;
use conclave_types::{EventKind, EventRecord, ExecutionId, ExecutionStatus};
use uuid::Uuid;

use crate::connection::Transaction;
use crate::events::insert_events;
use crate::executions::{insert_execution, notify};
use crate::queue::promote;
use crate::{NewExecution, Store, StoreError};

/// A group of executions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewExecutionGroup {
    /// Its id.
    pub id: Uuid,
    /// Its tenant.
    pub tenant: String,
    /// The user's row.
    pub creator: i32,
    /// The workflow that all run.
    pub workflow: String,
    /// The group of deployments that it was started on, if it was one.
    pub deployment_group: Option<String>,
    /// How many run at once.
    pub concurrency: i32,
}

/// The execution for one deployment.
#[derive(Debug, Clone)]
pub struct GroupPart {
    /// As it is to run.
    pub execution: NewExecution,
    /// Why it cannot: it has failed from the beginning.
    pub refusal: Option<String>,
}

/// What is to be said of a group of executions. What is absent stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecutionGroupChange {
    /// How many run at once.
    pub concurrency: Option<i32>,
    /// The group that gets the deployments whose executions succeed.
    pub success_group: Option<String>,
    /// The group that gets the deployments whose executions fail.
    pub failure_group: Option<String>,
}

/// How far a group is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupProgress {
    /// Whether all of its executions have ended.
    pub is_over: bool,
    /// Deployments whose executions have failed or were cancelled, each with the reason.
    pub failures: Vec<String>,
}

impl Store {
    /// Stores a group with all of its executions, and lets the first ones begin.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for a deployment or the group of deployments.
    pub async fn execution_group_create(
        &self,
        new: &NewExecutionGroup,
        parts: Vec<GroupPart>,
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let (of_group, visibility) = match &new.deployment_group {
            Some(id) => {
                let (row, visibility) = deployment_group(&transaction, &new.tenant, id).await?;
                (Some(row), visibility)
            }
            None => (None, "tenant".to_owned()),
        };
        let sql = "INSERT INTO execution_groups (id, tenant_name, visibility, created_by, workflow_id, deployment_group_row_id, concurrency)
            VALUES ($1, $2, $3, $4, $5, $6, $7)";
        let group = transaction
            .execute(
                sql,
                &[
                    &new.id,
                    &new.tenant,
                    &visibility,
                    &new.creator,
                    &new.workflow,
                    &of_group,
                    &new.concurrency,
                ],
            )
            .await;
        group.map_err(StoreError::writing)?;
        insert_parts(&transaction, parts).await?;
        promote(&transaction).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Stores more executions of groups.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for a deployment.
    pub async fn execution_group_extend(&self, parts: Vec<GroupPart>) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        insert_parts(&transaction, parts).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Changes a group. Deployments whose executions have ended are sorted into the groups that are named.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the group, or for a group of deployments.
    pub async fn execution_group_change(
        &self,
        tenant: &str,
        id: Uuid,
        change: &ExecutionGroupChange,
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let sql =
            "UPDATE execution_groups SET concurrency = coalesce($3, concurrency) WHERE tenant_name = $1 AND id = $2";
        let found = transaction.execute(sql, &[&tenant, &id, &change.concurrency]).await;
        if found.map_err(StoreError::writing)? == 0 {
            return Err(StoreError::unknown("ExecutionGroup", id));
        }
        for (column, named) in [
            ("success_group_row_id", &change.success_group),
            ("failure_group_row_id", &change.failure_group),
        ] {
            let Some(named) = named else { continue };
            let (row, _) = deployment_group(&transaction, tenant, named).await?;
            let sql = format!("UPDATE execution_groups SET {column} = $2 WHERE id = $1");
            transaction
                .execute(&sql, &[&id, &row])
                .await
                .map_err(StoreError::writing)?;
        }
        sort(&transaction, "e.execution_group_id = $1", id).await?;
        promote(&transaction).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Ends what waits of a group, and gives those of its executions that are in one of the statuses `from` the status `to`.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn execution_group_cancel(
        &self,
        tenant: &str,
        id: Uuid,
        from: &[ExecutionStatus],
        to: ExecutionStatus,
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        // Held, so that nothing of it begins meanwhile.
        let hold = "SELECT FROM execution_groups WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
        let held = transaction
            .query_opt(hold, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?;
        held.ok_or_else(|| StoreError::unknown("ExecutionGroup", id))?;
        let waiting = "UPDATE executions SET status = 'cancelled', ended_at = now()
            WHERE execution_group_id = $1 AND status IN ('queued', 'scheduled')";
        transaction
            .execute(waiting, &[&id])
            .await
            .map_err(StoreError::writing)?;
        let from: Vec<&str> = from.iter().map(|status| status.as_str()).collect();
        let running =
            "UPDATE executions SET status = $3 WHERE execution_group_id = $1 AND status = ANY($2) RETURNING id";
        let running = transaction.query(running, &[&id, &from, &to.as_str()]).await;
        for row in running.map_err(StoreError::writing)? {
            notify(&transaction, ExecutionId(row.get(0))).await?;
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// How far a group is; `None` when there is none.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn execution_group_progress(&self, id: Uuid) -> Result<Option<GroupProgress>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT coalesce(bool_and(e.status IN ('terminated', 'failed', 'cancelled')), true),
                coalesce(array_agg(d.id || ': ' || coalesce(e.error, e.status) ORDER BY d.id)
                    FILTER (WHERE e.status IN ('failed', 'cancelled')), '{}')
            FROM execution_groups g LEFT JOIN executions e ON e.execution_group_id = g.id
                LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
            WHERE g.id = $1 GROUP BY g.id";
        let row = client.query_opt(sql, &[&id]).await.map_err(StoreError::reading)?;
        Ok(row.map(|row| GroupProgress {
            is_over: row.get(0),
            failures: row.get(1),
        }))
    }

    /// The executions of a group that have failed or were cancelled.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn execution_group_unfinished(&self, tenant: &str, id: Uuid) -> Result<Vec<ExecutionId>, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT ARRAY(SELECT e.id FROM executions e WHERE e.execution_group_id = g.id AND e.status IN ('failed', 'cancelled')
                ORDER BY e.created_at, e.id)
            FROM execution_groups g WHERE g.tenant_name = $1 AND g.id = $2";
        let row = client
            .query_opt(sql, &[&tenant, &id])
            .await
            .map_err(StoreError::reading)?;
        let ids: Vec<Uuid> = row.ok_or_else(|| StoreError::unknown("ExecutionGroup", id))?.get(0);
        Ok(ids.into_iter().map(ExecutionId).collect())
    }
}

async fn deployment_group(transaction: &Transaction<'_>, tenant: &str, id: &str) -> Result<(i64, String), StoreError> {
    let sql = "SELECT row_id, visibility FROM deployment_groups WHERE tenant_name = $1 AND id = $2";
    let row = transaction
        .query_opt(sql, &[&tenant, &id])
        .await
        .map_err(StoreError::reading)?;
    let row = row.ok_or_else(|| StoreError::unknown("DeploymentGroup", id))?;
    Ok((row.get(0), row.get(1)))
}

async fn insert_parts(transaction: &Transaction<'_>, mut parts: Vec<GroupPart>) -> Result<(), StoreError> {
    // Each holds the row of its deployment: two groups take them in the same order.
    parts.sort_by(|one, other| one.execution.deployment.cmp(&other.execution.deployment));
    for part in &parts {
        insert_part(transaction, part).await?;
    }
    Ok(())
}

/// An execution that waits for its turn, or one that has failed with what stands in its way.
async fn insert_part(transaction: &Transaction<'_>, part: &GroupPart) -> Result<(), StoreError> {
    let new = &part.execution;
    let inserted = match &part.refusal {
        Some(why) => Err(StoreError::Conflict(why.clone())),
        None => insert_execution(transaction, new).await,
    };
    let why = match inserted {
        Ok(()) => return Ok(()),
        // Both are said before anything is written.
        Err(StoreError::Conflict(why) | StoreError::InUse(why)) => why,
        Err(error) => return Err(error),
    };
    let failed = "INSERT INTO executions (id, tenant_name, deployment_row_id, workflow_id, parameters, status, error, created_by, started_at,
            ended_at, is_dry_run, allow_custom_parameters, wait_after_fail, is_forced, execution_group_id)
        SELECT $1, $2, row_id, $4, $5, 'failed', $6, $7, now(), now(), $8, $9, $10, $11, $12 FROM deployments
        WHERE tenant_name = $2 AND id = $3";
    let failed = transaction
        .execute(
            failed,
            &[
                &new.id.0,
                &new.tenant,
                &new.deployment,
                &new.workflow,
                &new.parameters,
                &why,
                &new.creator,
                &new.is_dry_run,
                &new.allow_custom_parameters,
                &new.wait_after_fail,
                &new.force,
                &new.group,
            ],
        )
        .await;
    if failed.map_err(StoreError::writing)? == 0 {
        return Err(StoreError::unknown("Deployment", &new.deployment));
    }
    let kind = EventKind::Event {
        event_type: "workflow_failed".into(),
    };
    let event = EventRecord {
        message: format!("'{}' workflow execution failed: {why}", new.workflow),
        ..EventRecord::new(Uuid::now_v7(), new.id, kind, clock::now())
    };
    insert_events(transaction, &[event]).await.map(drop)
}

/// Keeps the group of an execution that is about to end as it is: whoever names another group of deployments at the same time either sees the end,
/// or is seen by it. Everybody holds a group before its executions, so that nobody waits for each other.
pub(crate) async fn hold_group(transaction: &Transaction<'_>, execution: ExecutionId) -> Result<(), StoreError> {
    let hold = "SELECT FROM execution_groups g JOIN executions e ON e.execution_group_id = g.id WHERE e.id = $1 FOR SHARE OF g";
    let held = transaction.execute(hold, &[&execution.0]).await;
    held.map(drop).map_err(StoreError::reading)
}

/// Puts the deployment of an execution that has ended into the group that its own group names for that.
pub(crate) async fn sort_deployment(transaction: &Transaction<'_>, execution: ExecutionId) -> Result<(), StoreError> {
    sort(transaction, "e.id = $1", execution.0).await
}

async fn sort(transaction: &Transaction<'_>, which: &str, id: Uuid) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO deployment_group_members (group_row_id, deployment_row_id)
        SELECT DISTINCT t.row_id, e.deployment_row_id FROM executions e JOIN execution_groups g ON g.id = e.execution_group_id
            JOIN deployment_groups t ON t.row_id = CASE e.status
                WHEN 'terminated' THEN g.success_group_row_id WHEN 'failed' THEN g.failure_group_row_id END
        WHERE {which} ON CONFLICT DO NOTHING"
    );
    let sorted = transaction.execute(&sql, &[&id]).await;
    sorted.map(drop).map_err(StoreError::writing)
}
