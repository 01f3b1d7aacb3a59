//! The remote tasks of management workers, which stay valid for as long as their leases are renewed.

use crate::authority::Bookkeeping;
use crate::remote_tasks::SHOULD_RUN;
use crate::{ClaimedExecution, Store, StoreError, TaskOffer};

impl Store {
    /// Records that the owner's own worker runs an operation. Returns false if the operation already has another task.
    ///
    /// The primary key decides between the old and the new owner of an execution, so the execution is not locked.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn lease_create(&self, claim: &ClaimedExecution, task: &TaskOffer) -> Result<bool, StoreError> {
        let sql = "WITH owned AS (SELECT id FROM executions WHERE id = $2 AND owner_epoch = $7),
            created AS (
                INSERT INTO remote_tasks AS t (id, execution_id, worker, taken_by, task, is_resumed, token_hash,
                    renewals)
                SELECT $1, id, $3, $3, $4, $5, $6, 0 FROM owned
                ON CONFLICT (id) DO UPDATE SET renewals = t.renewals + 1 WHERE t.token_hash = $6 RETURNING id)
            SELECT EXISTS (SELECT FROM owned), EXISTS (SELECT FROM created)";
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
                sql,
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
        match row.get(0) {
            true => Ok(row.get(1)),
            false => Err(StoreError::Fenced(claim.id)),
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
