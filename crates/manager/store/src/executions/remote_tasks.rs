//! Remote tasks: attempts at operations that an agent or another manager runs. The execution's owner offers a task, and
//! a worker takes it once and replies once.

use conclave_types::{ExecutionId, OperationId};
use serde_json::Value;
use tokio_postgres::types::ToSql;

use crate::cluster::hold::HELD_EXECUTIONS;
use crate::executions::execution_ownership::fence;
use crate::users::authority::Bookkeeping;
use crate::{ClaimedExecution, Store, StoreError};

/// A task that the owner of an execution offers to a worker.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskOffer {
    pub id: OperationId,
    /// An agent's queue, or a manager's name.
    pub worker: String,
    /// The task to run, with its intrinsic functions not yet evaluated.
    pub task: Value,
    /// Whether an earlier run was interrupted.
    pub is_resumed: bool,
    /// Hash of the token with which the task is taken. Until the reply, the token also works as the execution's token.
    pub token_hash: String,
}

/// An offered task and its current state.
#[derive(Debug, Clone, PartialEq)]
pub struct RemoteTask {
    /// The latest offer.
    pub offer: TaskOffer,
    /// The execution that the task belongs to.
    pub execution: ExecutionId,
    /// Incarnation ID of the worker that runs the task.
    pub taken_by: Option<String>,
    /// False if the task is cancelled or its execution has ended.
    pub should_run: bool,
    /// The worker's reply, once the task has ended.
    pub reply: Option<String>,
    /// Number of lease renewals, if the task runs in a management worker.
    pub renewals: Option<i64>,
    /// Whether an agent has claimed the task, and no attempt follows it at present.
    pub is_unknown: bool,
    /// Whether a retry or a resume has taken the task over.
    pub is_adopted: bool,
    /// Whether a resume has undone the task's work.
    pub is_superseded: bool,
}

/// Whether an agent may still be running the task `t`, or has a result for it that no attempt has used.
pub(crate) const IS_UNSETTLED: &str = "EXISTS (SELECT FROM agents a WHERE a.queue = t.worker AND a.state <> 'deleted'
    AND (t.is_unknown OR t.reply IS NULL AND t.taken_by = a.life))";

pub(crate) const SHOULD_RUN: &str = concat!(
    "NOT t.is_cancelled AND EXISTS (
    SELECT FROM executions e WHERE e.id = t.execution_id AND e.status NOT IN ",
    ended!(),
    ")"
);

/// Stores the reply `$3` of worker `$1` to the task with the token hash `$2`.
pub(crate) const STORE_REPLY: &str = "WITH replied AS (
        UPDATE remote_tasks SET reply = $3 WHERE worker = $1 AND token_hash = $2 AND reply IS NULL RETURNING id)
    UPDATE operations o SET agent_name = a.name, manager_name = CASE WHEN a.name IS NULL THEN $1 ELSE o.manager_name END
    FROM replied LEFT JOIN agents a ON a.queue = $1 WHERE o.id = replied.id";

