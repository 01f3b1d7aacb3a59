//! The remote tasks of management workers, which stay valid for as long as their leases are renewed.

use crate::authority::Bookkeeping;
use crate::directories::IS_HOLDING_CLAIM;
use crate::remote_tasks::SHOULD_RUN;
use crate::{ClaimedExecution, Store, StoreError, TaskOffer};

/// The result of creating an operation's task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskLease {
    /// The operation has another task, or must not run.
    Refused,
    /// The task exists, and still needs [`Store::directory_acquire`].
    TaskOnly,
    /// The task exists, and has a lease on the deployment's directories.
    WithDirectories,
}

impl Store {
    /// Records that the owner's own worker runs an operation. The same commit gives it the directories, if their last
    /// lease went to the same node and claim.
    ///
    /// The primary key decides between the old and the new owner of an execution, so the execution is not locked.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn lease_create(&self, claim: &ClaimedExecution, task: &TaskOffer) -> Result<TaskLease, StoreError> {
        let sql = format!(
            "WITH owned AS (SELECT id FROM executions WHERE id = $2 AND owner_epoch = $7),
            created AS (
                INSERT INTO remote_tasks AS t (id, execution_id, worker, taken_by, task, is_resumed, token_hash,
                    renewals)
                SELECT $1, id, $3, $3, $4, $5, $6, 0 FROM owned
                ON CONFLICT (id) DO UPDATE SET renewals = t.renewals + 1 WHERE t.token_hash = $6 RETURNING id),
            joined AS (
                INSERT INTO directories.leases AS l (deployment, execution_id, token_hash, node)
                SELECT h.deployment, e.id, $6, $3 FROM directories.heads h, executions e
                WHERE EXISTS (SELECT FROM created) AND e.id = $2 AND h.deployment = e.deployment_row_id
                    AND h.holder = $3 AND {IS_HOLDING_CLAIM} FOR SHARE OF h
                ON CONFLICT (token_hash) DO UPDATE SET renewals = l.renewals + 1 RETURNING 1)
            SELECT EXISTS (SELECT FROM owned), EXISTS (SELECT FROM created), EXISTS (SELECT FROM joined)"
        );
        let TaskOffer {
            id,
            worker,
            task,
            is_resumed,
            token_hash,
        } = task;
        let client = self.writer(claim).await?;
        let row = client
            .write_one(
                &sql,
                &[
                    &id.0,
                    &claim.id.0,
                    worker,
                    task,
                    is_resumed,
                    token_hash,
                    &claim.owner_epoch,
                ],
            )
            .await?;
        match (row.get(0), row.get(1), row.get(2)) {
            (false, _, _) => Err(StoreError::Fenced(claim.id)),
            (true, false, _) => Ok(TaskLease::Refused),
            (true, true, false) => Ok(TaskLease::TaskOnly),
            (true, true, true) => Ok(TaskLease::WithDirectories),
        }
    }

    /// Takes another manager's offer for this node's worker, under a new token. Returns false if it must not run.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn lease_take(&self, offer_hash: &str, token_hash: &str) -> Result<bool, StoreError> {
        let sql = format!(
            "UPDATE remote_tasks t SET taken_by = worker, token_hash = $2, renewals = coalesce(renewals + 1, 0)
            WHERE token_hash IN ($1, $2) AND reply IS NULL AND {SHOULD_RUN}"
        );
        let taken = self
            .writer(&Bookkeeping)
            .await?
            .write(&sql, &[&offer_hash, &token_hash])
            .await?;
        Ok(taken > 0)
    }

    /// Deletes a task whose operation has not started, so that the owner decides again where it runs.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn lease_abandon(&self, token_hash: &str) -> Result<(), StoreError> {
        let sql = "WITH released AS (DELETE FROM directories.leases WHERE token_hash = $1)
            DELETE FROM remote_tasks WHERE token_hash = $1";
        self.writer(&Bookkeeping)
            .await?
            .write(sql, &[&token_hash])
            .await
            .map(drop)
    }

    /// Renews the leases of the tasks that may continue, and returns their token hashes. Cancelled tasks keep only
    /// their leases on the directories.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn leases_renew(&self, token_hashes: &[String]) -> Result<Vec<String>, StoreError> {
        self.directory_renew(token_hashes).await?;
        let sql = format!(
            "UPDATE remote_tasks SET renewals = renewals + 1 WHERE id IN (SELECT id FROM remote_tasks t
                WHERE token_hash = ANY($1) AND reply IS NULL AND {SHOULD_RUN} ORDER BY id FOR UPDATE)
            RETURNING token_hash"
        );
        let rows = self
            .writer(&Bookkeeping)
            .await?
            .write_rows(&sql, &[&token_hashes])
            .await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}
