//! Execution schedules of deployments. Each occurrence creates at most one execution.

use crate::ObjectAuthority;
use conclave_model::{DeploymentId, ScheduleId, TenantName};
use conclave_types::{ExecutionId, ExecutionStatus};
use jiff::Timestamp;
use serde_json::Value;
use tokio_postgres::Row;

use crate::cluster::hold::NO_HOLD;
use crate::connection::Transaction;
use crate::deployments::evaluation::TenantUser;
use crate::deployments::lock_deployment;
use crate::executions::{insert_execution, status};
use crate::users::authority::Bookkeeping;
use crate::{NewExecution, Store, StoreError, WritableResource};

/// SQL condition: the row `b` of `health.schedule_backlog` has had no outage since its last poll. A shorter gap cannot
/// make an occurrence late, because each may start a minute late. A time far ahead comes from a wrong clock.
const HAS_NO_OUTAGE: &str = "b.polled_at BETWEEN now() - interval '1 minute' AND now() + interval '1 minute'";
const NO_MAINTENANCE: &str = "NOT EXISTS (SELECT FROM maintenance)";
/// The start of the error of a schedule whose occurrence stays due.
const POSTPONED: &str = "postponed: ";

/// The definition of a schedule: which workflow it starts, and when.
#[derive(Debug, Clone, PartialEq)]
pub struct ScheduleSpec {
    /// A workflow of the deployment.
    pub workflow: String,
    /// Workflow parameters, as the user gave them.
    pub parameters: Value,
    /// Execution options: `allow_custom_parameters`, `force`, `is_dry_run`, `wait_after_fail`.
    pub arguments: Value,
    /// Earliest time of an occurrence.
    pub since: Timestamp,
    /// Latest time of an occurrence.
    pub until: Option<Timestamp>,
    /// The recurrence rule.
    pub rule: Value,
    /// Maximum delay of an occurrence, in minutes.
    pub slip: i32,
    /// Whether the first failed execution disables the schedule.
    pub stop_on_fail: bool,
    pub enabled: bool,
    /// Time of the next occurrence.
    pub next: Option<Timestamp>,
}

/// A schedule as it was read, with its version for optimistic locking.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredSchedule {
    row_id: i64,
    version: i32,
    /// Schedule ID, unique within the deployment.
    pub id: String,
    /// Deployment ID.
    pub deployment: DeploymentId,
    /// The schedule's creator and the deployment's tenant.
    pub owner: TenantUser,
    /// Row ID of the owner.
    pub creator: i32,
    pub spec: ScheduleSpec,
    /// Status of the schedule's latest execution, if it has started any.
    pub latest: Option<ExecutionStatus>,
}

/// A schedule that was due when a manager polled. Another manager may have handled it since.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BacklogEntry {
    row_id: i64,
    due: Timestamp,
    pub tenant: TenantName,
    pub deployment: DeploymentId,
    /// Schedule ID, unique within the deployment.
    pub schedule: String,
}

/// A schedule that is due now. The times are the database's, because the managers' clocks may differ from it.
#[derive(Debug, Clone, PartialEq)]
pub struct DueOccurrence {
    pub schedule: StoredSchedule,
    pub now: Timestamp,
    /// The time since which the managers have polled the due schedules without an outage.
    pub seen_at: Timestamp,
}