impl Store {
    async fn remote_tasks(
        &self,
        condition: &str,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<RemoteTask>, StoreError> {
        let sql = format!(
            "SELECT id, worker, task, is_resumed, token_hash, execution_id, taken_by, {SHOULD_RUN} AS should_run,
                reply, renewals, is_unknown, adopted_by IS NOT NULL AS is_adopted, is_superseded
            FROM remote_tasks t WHERE {condition}"
        );
        let rows = self.client().await?.read(&sql, values).await?;
        let task = |row: tokio_postgres::Row| {
            from_row! { row => RemoteTask,
                taken_by, should_run, reply, renewals, is_unknown, is_adopted, is_superseded,
                execution: ExecutionId(row.get("execution_id")),
                offer: from_row! { row => TaskOffer, worker, task, is_resumed, token_hash, id:
                OperationId(row.get("id")) }
            }
        };
        Ok(rows.into_iter().map(task).collect())
    }

    /// Returns the remote task that an operation has offered or adopted.
    pub async fn remote_task_get(&self, id: OperationId) -> Result<Option<RemoteTask>, StoreError> {
        Ok(self.remote_tasks("id = $1 OR adopted_by = $1", &[&id.0]).await?.pop())
    }

    /// Returns the task with this token, unless it already has a reply.
    pub async fn remote_task_find(&self, token_hash: &str) -> Result<Option<RemoteTask>, StoreError> {
        Ok(self
            .remote_tasks("token_hash = $1 AND reply IS NULL", &[&token_hash])
            .await?
            .pop())
    }

    /// Returns the tasks that an agent or manager has not replied to, except those that have a lease, and the
    /// offers of held executions.
    pub async fn remote_tasks_open(&self, worker: &str) -> Result<Vec<RemoteTask>, StoreError> {
        let condition = format!(
            "worker = $1 AND reply IS NULL AND renewals IS NULL
            AND (taken_by IS NOT NULL OR execution_id NOT IN {HELD_EXECUTIONS})"
        );
        self.remote_tasks(&condition, &[&worker]).await
    }

    /// Returns the tasks of a node instance that an agent has claimed and not replied to.
    pub async fn remote_tasks_claimed(&self, queue: &str, instance: &str) -> Result<Vec<RemoteTask>, StoreError> {
        let condition = "worker = $1 AND reply IS NULL AND renewals IS NULL AND taken_by IS NOT NULL
            AND task ->> 'instance' = $2 ORDER BY id";
        self.remote_tasks(condition, &[&queue, &instance]).await
    }

    /// Leaves the task of a silent agent for the next attempt to adopt. Returns false if the agent has replied.
    pub async fn remote_task_mark_unknown(
        &self,
        claim: &ClaimedExecution,
        task: &RemoteTask,
    ) -> Result<bool, StoreError> {
        let sql = "UPDATE remote_tasks SET is_unknown = true WHERE id = $1 AND reply IS NULL";
        self.execute_fenced(claim, sql, &[&task.offer.id.0]).await
    }

    /// Lets the attempt `id` adopt the unknown task of its previous attempt, and returns whether there was one.
    ///
    /// A resumed attempt keeps its ID, and a retry names the previous one. The retry of a plugin workflow does not, but
    /// differs from it only in its number. A resumed install may have run a cleanup that `precedes` the attempt.
    pub async fn remote_task_adopt(
        &self,
        claim: &ClaimedExecution,
        id: OperationId,
        task: &Value,
    ) -> Result<bool, StoreError> {
        let sql = "UPDATE remote_tasks SET is_unknown = false, adopted_by = $2, task = $3,
                is_superseded = is_superseded OR EXISTS (
                    SELECT FROM operations own JOIN operations cleanup USING (tasks_graph_id)
                    WHERE own.id = $2 AND cleanup.parameters ->> 'precedes' = own.id::text)
            WHERE id = (SELECT t.id FROM remote_tasks t WHERE t.execution_id = $1 AND t.is_unknown
                AND (coalesce(t.adopted_by, t.id) IN ($2::uuid, ($3::jsonb ->> 'retried_task')::uuid)
                    OR t.task || jsonb_build_object('retry_number', (t.task ->> 'retry_number')::bigint + 1) = $3)
                AND NOT EXISTS (SELECT FROM remote_tasks held
                    WHERE (held.id = $2 OR held.adopted_by = $2) AND held.id <> t.id)
                LIMIT 1)";
        self.execute_fenced(claim, sql, &[&claim.id.0, &id.0, task]).await
    }

    /// Runs a statement under the owner's fence, and returns whether it changed a row.
    async fn execute_fenced(
        &self,
        claim: &ClaimedExecution,
        sql: &str,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<bool, StoreError> {
        let mut client = self.writer(claim).await?;
        let transaction = client.transaction().await?;
        fence(&transaction, claim).await?;
        let changed = transaction.write(sql, values).await?;
        transaction.commit().await?;
        Ok(changed > 0)
    }

    /// Offers a task, replacing any previous offer. Returns false if the previous offer has already been taken.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn remote_task_offer(&self, claim: &ClaimedExecution, offer: &TaskOffer) -> Result<bool, StoreError> {
        let sql = "INSERT INTO remote_tasks AS t (id, execution_id, worker, task, is_resumed, token_hash)
            VALUES ($1, $2, $3, $4, $5, $6)
            ON CONFLICT (id) DO UPDATE SET worker = $3, token_hash = $6, is_cancelled = false
            WHERE t.execution_id = $2 AND t.taken_by IS NULL AND t.reply IS NULL";
        self.execute_fenced(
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

    /// Withdraws a task from its worker, which invalidates its token. Returns false if the reply or lease has changed
    /// since `task` was read.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn remote_task_withdraw(&self, claim: &ClaimedExecution, task: &RemoteTask) -> Result<bool, StoreError> {
        let sql = "DELETE FROM remote_tasks
            WHERE id = $1 AND reply IS NOT DISTINCT FROM $2 AND renewals IS NOT DISTINCT FROM $3";
        self.execute_fenced(claim, sql, &[&task.offer.id.0, &task.reply, &task.renewals])
            .await
    }

    /// Stores a reply on behalf of a worker that will not send one, unless the worker has taken the task since `task`
    /// was read.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn remote_task_give_up(
        &self,
        claim: &ClaimedExecution,
        task: &RemoteTask,
        reply: &str,
    ) -> Result<(), StoreError> {
        let sql =
            "UPDATE remote_tasks SET reply = $3 WHERE id = $1 AND reply IS NULL AND taken_by IS NOT DISTINCT FROM $2";
        self.execute_fenced(claim, sql, &[&task.offer.id.0, &task.taken_by, &reply])
            .await
            .map(drop)
    }

    /// Cancels a task if its execution is stopping, and returns whether it did. An owner that is only handing the
    /// execution over leaves the task running.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if another manager now owns the execution.
    pub async fn remote_task_cancel(&self, claim: &ClaimedExecution, id: OperationId) -> Result<bool, StoreError> {
        let sql = "UPDATE remote_tasks t SET is_cancelled = true FROM executions e
            WHERE (t.id = $1 OR t.adopted_by = $1) AND e.id = $2 AND e.id = t.execution_id
                AND e.status NOT IN ('pending', 'started')";
        self.execute_fenced(claim, sql, &[&id.0, &claim.id.0]).await
    }

    /// Takes an offered task for one incarnation of its worker, and changes its token hash to `next_token_hash`.
    /// Returns false if the task must not run, or if another incarnation holds the agent's session. The same
    /// incarnation may repeat the call.
    pub async fn remote_task_take(
        &self,
        token_hash: &str,
        next_token_hash: &str,
        incarnation: &str,
    ) -> Result<bool, StoreError> {
        let sql = format!(
            "UPDATE remote_tasks t SET taken_by = $3, token_hash = $2
            WHERE token_hash IN ($1, $2) AND coalesce(taken_by, $3) = $3 AND reply IS NULL AND {SHOULD_RUN}
                AND NOT EXISTS (SELECT FROM agents a WHERE a.queue = t.worker AND a.life <> $3)"
        );
        let taken = self
            .writer(&Bookkeeping)
            .await?
            .write(&sql, &[&token_hash, &next_token_hash, &incarnation])
            .await?;
        Ok(taken > 0)
    }

    /// Stores a task's reply, and records on its operation which worker ran it. Only the first reply is kept.
    pub async fn remote_task_reply(&self, worker: &str, token_hash: &str, reply: &str) -> Result<(), StoreError> {
        self.writer(&Bookkeeping)
            .await?
            .write(STORE_REPLY, &[&worker, &token_hash, &reply])
            .await
            .map(drop)
    }

    /// Deletes the tasks of executions that ended more than a minute ago. The delay lets killed operations still store
    /// what they have created. An agent's unsettled task stays for as long as it may be running or be resumed.
    pub async fn remote_tasks_clear(&self) -> Result<(), StoreError> {
        let sql = format!(
            "DELETE FROM remote_tasks t WHERE NOT EXISTS (
            SELECT FROM executions e WHERE e.id = t.execution_id
                AND (coalesce(e.ended_at > (SELECT health.trusted_now()) - interval '1 min', true)
                    OR {IS_UNSETTLED} AND (t.reply IS NULL OR e.status <> 'terminated')))"
        );
        self.writer(&Bookkeeping).await?.write(&sql, &[]).await.map(drop)
    }
}
