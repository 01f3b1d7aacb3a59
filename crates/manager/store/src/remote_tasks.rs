//! Attempts at operations that an agent or another manager runs: offered by the execution's owner, taken once, replied to once.

use conclave_types::{ExecutionId, OperationId};
use serde_json::Value;
use tokio_postgres::types::ToSql;

use crate::journal::fence;
use crate::{ClaimedExecution, Store, StoreError};

/// What the owner of an execution wants of a worker.
#[derive(Debug, Clone, PartialEq)]
pub struct Offer {
    /// The operation.
    pub id: OperationId,
    /// An agent's queue, or a manager's name.
    pub worker: String,
    /// What is to be run; its functions are not evaluated.
    pub task: Value,
    /// Whether an earlier run was interrupted.
    pub is_resumed: bool,
    /// Of the token by which it is taken, and which stands for the execution's until the reply.
    pub token_hash: String,
}

/// An offer, and what has become of it.
#[derive(Debug, Clone, PartialEq)]
pub struct RemoteTask {
    /// The latest.
    pub offer: Offer,
    /// What it is a part of.
    pub execution: ExecutionId,
    /// The life of the worker that runs it.
    pub taken_by: Option<String>,
    /// False when it is cancelled, or its execution has ended.
    pub is_wanted: bool,
    /// How it has ended.
    pub reply: Option<String>,
}

const WANTED: &str = "NOT t.is_cancelled AND EXISTS (
    SELECT FROM executions e WHERE e.id = t.execution_id AND e.status NOT IN ('terminated', 'failed', 'cancelled'))";

impl Store {
    async fn remote_tasks(&self, condition: &str, value: &(dyn ToSql + Sync)) -> Result<Vec<RemoteTask>, StoreError> {
        let sql = format!(
            "SELECT id, worker, task, is_resumed, token_hash, execution_id, taken_by, {WANTED}, reply FROM remote_tasks t WHERE {condition}"
        );
        let rows = self
            .client()
            .await?
            .query(&sql, &[value])
            .await
            .map_err(StoreError::reading)?;
        let task = |row: tokio_postgres::Row| RemoteTask {
            offer: Offer {
                id: OperationId(row.get(0)),
                worker: row.get(1),
                task: row.get(2),
                is_resumed: row.get(3),
                token_hash: row.get(4),
            },
            execution: ExecutionId(row.get(5)),
            taken_by: row.get(6),
            is_wanted: row.get(7),
            reply: row.get(8),
        };
        Ok(rows.into_iter().map(task).collect())
    }

