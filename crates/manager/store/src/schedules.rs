//! Schedules of deployments. Their occurrences are executions, each unique.

use conclave_types::{ExecutionId, ExecutionStatus};
use jiff::Timestamp;
use serde_json::Value;
use tokio_postgres::Row;

use crate::connection::Transaction;
use crate::deployments::lock_deployment;
use crate::evaluation::Reader;
use crate::executions::{insert_execution, status};
use crate::{NewExecution, Store, StoreError};

/// Schedules that are looked at together.
const TOGETHER: i64 = 100;

/// What a schedule starts, and when.
#[derive(Debug, Clone, PartialEq)]
pub struct ScheduleTerms {
    /// A workflow of the deployment.
    pub workflow: String,
    /// Its parameters, as given.
    pub parameters: Value,
    /// How its executions run: `allow_custom_parameters`, `force`, `is_dry_run`, `wait_after_fail`.
    pub arguments: Value,
    /// Not before.
    pub since: Timestamp,
    /// Not after.
    pub until: Option<Timestamp>,
    /// How it repeats.
    pub rule: Value,
    /// Minutes that an occurrence may be late.
    pub slip: i32,
    /// Whether it is disabled by the first execution that fails.
    pub stop_on_fail: bool,
    /// Whether it starts anything.
    pub enabled: bool,
    /// The next occurrence.
    pub next: Option<Timestamp>,
}

/// A schedule as it was when it was read.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredSchedule {
    row_id: i64,
    version: i32,
    /// Its id in the deployment.
    pub id: String,
    /// The deployment's id.
    pub deployment: String,
    /// Who made it, in the deployment's tenant.
    pub owner: Reader,
    /// The owner's row.
    pub creator: i32,
    /// What it starts, and when.
    pub terms: ScheduleTerms,
    /// How its last execution is, if it has begun any.
    pub latest: Option<ExecutionStatus>,
}

