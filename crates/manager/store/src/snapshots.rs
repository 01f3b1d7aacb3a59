//! Snapshots: which there are, and who makes or restores one. What is in them is read and written in `record_read.rs` and `record_load.rs`.

use conclave_types::{EventRecord, ExecutionId, ExecutionStatus};
use serde_json::Value;

use crate::connection::Transaction;
use crate::events::insert_events;
use crate::executions::status;
use crate::{Own, Store, StoreError, Visibility};

/// The workflows that clients know these executions by.
const CREATE: &str = "create_snapshot";
const RESTORE: &str = "restore_snapshot";

/// A snapshot to remember.
#[derive(Debug, Clone)]
pub struct NewSnapshot {
    /// Its id, unique in the manager.
    pub id: String,
    /// The tenant that it was asked for in.
    pub tenant: String,
    /// Who sees it, of those who may.
    pub visibility: Visibility,
    /// Name of the user that it belongs to.
    pub creator: String,
}

/// An execution that makes or restores a snapshot.
#[derive(Debug, Clone)]
pub struct NewSnapshotJob {
    /// Its id.
    pub execution: ExecutionId,
    /// The user's row.
    pub creator: i32,
    /// What was asked for.
    pub parameters: Value,
}

/// What is done with a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotTask {
    /// It is made.
    Create,
    /// The manager gets what is in it.
    Restore,
}

/// An execution of that kind which this manager owns from now on.
#[derive(Debug, Clone, PartialEq)]
pub struct SnapshotJob {
    /// The execution.
    pub execution: ExecutionId,
    /// The epoch to write under.
    pub owner_epoch: i64,
    /// What is to be done.
    pub task: SnapshotTask,
    /// With which snapshot.
    pub snapshot: String,
    /// What was asked for.
    pub parameters: Value,
}

/// Whether the execution `e` has begun, or is to begin at once.
const ACTIVE: &str = "e.status NOT IN ('terminated', 'failed', 'cancelled', 'queued', 'scheduled')";

async fn insert_job(
    transaction: &Transaction<'_>,
    job: &NewSnapshotJob,
    workflow: &str,
    tenant: &str,
) -> Result<(), StoreError> {
    let sql =
        "INSERT INTO executions (id, tenant_name, workflow_id, parameters, status, created_by, is_system_workflow)
        VALUES ($1, $2, $3, $4, 'pending', $5, true)";
    let inserted = transaction
        .execute(
            sql,
            &[&job.execution.0, &tenant, &workflow, &job.parameters, &job.creator],
        )
        .await;
    inserted.map(drop).map_err(StoreError::writing)
}

impl SnapshotTask {
    /// The workflow that clients know it by.
    #[must_use]
    pub fn workflow(self) -> &'static str {
        match self {
            Self::Create => CREATE,
            Self::Restore => RESTORE,
        }
    }
}

impl Store {
    /// Remembers a snapshot: one that `job` is to make, or one whose archive has been uploaded.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the id is taken.
    pub async fn snapshot_create(&self, new: &NewSnapshot, job: Option<&NewSnapshotJob>) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let execution = job.map(|job| job.execution.0);
        let sql = "INSERT INTO snapshots (id, tenant_name, visibility, created_by, status, execution_id)
            VALUES ($1, $2, $3, $4, CASE WHEN $5::uuid IS NULL THEN 'uploaded' ELSE 'creating' END, $5) ON CONFLICT DO NOTHING";
        let visibility = new.visibility.as_str();
        let made = transaction
            .execute(sql, &[&new.id, &new.tenant, &visibility, &new.creator, &execution])
            .await
            .map_err(StoreError::writing)?;
        if made == 0 {
            return Err(StoreError::Conflict(format!(
                "Snapshot with id={} already exists",
                new.id
            )));
        }
        if let Some(job) = job {
            insert_job(&transaction, job, CREATE, &new.tenant).await?;
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Whether there is a snapshot of this id, in any tenant.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn snapshot_exists(&self, id: &str) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT EXISTS (SELECT FROM snapshots WHERE id = $1)";
        let row = client.query_one(sql, &[&id]).await.map_err(StoreError::reading)?;
        Ok(row.get(0))
    }