    /// That of an operation.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn remote_task_get(&self, id: OperationId) -> Result<Option<RemoteTask>, StoreError> {
        Ok(self.remote_tasks("id = $1", &id.0).await?.pop())
    }

    /// The one with this token, until it has a reply.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn remote_task_find(&self, token_hash: &str) -> Result<Option<RemoteTask>, StoreError> {
        Ok(self
            .remote_tasks("token_hash = $1 AND reply IS NULL", &token_hash)
            .await?
            .pop())
    }

    /// Returns whether the task with this token is still open, as [`Self::execution_confirm_owned`] does for a claim.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn remote_task_confirm_open(&self, token_hash: &str) -> Result<bool, StoreError> {
        let sql = "SELECT FROM remote_tasks WHERE token_hash = $1 AND reply IS NULL FOR KEY SHARE";
        let locked = self.client().await?.execute(sql, &[&token_hash]).await;
        Ok(locked.map_err(StoreError::reading)? > 0)
    }

    /// Those that a worker has not replied to.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn remote_tasks_open(&self, worker: &str) -> Result<Vec<RemoteTask>, StoreError> {
        self.remote_tasks("worker = $1 AND reply IS NULL", &worker).await
    }

    /// Whether a statement of the owner has changed a row.
    async fn owned(
        &self,
        claim: &ClaimedExecution,
        sql: &str,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<bool, StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        fence(&transaction, claim).await?;
        let changed = transaction.execute(sql, values).await.map_err(StoreError::writing)?;
        transaction.commit().await.map_err(StoreError::writing)?;
        Ok(changed > 0)
    }

    /// Makes an offer, which ends the one before; false when that one has been taken.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn remote_task_offer(&self, claim: &ClaimedExecution, offer: &Offer) -> Result<bool, StoreError> {
        let sql = "INSERT INTO remote_tasks AS t (id, execution_id, worker, task, is_resumed, token_hash) VALUES ($1, $2, $3, $4, $5, $6)
            ON CONFLICT (id) DO UPDATE SET worker = $3, token_hash = $6, is_cancelled = false
            WHERE t.execution_id = $2 AND t.taken_by IS NULL AND t.reply IS NULL";
        self.owned(
            claim,
            sql,
            &[
                &offer.id.0,
                &claim.id.0,
                &offer.worker,
                &offer.task,
                &offer.is_resumed,
                &offer.token_hash,
            ],
        )
        .await
    }

    /// Takes a task from its worker, whose token ends by that; false when its reply is no longer the one that was seen.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn remote_task_withdraw(&self, claim: &ClaimedExecution, task: &RemoteTask) -> Result<bool, StoreError> {
        let sql = "DELETE FROM remote_tasks WHERE id = $1 AND reply IS NOT DISTINCT FROM $2";
        self.owned(claim, sql, &[&task.offer.id.0, &task.reply]).await
    }

    /// Replies in the place of a worker that will not, unless it has taken the task since it was looked at.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn remote_task_give_up(
        &self,
        claim: &ClaimedExecution,
        task: &RemoteTask,
        reply: &str,
    ) -> Result<(), StoreError> {
        let sql =
            "UPDATE remote_tasks SET reply = $3 WHERE id = $1 AND reply IS NULL AND taken_by IS NOT DISTINCT FROM $2";
        self.owned(claim, sql, &[&task.offer.id.0, &task.taken_by, &reply])
            .await
            .map(drop)
    }

    /// Cancels a task if its execution is ending, and says whether it is: an owner that only hands over leaves it running.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn remote_task_cancel(&self, claim: &ClaimedExecution, id: OperationId) -> Result<bool, StoreError> {
        let sql = "UPDATE remote_tasks t SET is_cancelled = true FROM executions e
            WHERE t.id = $1 AND e.id = $2 AND e.id = t.execution_id AND e.status NOT IN ('pending', 'started')";
        self.owned(claim, sql, &[&id.0, &claim.id.0]).await
    }

    /// Takes an offer for one life of its worker; false when it must not be run. Its token is `next` from then on. The same life may ask again.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn remote_task_take(&self, token_hash: &str, next: &str, life: &str) -> Result<bool, StoreError> {
        let sql = format!(
            "UPDATE remote_tasks t SET taken_by = $3, token_hash = $2
            WHERE token_hash IN ($1, $2) AND coalesce(taken_by, $3) = $3 AND reply IS NULL AND {WANTED}"
        );
        let taken = self.client().await?.execute(&sql, &[&token_hash, &next, &life]).await;
        Ok(taken.map_err(StoreError::writing)? > 0)
    }

    /// Stores how a task has ended, and on its operation who has run it. The first reply stays.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn remote_task_reply(&self, worker: &str, token_hash: &str, reply: &str) -> Result<(), StoreError> {
        let sql = "WITH replied AS (UPDATE remote_tasks SET reply = $3 WHERE worker = $1 AND token_hash = $2 AND reply IS NULL RETURNING id)
            UPDATE operations o SET agent_name = a.name, manager_name = CASE WHEN a.name IS NULL THEN $1 ELSE o.manager_name END
            FROM replied LEFT JOIN agents a ON a.queue = $1 WHERE o.id = replied.id";
        let stored = self.client().await?.execute(sql, &[&worker, &token_hash, &reply]).await;
        stored.map(drop).map_err(StoreError::writing)
    }

    /// Removes the tasks of executions that have ended. For a minute killed operations may still store what they have made.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn remote_tasks_clear(&self) -> Result<(), StoreError> {
        let sql = "DELETE FROM remote_tasks t WHERE NOT EXISTS (
            SELECT FROM executions e WHERE e.id = t.execution_id AND coalesce(e.ended_at > now() - interval '1 min', true))";
        self.client()
            .await?
            .execute(sql, &[])
            .await
            .map(drop)
            .map_err(StoreError::writing)
    }
}