/// The outcome of a due occurrence.
#[derive(Debug, Clone, Copy)]
pub enum Occurrence<'e> {
    /// The occurrence at this time starts this execution.
    Started(Timestamp, &'e NewExecution),
    /// The occurrence is skipped for the given reason.
    Missed(&'e str),
}

const SCHEDULE_COLUMNS: &str = "s.row_id, s.version, s.id, d.id AS deployment, d.tenant_name AS tenant,
        u.username AS user, s.created_by AS creator, s.workflow_id AS workflow, s.parameters,
        s.execution_arguments AS arguments, s.since, s.until, s.rule,
        s.slip, s.stop_on_fail, s.enabled, s.next_occurrence AS next,
        (SELECT e.status FROM executions e WHERE e.schedule_row_id = s.row_id
            ORDER BY e.occurrence DESC LIMIT 1) AS latest, now()";
const SCHEDULE_TABLES: &str = "execution_schedules s JOIN deployments d ON d.row_id = s.deployment_row_id
    JOIN users u ON u.id = s.created_by";

fn schedule_from_row(row: &Row) -> Result<StoredSchedule, StoreError> {
    let latest: Option<&str> = row.get("latest");
    let spec = from_row! { row => ScheduleSpec,
        workflow, parameters, arguments, since, until, rule, slip, stop_on_fail, enabled, next
    };
    Ok(from_row! { row => StoredSchedule,
        row_id, version, id, deployment, creator,
        spec: spec, owner: from_row! { row => TenantUser, tenant, user }, latest: latest.map(status).transpose()?
    })
}

impl Store {
    /// Returns the ID of the schedule that has started an execution, if that schedule still exists.
    pub async fn schedule_of_execution(
        &self,
        execution: conclave_types::ExecutionId,
    ) -> Result<Option<String>, StoreError> {
        let sql = "SELECT s.id FROM executions e JOIN execution_schedules s ON s.row_id = e.schedule_row_id
            WHERE e.id = $1";
        let row = self.client().await?.read_opt(sql, &[&execution.0]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Stores a new schedule.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment does not exist; [`StoreError::Conflict`] if it already has a schedule
    /// with this ID.
    pub async fn schedule_create(
        &self,
        target: &WritableResource<DeploymentId>,
        id: &ScheduleId,
        spec: &ScheduleSpec,
    ) -> Result<(), StoreError> {
        let deployment = target.id();
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let row = lock_deployment(&transaction, target.tenant(), deployment).await?;
        let inserted = insert_schedule(&transaction, row, target.user_id(), id, spec).await;
        inserted.map_err(|error| match error {
            StoreError::Conflict(_) => {
                StoreError::Conflict(format!("deployment `{deployment}` already has a schedule `{id}`"))
            }
            other => other,
        })?;
        transaction.commit().await
    }

    /// Returns a schedule of a deployment.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the schedule does not exist.
    pub async fn schedule_get(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
        id: &ScheduleId,
    ) -> Result<StoredSchedule, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT {SCHEDULE_COLUMNS} FROM {SCHEDULE_TABLES} WHERE d.tenant_name = $1 AND d.id = $2 AND s.id = $3"
        );
        let row = client.read_opt(&sql, &[&tenant, &deployment, &id]).await?;
        schedule_from_row(&row.ok_or_else(|| schedule_not_found(id))?)
    }

    /// Replaces the definition of a schedule. Returns `false` if the schedule has changed since it was read.
    pub async fn schedule_change(
        &self,
        target: &WritableResource<DeploymentId>,
        schedule: &StoredSchedule,
        spec: &ScheduleSpec,
    ) -> Result<bool, StoreError> {
        target.tenant_of(&schedule.deployment)?;
        let client = self.writer(target).await?;
        let sql = "UPDATE execution_schedules SET workflow_id = $3, parameters = $4, execution_arguments = $5,
                since = $6, until = $7, rule = $8, slip = $9, stop_on_fail = $10, enabled = $11, next_occurrence = $12,
                latest_error = NULL, version = version + 1
            WHERE row_id = $1 AND version = $2";
        let changed = client
            .write(
                sql,
                &[
                    &schedule.row_id,
                    &schedule.version,
                    &spec.workflow,
                    &spec.parameters,
                    &spec.arguments,
                    &spec.since,
                    &spec.until,
                    &spec.rule,
                    &spec.slip,
                    &spec.stop_on_fail,
                    &spec.enabled,
                    &spec.next,
                ],
            )
            .await?;
        Ok(changed > 0)
    }

    /// Deletes a schedule but not the executions that it started.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the schedule does not exist.
    pub async fn schedule_delete(
        &self,
        target: &WritableResource<DeploymentId>,
        id: &ScheduleId,
    ) -> Result<(), StoreError> {
        let client = self.writer(target).await?;
        let sql = "DELETE FROM execution_schedules s USING deployments d
            WHERE d.row_id = s.deployment_row_id AND d.tenant_name = $1 AND d.id = $2 AND s.id = $3";
        let deleted = client.write(sql, &[target.tenant(), target.id(), &id]).await?;
        match deleted {
            0 => Err(schedule_not_found(id)),
            _ => Ok(()),
        }
    }

    /// Records that a manager is available for the due schedules, and lists those that do not belong to the
    /// `excluded` tenants, oldest first. Maintenance mode and a hold list nothing, and so count as an outage.
    ///
    /// Schedules with the same time have a random order, so that several managers rarely work on the same one.
    pub async fn schedules_poll(&self, excluded: &[TenantName]) -> Result<Vec<BacklogEntry>, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        // `seen_at` follows the oldest due schedule, so an old occurrence that a snapshot brings back is still late.
        let record = format!(
            "UPDATE health.schedule_backlog b SET polled_at = now(),
                seen_at = CASE WHEN {HAS_NO_OUTAGE} THEN greatest(b.seen_at, oldest.due) ELSE now() END
            FROM (SELECT min(next_occurrence) AS due FROM execution_schedules WHERE enabled) oldest
            WHERE oldest.due <= now() AND {NO_MAINTENANCE} AND {NO_HOLD}"
        );
        if client.write(&record, &[]).await? == 0 {
            return Ok(Vec::new());
        }
        let list = format!(
            "SELECT s.row_id, s.next_occurrence AS due, d.tenant_name AS tenant, d.id AS deployment, s.id AS schedule
            FROM execution_schedules s JOIN deployments d ON d.row_id = s.deployment_row_id
            WHERE s.enabled AND s.next_occurrence <= now() AND d.tenant_name <> ALL($1)
            ORDER BY starts_with(s.latest_error, '{POSTPONED}') IS TRUE, s.next_occurrence, random()"
        );
        let rows = client.read(&list, &[&excluded]).await?;
        let entry = |row: &Row| from_row! { row => BacklogEntry, row_id, due, tenant, deployment, schedule };
        Ok(rows.iter().map(entry).collect())
    }

    /// Returns the current state of a listed schedule, unless it is no longer due. After an outage, it returns `None`
    /// until the next poll has recorded the outage's end.
    pub async fn schedule_get_due(&self, entry: &BacklogEntry) -> Result<Option<DueOccurrence>, StoreError> {
        let sql = format!(
            "SELECT {SCHEDULE_COLUMNS}, b.seen_at FROM {SCHEDULE_TABLES}, health.schedule_backlog b
            WHERE s.row_id = $1 AND s.enabled AND s.next_occurrence <= now()
                AND {HAS_NO_OUTAGE} AND {NO_MAINTENANCE} AND {NO_HOLD}"
        );
        let Some(row) = self.client().await?.read_opt(&sql, &[&entry.row_id]).await? else {
            return Ok(None);
        };
        let schedule = schedule_from_row(&row)?;
        Ok(Some(
            from_row! { row => DueOccurrence, now, seen_at, schedule: schedule },
        ))
    }

    /// Returns the enabled schedules that have no occurrence in the next minute but may have one later, each with the
    /// database's current time.
    pub async fn schedules_waiting(&self) -> Result<Vec<(StoredSchedule, Timestamp)>, StoreError> {
        let sql = format!(
            "SELECT {SCHEDULE_COLUMNS} FROM {SCHEDULE_TABLES}
            WHERE s.enabled AND (s.next_occurrence <= now() + interval '1 minute') IS NOT TRUE
                AND (s.until <= now()) IS NOT TRUE"
        );
        let rows = self.client().await?.read(&sql, &[]).await?;
        rows.iter()
            .map(|row| Ok((schedule_from_row(row)?, row.get("now"))))
            .collect()
    }

    /// Records why an occurrence cannot start yet. It stays due, but behind all other schedules.
    pub async fn schedule_postpone(&self, schedule: &StoredSchedule, reason: &str) -> Result<(), StoreError> {
        let sql = "UPDATE execution_schedules SET latest_error = $3
            WHERE row_id = $1 AND version = $2 AND latest_error IS DISTINCT FROM $3";
        let error = format!("{POSTPONED}{reason}");
        let client = self.writer(&Bookkeeping).await?;
        client
            .write(sql, &[&schedule.row_id, &schedule.version, &error])
            .await
            .map(drop)
    }

    /// Makes a schedule continue at `next`. The executions that it started for later times no longer count as its
    /// occurrences. Returns `false` if the schedule has changed since it was read.
    pub async fn schedule_rewind(&self, schedule: &StoredSchedule, next: Timestamp) -> Result<bool, StoreError> {
        let sql = "WITH rewound AS (
                UPDATE execution_schedules SET next_occurrence = $3, latest_error = NULL, version = version + 1
                WHERE row_id = $1 AND version = $2 RETURNING row_id),
            detached AS (
                UPDATE executions SET schedule_row_id = NULL, occurrence = NULL
                WHERE schedule_row_id IN (SELECT row_id FROM rewound) AND occurrence >= $3)
            SELECT FROM rewound";
        let client = self.writer(&Bookkeeping).await?;
        Ok(client
            .write_opt(sql, &[&schedule.row_id, &schedule.version, &next])
            .await?
            .is_some())
    }

    /// Applies the outcome of an occurrence and advances the schedule to `next`. Returns `false` if the schedule has
    /// changed since it was read, because another manager handled the occurrence first or a user edited the schedule.
    /// It also returns `false` while the deployment is locked; the occurrence then stays due.
    ///
    /// # Errors
    /// Fails like [`Store::execution_create`]. The schedule is unchanged in that case.
    pub async fn schedule_apply_occurrence(
        &self,
        schedule: &StoredSchedule,
        occurrence: Occurrence<'_>,
        next: Option<Timestamp>,
    ) -> Result<bool, StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        // Waiting for a long request would hold up all other schedules.
        let lock = "SELECT FROM deployments WHERE tenant_name = $1 AND id = $2 FOR NO KEY UPDATE SKIP LOCKED";
        let locked = transaction
            .read_opt(lock, &[&schedule.owner.tenant, &schedule.deployment])
            .await?;
        if locked.is_none() {
            return Ok(false);
        }
        let reason = match occurrence {
            Occurrence::Started(..) => None,
            Occurrence::Missed(reason) => Some(reason),
        };
        let sql = "UPDATE execution_schedules SET next_occurrence = $3, latest_error = $4, version = version + 1
            WHERE row_id = $1 AND version = $2";
        let advanced = transaction
            .write(sql, &[&schedule.row_id, &schedule.version, &next, &reason])
            .await?;
        if advanced == 0 {
            return Ok(false);
        }
        if let Occurrence::Started(at, execution) = occurrence {
            insert_execution(&transaction, execution).await?;
            let sql = "UPDATE executions SET schedule_row_id = $2, occurrence = $3 WHERE id = $1";
            transaction
                .write(sql, &[&execution.id.0, &schedule.row_id, &at])
                .await?;
        }
        transaction.commit().await?;
        Ok(true)
    }
}