    /// Sets what is said of a snapshot.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn snapshot_update(&self, own: &Own, status: &str, error: &str) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "UPDATE snapshots SET status = $2, error = $3 WHERE id = $1";
        let changed = client.execute(sql, &[&own.id(), &status, &error]).await;
        match changed.map_err(StoreError::writing)? {
            0 => Err(own.unknown()),
            _ => Ok(()),
        }
    }

    /// Forgets a snapshot. Its files are somebody else's matter.
    ///
    /// # Errors
    /// [`StoreError::InUse`] while it is made or restored, [`StoreError::NotFound`].
    pub async fn snapshot_delete(&self, own: &Own) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "WITH used AS (SELECT e.id, e.workflow_id FROM executions e WHERE e.is_system_workflow AND {ACTIVE}
                    AND (e.id = (SELECT execution_id FROM snapshots WHERE id = $1)
                        OR e.id = (SELECT execution_id FROM restoration WHERE snapshot_id = $1))),
                gone AS (DELETE FROM snapshots WHERE id = $1 AND NOT EXISTS (SELECT FROM used) RETURNING id)
            SELECT (SELECT count(*) FROM gone), (SELECT min(id::text || ' (' || workflow_id || ')') FROM used)"
        );
        let row = client
            .query_one(&sql, &[&own.id()])
            .await
            .map_err(StoreError::writing)?;
        let (gone, used): (i64, Option<String>) = (row.get(0), row.get(1));
        match used {
            Some(execution) => Err(StoreError::InUse(format!(
                "Snapshot `{}` is in use by execution {execution}: wait for it to finish, or cancel it",
                own.id()
            ))),
            None if gone == 0 => Err(own.unknown()),
            None => Ok(()),
        }
    }

    /// Orders that a snapshot is restored: from now on nobody else works with the manager.
    ///
    /// # Errors
    /// [`StoreError::Illegal`] when the snapshot cannot be restored now; says why.
    pub async fn snapshot_restore(&self, id: &str, force: bool, job: &NewSnapshotJob) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let find = "SELECT tenant_name, status FROM snapshots WHERE id = $1 FOR UPDATE";
        let found = transaction.query_opt(find, &[&id]).await.map_err(StoreError::reading)?;
        let found = found.ok_or_else(|| StoreError::unknown("Snapshot", id))?;
        let (tenant, status): (String, String) = (found.get(0), found.get(1));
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
            "SELECT EXISTS (SELECT FROM blueprints), (SELECT string_agg(e.id::text || ' (' || e.workflow_id || ')', ', ')
                FROM executions e WHERE {ACTIVE})"
        );
        let state = transaction.query_one(&sql, &[]).await.map_err(StoreError::reading)?;
        let (has_blueprints, active): (bool, Option<String>) = (state.get(0), state.get(1));
        if let Some(active) = active {
            return Err(StoreError::Illegal(format!(
                "A snapshot cannot be restored while executions are running. Wait for these or cancel them: {active}"
            )));
        }
        if has_blueprints && !force {
            return Err(StoreError::Illegal(
                "Snapshot restoration on a non-empty manager is not permitted. Pass the --force flag to force the restore and \
                 delete existing data from the manager"
                    .into(),
            ));
        }
        insert_job(&transaction, job, RESTORE, &tenant).await?;
        let close = "INSERT INTO restoration (snapshot_id, execution_id) VALUES ($1, $2)";
        let closed = transaction.execute(close, &[&id, &job.execution.0]).await;
        closed.map_err(|error| match StoreError::writing(error) {
            StoreError::Conflict(_) => StoreError::Illegal("A snapshot is already being restored".into()),
            other => other,
        })?;
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Whether a snapshot is being restored.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn is_restoring(&self) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT EXISTS (SELECT FROM restoration)";
        Ok(client.query_one(sql, &[]).await.map_err(StoreError::reading)?.get(0))
    }

    /// Makes `me` the owner of something that is to be done with a snapshot and that none of the managers `others` does, if there is such.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn snapshot_job_claim(&self, me: &str, others: &[String]) -> Result<Option<SnapshotJob>, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "UPDATE executions x SET owner = $1, owner_epoch = owner_epoch + 1, started_at = coalesce(started_at, now()),
                status = CASE status WHEN 'pending' THEN 'started' ELSE status END
            WHERE x.id = (SELECT e.id FROM executions e WHERE {ACTIVE} AND e.is_system_workflow
                AND e.workflow_id IN ('{CREATE}', '{RESTORE}') AND (e.owner IS NULL OR NOT e.owner = ANY($2))
                ORDER BY e.created_at, e.id LIMIT 1 FOR UPDATE SKIP LOCKED)
            RETURNING x.id, x.owner_epoch, x.parameters, x.parameters ->> 'snapshot_id',
                x.workflow_id"
        );
        let row = client
            .query_opt(&sql, &[&me, &others])
            .await
            .map_err(StoreError::writing)?;
        Ok(row.map(|row| SnapshotJob {
            execution: ExecutionId(row.get(0)),
            owner_epoch: row.get(1),
            parameters: row.get(2),
            snapshot: row.get::<_, Option<String>>(3).unwrap_or_default(),
            task: match row.get(4) {
                RESTORE => SnapshotTask::Restore,
                _ => SnapshotTask::Create,
            },
        }))
    }

    /// The status of its execution, if this manager still owns it.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn snapshot_job_status(&self, job: &SnapshotJob) -> Result<ExecutionStatus, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT status FROM executions WHERE id = $1 AND owner_epoch = $2";
        let row = client.query_opt(sql, &[&job.execution.0, &job.owner_epoch]).await;
        let row = row.map_err(StoreError::reading)?;
        status(row.ok_or(StoreError::Fenced(job.execution))?.get(0))
    }

    /// Whether the record is that of the snapshot which `job` restores.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn snapshot_is_loaded(&self, job: &SnapshotJob) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let sql = "SELECT coalesce(bool_or(is_loaded), false) FROM restoration WHERE execution_id = $1";
        let row = client.query_one(sql, &[&job.execution.0]).await;
        Ok(row.map_err(StoreError::reading)?.get(0))
    }

    /// Ends what was done with a snapshot, and lets everybody work with the manager again.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn snapshot_job_end(
        &self,
        job: &SnapshotJob,
        to: ExecutionStatus,
        error: Option<&str>,
        events: &[EventRecord],
    ) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let end = "UPDATE executions SET status = $3, error = $4, ended_at = now(), owner = NULL
            WHERE id = $1 AND owner_epoch = $2";
        let ended = transaction
            .execute(end, &[&job.execution.0, &job.owner_epoch, &to.as_str(), &error])
            .await
            .map_err(StoreError::writing)?;
        if ended == 0 {
            return Err(StoreError::Fenced(job.execution));
        }
        let is_made = to == ExecutionStatus::Terminated;
        let made =
            "UPDATE snapshots SET status = CASE WHEN $2 THEN 'created' ELSE 'failed' END, error = coalesce($3, '')
            WHERE execution_id = $1 AND status = 'creating'";
        transaction
            .execute(made, &[&job.execution.0, &is_made, &error])
            .await
            .map_err(StoreError::writing)?;
        let open = "DELETE FROM restoration WHERE execution_id = $1";
        transaction
            .execute(open, &[&job.execution.0])
            .await
            .map_err(StoreError::writing)?;
        insert_events(&transaction, events).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}
