//! The remote tasks of management workers, which stay valid for as long as their leases are renewed.

use conclave_types::ExecutionId;
use serde_json::Value;
use uuid::Uuid;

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
        let owner = (claim.id, claim.owner_epoch);
        let store = self.clone();
        let statement = move |tasks| store.clone().create_leases(owner, tasks);
        self.new_leases.run(owner, task.clone(), statement).await
    }

    async fn create_leases(
        self,
        (execution, owner_epoch): (ExecutionId, i64),
        tasks: Vec<TaskOffer>,
    ) -> Result<Vec<TaskLease>, StoreError> {
        // The subqueries hide the number of tasks from the planner, which would otherwise re-plan for every batch. The
        // order prevents a deadlock with the execution's previous owner, and with a renewal.
        let sql = format!(
            "WITH owned AS (SELECT id FROM executions WHERE id = $1 AND owner_epoch = $2),
            created AS (
                INSERT INTO remote_tasks AS t (id, execution_id, worker, taken_by, task, is_resumed, token_hash,
                    renewals)
                SELECT o.id, owned.id, o.worker, o.worker, o.task, o.is_resumed, o.token_hash, 0
                FROM owned, unnest((SELECT $3::uuid[]), (SELECT $4::text[]), (SELECT $5::jsonb[]),
                    (SELECT $6::boolean[]), (SELECT $7::text[])) AS o (id, worker, task, is_resumed, token_hash)
                ORDER BY o.id
                ON CONFLICT (id) DO UPDATE SET renewals = t.renewals + 1 WHERE t.token_hash = excluded.token_hash
                RETURNING token_hash, worker),
            joined AS (
                INSERT INTO directories.leases AS l (deployment, execution_id, token_hash, node)
                SELECT h.deployment, e.id, c.token_hash, c.worker FROM created c, directories.heads h, executions e
                WHERE e.id = $1 AND h.deployment = e.deployment_row_id AND h.holder = c.worker AND {IS_HOLDING_CLAIM}
                ORDER BY c.token_hash FOR SHARE OF h
                ON CONFLICT (token_hash) DO UPDATE SET renewals = l.renewals + 1 RETURNING token_hash)
            SELECT EXISTS (SELECT FROM owned) AS is_owned, ARRAY(SELECT token_hash FROM created) AS created,
                ARRAY(SELECT token_hash FROM joined) AS joined"
        );
        let ids: Vec<Uuid> = tasks.iter().map(|task| task.id.0).collect();
        let workers: Vec<&str> = tasks.iter().map(|task| task.worker.as_str()).collect();
        let contents: Vec<&Value> = tasks.iter().map(|task| &task.task).collect();
        let resumed: Vec<bool> = tasks.iter().map(|task| task.is_resumed).collect();
        let hashes: Vec<&str> = tasks.iter().map(|task| task.token_hash.as_str()).collect();
        let client = self.writer(&Bookkeeping).await?;
        let row = client
            .write_one(
                &sql,
                &[&execution.0, &owner_epoch, &ids, &workers, &contents, &resumed, &hashes],
            )
            .await?;
        if !row.get::<_, bool>("is_owned") {
            return Err(StoreError::Fenced(execution));
        }
        let created: Vec<&str> = row.get("created");
        let joined: Vec<&str> = row.get("joined");
        let lease = |token_hash| match (created.contains(token_hash), joined.contains(token_hash)) {
            (false, _) => TaskLease::Refused,
            (true, false) => TaskLease::TaskOnly,
            (true, true) => TaskLease::WithDirectories,
        };
        Ok(hashes.iter().map(lease).collect())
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