fn schedule_not_found(id: &ScheduleId) -> StoreError {
    StoreError::not_found("ExecutionSchedule", id)
}

/// Inserts a schedule for a deployment.
pub(crate) async fn insert_schedule(
    transaction: &Transaction<'_>,
    deployment_row: i64,
    creator: i32,
    id: &ScheduleId,
    spec: &ScheduleSpec,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO execution_schedules (deployment_row_id, id, created_by, workflow_id, parameters,
            execution_arguments, since, until, rule, slip, stop_on_fail, enabled, next_occurrence)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)";
    transaction
        .write(
            sql,
            &[
                &deployment_row,
                &id,
                &creator,
                &spec.workflow,
                &spec.parameters,
                &spec.arguments,
                &spec.since,
                &spec.until,
                &spec.rule,
                &spec.slip,
                &spec.stop_on_fail,
                &spec.enabled,
                &spec.next,
            ],
        )
        .await
        .map(drop)
}

/// Disables the schedule of a failed execution, if it has `stop_on_fail` set.
pub(crate) async fn stop_schedule(transaction: &Transaction<'_>, execution: ExecutionId) -> Result<(), StoreError> {
    let sql = "UPDATE execution_schedules s SET enabled = false,
            latest_error = 'disabled: execution ' || e.id || ' has failed', version = s.version + 1
        FROM executions e WHERE e.id = $1 AND s.row_id = e.schedule_row_id AND s.stop_on_fail AND s.enabled";
    transaction.write(sql, &[&execution.0]).await.map(drop)
}