/// What becomes of an occurrence.
#[derive(Debug, Clone, Copy)]
pub enum Occurrence<'e> {
    /// This execution is it.
    Begins(Timestamp, &'e NewExecution),
    /// There is none, and why.
    Missed(&'e str),
}

const STORED: &str = "SELECT s.row_id, s.version, s.id, d.id, d.tenant_name, u.username, s.created_by, s.workflow_id, s.parameters,
        s.execution_arguments, s.since, s.until, s.rule, s.slip, s.stop_on_fail, s.enabled, s.next_occurrence,
        (SELECT e.status FROM executions e WHERE e.schedule_row_id = s.row_id ORDER BY e.occurrence DESC LIMIT 1), now()
    FROM execution_schedules s JOIN deployments d ON d.row_id = s.deployment_row_id JOIN users u ON u.id = s.created_by";

fn stored(row: &Row) -> Result<StoredSchedule, StoreError> {
    let latest: Option<&str> = row.get(17);
    Ok(StoredSchedule {
        row_id: row.get(0),
        version: row.get(1),
        id: row.get(2),
        deployment: row.get(3),
        owner: Reader {
            tenant: row.get(4),
            user: row.get(5),
        },
        creator: row.get(6),
        terms: ScheduleTerms {
            workflow: row.get(7),
            parameters: row.get(8),
            arguments: row.get(9),
            since: row.get(10),
            until: row.get(11),
            rule: row.get(12),
            slip: row.get(13),
            stop_on_fail: row.get(14),
            enabled: row.get(15),
            next: row.get(16),
        },
        latest: latest.map(status).transpose()?,
    })
}

impl Store {
    /// Stores a new schedule.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for the deployment, [`StoreError::Conflict`] when it has a schedule of this id.
    pub async fn schedule_create(
        &self,
        tenant: &str,
        deployment: &str,
        creator: i32,
        id: &str,
        terms: &ScheduleTerms,
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let row = lock_deployment(&transaction, tenant, deployment).await?;
        let inserted = insert_schedule(&transaction, row, creator, id, terms).await;
        inserted.map_err(|error| match error {
            StoreError::Conflict(_) => {
                StoreError::Conflict(format!("deployment `{deployment}` already has a schedule `{id}`"))
            }
            other => other,
        })?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// A schedule of a deployment.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn schedule_get(&self, tenant: &str, deployment: &str, id: &str) -> Result<StoredSchedule, StoreError> {
        let client = self.client().await?;
        let sql = format!("{STORED} WHERE d.tenant_name = $1 AND d.id = $2 AND s.id = $3");
        let row = client.query_opt(&sql, &[&tenant, &deployment, &id]).await;
        stored(&row.map_err(StoreError::reading)?.ok_or_else(|| unknown(id))?)
    }

    /// Gives a schedule other terms; `false` when it has changed since it was read.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn schedule_change(&self, seen: &StoredSchedule, terms: &ScheduleTerms) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "UPDATE execution_schedules SET workflow_id = $3, parameters = $4, execution_arguments = $5, since = $6, until = $7,
                rule = $8, slip = $9, stop_on_fail = $10, enabled = $11, next_occurrence = $12, latest_error = NULL,
                version = version + 1
            WHERE row_id = $1 AND version = $2";
        let changed = client
            .execute(
                sql,
                &[
                    &seen.row_id,
                    &seen.version,
                    &terms.workflow,
                    &terms.parameters,
                    &terms.arguments,
                    &terms.since,
                    &terms.until,
                    &terms.rule,
                    &terms.slip,
                    &terms.stop_on_fail,
                    &terms.enabled,
                    &terms.next,
                ],
            )
            .await;
        Ok(changed.map_err(StoreError::writing)? > 0)
    }

    /// Deletes a schedule; what it has started stays.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn schedule_delete(&self, tenant: &str, deployment: &str, id: &str) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "DELETE FROM execution_schedules s USING deployments d
            WHERE d.row_id = s.deployment_row_id AND d.tenant_name = $1 AND d.id = $2 AND s.id = $3";
        let deleted = client.execute(sql, &[&tenant, &deployment, &id]).await;
        match deleted.map_err(StoreError::writing)? {
            0 => Err(unknown(id)),
            _ => Ok(()),
        }
    }

    /// Schedules with an occurrence that is due, each with the database's time: managers may have other clocks.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn schedules_due(&self) -> Result<Vec<(StoredSchedule, Timestamp)>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "{STORED} WHERE s.enabled AND s.next_occurrence <= now() AND NOT EXISTS (SELECT FROM maintenance)
                ORDER BY s.next_occurrence LIMIT {TOGETHER}"
        );
        let rows = client.query(&sql, &[]).await.map_err(StoreError::reading)?;
        rows.iter().map(|row| Ok((stored(row)?, row.get(18)))).collect()
    }

    /// Does what was decided about an occurrence; `next` is the one after it. `false` when the schedule has changed since it was read:
    /// another manager was faster, or its user has other wishes by now.
    ///
    /// # Errors
    /// What [`Store::execution_create`] refuses; nothing is decided then.
    pub async fn schedule_occur(
        &self,
        seen: &StoredSchedule,
        occurrence: Occurrence<'_>,
        next: Option<Timestamp>,
    ) -> Result<bool, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        lock_deployment(&transaction, &seen.owner.tenant, &seen.deployment).await?;
        let why = match occurrence {
            Occurrence::Begins(..) => None,
            Occurrence::Missed(why) => Some(why),
        };
        let sql = "UPDATE execution_schedules SET next_occurrence = $3, latest_error = $4, version = version + 1
            WHERE row_id = $1 AND version = $2";
        let decided = transaction
            .execute(sql, &[&seen.row_id, &seen.version, &next, &why])
            .await;
        if decided.map_err(StoreError::writing)? == 0 {
            return Ok(false);
        }
        if let Occurrence::Begins(at, execution) = occurrence {
            insert_execution(&transaction, execution).await?;
            let sql = "UPDATE executions SET schedule_row_id = $2, occurrence = $3 WHERE id = $1";
            let noted = transaction.execute(sql, &[&execution.id.0, &seen.row_id, &at]).await;
            noted.map_err(StoreError::writing)?;
        }
        transaction.commit().await.map_err(StoreError::writing)?;
        Ok(true)
    }
}

fn unknown(id: &str) -> StoreError {
    StoreError::unknown("ExecutionSchedule", id)
}

/// Stores a schedule of a new deployment.
pub(crate) async fn insert_schedule(
    transaction: &Transaction<'_>,
    deployment_row: i64,
    creator: i32,
    id: &str,
    terms: &ScheduleTerms,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO execution_schedules (deployment_row_id, id, created_by, workflow_id, parameters, execution_arguments, since,
            until, rule, slip, stop_on_fail, enabled, next_occurrence)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)";
    let inserted = transaction
        .execute(
            sql,
            &[
                &deployment_row,
                &id,
                &creator,
                &terms.workflow,
                &terms.parameters,
                &terms.arguments,
                &terms.since,
                &terms.until,
                &terms.rule,
                &terms.slip,
                &terms.stop_on_fail,
                &terms.enabled,
                &terms.next,
            ],
        )
        .await;
    inserted.map(drop).map_err(StoreError::writing)
}

/// Disables the schedule of an execution that has failed, if it is to stop then.
pub(crate) async fn stop_schedule(transaction: &Transaction<'_>, execution: ExecutionId) -> Result<(), StoreError> {
    let sql = "UPDATE execution_schedules s SET enabled = false, latest_error = 'disabled: execution ' || e.id || ' has failed',
            version = s.version + 1
        FROM executions e WHERE e.id = $1 AND s.row_id = e.schedule_row_id AND s.stop_on_fail AND s.enabled";
    let stopped = transaction.execute(sql, &[&execution.0]).await;
    stopped.map(drop).map_err(StoreError::writing)
}
