//! Snapshot metadata, and the jobs that create and restore snapshots. `dump.rs` and `restore.rs` read and write the
//! snapshot contents.

pub(crate) mod dump;
pub(crate) mod dump_downgrade;
pub(crate) mod restore;

use conclave_model::{SnapshotId, TenantName};
use conclave_types::{EventRecord, ExecutionId, ExecutionStatus};
use serde_json::Value;

use crate::connection::Transaction;
use crate::executions::events::insert_events;
use crate::executions::status;
use crate::schema::identity::NOT_OUTDATED;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, Visibility, WritableCluster, WritableResource, WritableTenant};

/// The workflow names under which clients see snapshot executions.
const CREATE: &str = "create_snapshot";
const RESTORE: &str = "restore_snapshot";

/// A snapshot to register.
#[derive(Debug, Clone)]
pub struct NewSnapshot {
    /// Snapshot ID, unique across all tenants.
    pub id: SnapshotId,
    /// The tenant in which the snapshot was requested.
    pub tenant: WritableTenant,
    /// Visibility among the users who have permission to see snapshots.
    pub visibility: Visibility,
}

/// An execution that creates or restores a snapshot.
#[derive(Debug, Clone)]
pub struct NewSnapshotJob {
    pub execution: ExecutionId,
    /// Row ID of the requesting user.
    pub creator: i32,
    /// Parameters of the request.
    pub parameters: Value,
}

/// The action that a snapshot job performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotTask {
    /// Creates the snapshot.
    Create,
    /// Restores the manager from the snapshot.
    Restore,
}

/// A snapshot execution that this manager has claimed.
#[derive(Debug, Clone, PartialEq)]
pub struct SnapshotJob {
    pub execution: ExecutionId,
    /// The owner epoch, which fences all writes of this job.
    pub owner_epoch: i64,
    pub task: SnapshotTask,
    /// Snapshot ID.
    pub snapshot: String,
    /// Parameters of the request.
    pub parameters: Value,
}

/// SQL condition: execution `e` has started or is about to start.
const IS_ACTIVE: &str = concat!("e.status NOT IN ", inactive!());

async fn insert_job(
    transaction: &Transaction<'_>,
    job: &NewSnapshotJob,
    workflow: &str,
    tenant: &TenantName,
) -> Result<(), StoreError> {
    let sql =
        "INSERT INTO executions (id, tenant_name, workflow_id, parameters, status, created_by, is_system_workflow)
        VALUES ($1, $2, $3, $4, 'pending', $5, true)";
    transaction
        .write(
            sql,
            &[&job.execution.0, &tenant, &workflow, &job.parameters, &job.creator],
        )
        .await
        .map(drop)
}

impl SnapshotTask {
    /// Returns the workflow name that clients see.
    #[must_use]
    pub fn workflow(self) -> &'static str {
        match self {
            Self::Create => CREATE,
            Self::Restore => RESTORE,
        }
    }
}

impl Store {
    /// Registers a snapshot that `job` will create or, without a job, one whose archive is being uploaded.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the ID is taken.
    pub async fn snapshot_create(&self, new: &NewSnapshot, job: Option<&NewSnapshotJob>) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        let execution = job.map(|job| job.execution.0);
        let sql = "INSERT INTO snapshots (id, tenant_name, visibility, created_by, status, execution_id)
            VALUES ($1, $2, $3, $4, 'creating', $5) ON CONFLICT DO NOTHING";
        let visibility = new.visibility.as_str();
        let inserted = transaction
            .write(
                sql,
                &[
                    &new.id,
                    new.tenant.name(),
                    &visibility,
                    &new.tenant.reader().user,
                    &execution,
                ],
            )
            .await?;
        if inserted == 0 {
            return Err(StoreError::Conflict(format!(
                "Snapshot with id={} already exists",
                new.id
            )));
        }
        if let Some(job) = job {
            insert_job(&transaction, job, CREATE, new.tenant.name()).await?;
        }
        transaction.commit().await
    }

    /// Marks a snapshot as uploaded.
    pub async fn snapshot_upload_finish(&self, new: &NewSnapshot) -> Result<(), StoreError> {
        let sql = "UPDATE snapshots SET status = 'uploaded' WHERE id = $1";
        self.writer(&new.tenant).await?.write(sql, &[&new.id]).await.map(drop)
    }

    /// Sets the status and error message of a snapshot.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the snapshot does not exist.
    pub async fn snapshot_update(
        &self,
        target: &WritableResource<SnapshotId>,
        status: &str,
        error: &str,
    ) -> Result<(), StoreError> {
        let client = self.writer(target).await?;
        let sql = "UPDATE snapshots SET status = $2, error = $3 WHERE id = $1";
        let changed = client.write(sql, &[&target.id(), &status, &error]).await?;
        match changed {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }

    /// Deletes a snapshot's row. Its files are not deleted here.
    ///
    /// # Errors
    /// [`StoreError::InUse`] while the snapshot is being created or restored; [`StoreError::NotFound`] if it does not
    /// exist.
    pub async fn snapshot_delete(&self, target: &WritableResource<SnapshotId>) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let lock = "SELECT FROM snapshots WHERE id = $1 FOR UPDATE";
        transaction.read(lock, &[&target.id()]).await?;
        let user = format!(
            "SELECT min(e.id::text || ' (' || e.workflow_id || ')') FROM executions e
            WHERE e.is_system_workflow AND {IS_ACTIVE} AND (e.id = (SELECT execution_id FROM snapshots WHERE id = $1)
                OR e.id = (SELECT execution_id FROM restoration WHERE snapshot_id = $1))"
        );
        let execution: Option<String> = transaction.read_one(&user, &[&target.id()]).await?.get(0);
        if let Some(execution) = execution {
            return Err(StoreError::InUse(format!(
                "Snapshot `{}` is in use by execution {execution}: wait for it to finish, or cancel it",
                target.id()
            )));
        }
        match transaction
            .write("DELETE FROM snapshots WHERE id = $1", &[&target.id()])
            .await?
        {
            0 => Err(target.not_found()),
            _ => transaction.commit().await,
        }
    }

    /// Requests the restore of a snapshot. From then on, the manager is closed to other work.
    ///
    /// # Errors
    /// [`StoreError::Illegal`], with the reason, if the snapshot cannot be restored now.
    pub async fn snapshot_restore(
        &self,
        cluster: &WritableCluster,
        id: &SnapshotId,
        force: bool,
        job: &NewSnapshotJob,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(cluster).await?;
        let transaction = client.transaction().await?;
        let find = "SELECT tenant_name, status FROM snapshots WHERE id = $1 FOR UPDATE";
        let found = transaction.read_opt(find, &[&id]).await?;
        let found = found.ok_or_else(|| StoreError::not_found("Snapshot", id))?;
        let tenant: TenantName = found.get(0);
        let status: String = found.get(1);
        match status.as_str() {
            "failed" => return Err(StoreError::Illegal("Failed snapshot cannot be restored".into())),
            "creating" => {
                return Err(StoreError::Illegal(format!(
                    "Snapshot `{id}` is still being created: wait until it has finished"
                )));
            }
            _ => {}
        }
        let sql = format!(
            "SELECT EXISTS (SELECT FROM blueprints) OR EXISTS (SELECT FROM secrets)
                    OR EXISTS (SELECT FROM secrets_providers),
                (SELECT string_agg(e.id::text || ' (' || e.workflow_id || ')', ', ')
                FROM executions e WHERE {IS_ACTIVE})"
        );
        let state = transaction.read_one(&sql, &[]).await?;
        let has_data: bool = state.get(0);
        let active: Option<String> = state.get(1);
        if let Some(active) = active {
            return Err(StoreError::Illegal(format!(
                "A snapshot cannot be restored while executions are running. Wait for these or cancel them: {active}"
            )));
        }
        if has_data && !force {
            return Err(StoreError::Illegal(
                "Snapshot restoration on a non-empty manager is not permitted. Pass the --force flag to force the \
                 restore and delete existing data from the manager"
                    .into(),
            ));
        }
        insert_job(&transaction, job, RESTORE, &tenant).await?;
        let start_restore_sql = "INSERT INTO restoration (snapshot_id, execution_id) VALUES ($1, $2)";
        let started = transaction.execute(start_restore_sql, &[&id, &job.execution.0]).await;
        started.map_err(|error| match StoreError::from_write(error) {
            StoreError::Conflict(_) => StoreError::Illegal("A snapshot is already being restored".into()),
            other => other,
        })?;
        transaction.commit().await
    }

    /// Returns whether a snapshot is being restored.
    pub async fn is_restoring(&self) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT EXISTS (SELECT FROM restoration)";
        Ok(client.read_one(sql, &[]).await?.get(0))
    }

    /// Claims for `owner` the oldest active snapshot job that none of the `excluded_owners` owns, if there is one.
    pub async fn snapshot_job_claim(
        &self,
        owner: &str,
        excluded_owners: &[String],
    ) -> Result<Option<SnapshotJob>, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let sql = format!(
            "UPDATE executions x SET owner = $1, owner_epoch = owner_epoch + 1,
                started_at = coalesce(started_at, now()),
                status = CASE status WHEN 'pending' THEN 'started' ELSE status END
            WHERE x.id = (SELECT e.id FROM executions e WHERE {IS_ACTIVE} AND e.is_system_workflow
                AND e.workflow_id IN ('{CREATE}', '{RESTORE}') AND (e.owner IS NULL OR NOT e.owner = ANY($2))
                AND {NOT_OUTDATED}
                ORDER BY e.created_at, e.id LIMIT 1 FOR UPDATE SKIP LOCKED)
            RETURNING x.id, x.owner_epoch, x.parameters, coalesce(x.parameters ->> 'snapshot_id', '') AS snapshot,
                x.workflow_id"
        );
        let row = client.write_opt(&sql, &[&owner, &excluded_owners]).await?;
        Ok(row.map(|row| {
            from_row! { row => SnapshotJob,
                owner_epoch, parameters, snapshot, execution: ExecutionId(row.get("id")),
                task: if row.get::<_, &str>("workflow_id") == RESTORE { SnapshotTask::Restore } else {
                SnapshotTask::Create }
            }
        }))
    }

    /// Returns the status of the job's execution, if this manager still owns it.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn snapshot_job_status(&self, job: &SnapshotJob) -> Result<ExecutionStatus, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT status FROM executions WHERE id = $1 AND owner_epoch = $2";
        let row = client.read_opt(sql, &[&job.execution.0, &job.owner_epoch]).await?;
        status(row.ok_or(StoreError::Fenced(job.execution))?.get(0))
    }

    /// Returns whether the database already contains the data of the snapshot that `job` restores.
    pub async fn snapshot_is_loaded(&self, job: &SnapshotJob) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT coalesce(bool_or(is_loaded), false) FROM restoration WHERE execution_id = $1";
        let row = client.read_one(sql, &[&job.execution.0]).await?;
        Ok(row.get(0))
    }

    /// Returns whether the job's snapshot was created by this cluster, and not uploaded.
    pub async fn snapshot_was_created_here(&self, job: &SnapshotJob) -> Result<bool, StoreError> {
        let sql = "SELECT EXISTS (SELECT FROM snapshots WHERE id = $1 AND status = 'created')";
        Ok(self.client().await?.read_one(sql, &[&job.snapshot]).await?.get(0))
    }

    /// Ends a snapshot job and, after a restore, reopens the manager to other work.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn snapshot_job_end(
        &self,
        job: &SnapshotJob,
        to: ExecutionStatus,
        error: Option<&str>,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.writer(job).await?;
        let transaction = client.transaction().await?;
        let end = "UPDATE executions SET status = $3, error = $4, ended_at = now(), owner = NULL
            WHERE id = $1 AND owner_epoch = $2";
        let ended = transaction
            .write(end, &[&job.execution.0, &job.owner_epoch, &to.as_str(), &error])
            .await?;
        if ended == 0 {
            return Err(StoreError::Fenced(job.execution));
        }
        let is_created = to == ExecutionStatus::Terminated;
        let update_snapshot_sql =
            "UPDATE snapshots SET status = CASE WHEN $2 THEN 'created' ELSE 'failed' END, error = coalesce($3, '')
            WHERE execution_id = $1 AND status = 'creating'";
        transaction
            .write(update_snapshot_sql, &[&job.execution.0, &is_created, &error])
            .await?;
        let end_restore_sql = "DELETE FROM restoration WHERE execution_id = $1";
        transaction.write(end_restore_sql, &[&job.execution.0]).await?;
        insert_events(&transaction, events).await?;
        transaction.commit().await
    }
}
