//! The remote tasks of management workers, which stay valid for as long as their leases are renewed.

use conclave_types::ExecutionId;
use serde_json::Value;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::directories::IS_HOLDING_CLAIM;
use crate::executions::remote_tasks::SHOULD_RUN;
use crate::users::authority::Bookkeeping;
use crate::{ClaimedExecution, Store, StoreError, TaskOffer};

/// The `NOTIFY` channel for the names of managers that were killed.
pub(crate) const EXITS_CHANNEL: &str = "conclave_manager_exits";

/// A task that the owner of an execution gives to its own worker.
#[derive(Debug, Clone)]
pub struct NewLease {
    pub task: TaskOffer,
    /// Identifies the worker process that may return the lease; see [`Store::leases_return`].
    pub incarnation: String,
}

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

/// New leases as one array for each column.
pub(crate) struct LeaseColumns<'a> {
    pub(crate) ids: Vec<Uuid>,
    pub(crate) workers: Vec<&'a str>,
    pub(crate) tasks: Vec<&'a Value>,
    pub(crate) resumed: Vec<bool>,
    pub(crate) token_hashes: Vec<&'a str>,
    pub(crate) incarnations: Vec<&'a str>,
}

impl<'a> LeaseColumns<'a> {
    pub(crate) fn new(leases: &'a [NewLease]) -> Self {
        Self {
            ids: leases.iter().map(|lease| lease.task.id.0).collect(),
            workers: leases.iter().map(|lease| lease.task.worker.as_str()).collect(),
            tasks: leases.iter().map(|lease| &lease.task.task).collect(),
            resumed: leases.iter().map(|lease| lease.task.is_resumed).collect(),
            token_hashes: leases.iter().map(|lease| lease.task.token_hash.as_str()).collect(),
            incarnations: leases.iter().map(|lease| lease.incarnation.as_str()).collect(),
        }
    }

    pub(crate) fn parameters(&self) -> [&(dyn ToSql + Sync); 6] {
        [
            &self.ids,
            &self.workers,
            &self.tasks,
            &self.resumed,
            &self.token_hashes,
            &self.incarnations,
        ]
    }
}

/// Returns the result for each lease, from the token hashes in the columns `created` and `joined`.
pub(crate) fn granted_leases(leases: &[NewLease], row: &Row) -> Vec<TaskLease> {
    let created: Vec<&str> = row.get("created");
    let joined: Vec<&str> = row.get("joined");
    let result = |lease: &NewLease| {
        let token_hash = lease.task.token_hash.as_str();
        match (created.contains(&token_hash), joined.contains(&token_hash)) {
            (false, _) => TaskLease::Refused,
            (true, false) => TaskLease::TaskOnly,
            (true, true) => TaskLease::WithDirectories,
        }
    };
    leases.iter().map(result).collect()
}

impl Store {
    /// Records that the owner's own worker runs an operation. The same commit gives it the directories, if their last
    /// lease went to the same node and claim.
    ///
    /// The primary key decides between the old and the new owner of an execution, so the execution is not locked.
    ///
    /// # Errors
    /// [`StoreError::Fenced`].
    pub async fn lease_create(
        &self,
        claim: &ClaimedExecution,
        task: &TaskOffer,
        incarnation: &str,
    ) -> Result<TaskLease, StoreError> {
        let owner = (claim.id, claim.owner_epoch);
        let store = self.clone();
        let statement = move |tasks| store.clone().create_leases(owner, tasks);
        let lease = NewLease {
            task: task.clone(),
            incarnation: incarnation.to_owned(),
        };
        self.new_leases.run(owner, lease, statement).await
    }

    async fn create_leases(
        self,
        (execution, owner_epoch): (ExecutionId, i64),
        tasks: Vec<NewLease>,
    ) -> Result<Vec<TaskLease>, StoreError> {
        // The subqueries hide the number of tasks from the planner, which would otherwise re-plan for every batch. The
        // order prevents a deadlock with the execution's previous owner, and with a renewal.
        let sql = format!(
            "WITH owned AS (SELECT id FROM executions WHERE id = $1 AND owner_epoch = $2),
            created AS (
                INSERT INTO remote_tasks AS t (id, execution_id, worker, taken_by, task, is_resumed, token_hash,
                    renewals)
                SELECT o.id, owned.id, o.worker, o.taken_by, o.task, o.is_resumed, o.token_hash, 0
                FROM owned, unnest((SELECT $3::uuid[]), (SELECT $4::text[]), (SELECT $5::jsonb[]),
                    (SELECT $6::boolean[]), (SELECT $7::text[]), (SELECT $8::text[]))
                    AS o (id, worker, task, is_resumed, token_hash, taken_by)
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
        let columns = LeaseColumns::new(&tasks);
        let mut parameters: Vec<&(dyn ToSql + Sync)> = vec![&execution.0, &owner_epoch];
        parameters.extend(columns.parameters());
        let client = self.writer(&Bookkeeping).await?;
        let row = client.write_one(&sql, &parameters).await?;
        if !row.get::<_, bool>("is_owned") {
            return Err(StoreError::Fenced(execution));
        }
        Ok(granted_leases(&tasks, &row))
    }

    /// Takes another manager's offer for this node's worker, under a new token. Returns false if it must not run.
    pub async fn lease_take(&self, offer_hash: &str, token_hash: &str, incarnation: &str) -> Result<bool, StoreError> {
        let sql = format!(
            "UPDATE remote_tasks t SET taken_by = $3, token_hash = $2, renewals = coalesce(renewals + 1, 0)
            WHERE token_hash IN ($1, $2) AND reply IS NULL AND {SHOULD_RUN}"
        );
        let taken = self
            .writer(&Bookkeeping)
            .await?
            .write(&sql, &[&offer_hash, &token_hash, &incarnation])
            .await?;
        Ok(taken > 0)
    }

    /// Deletes a task whose operation has not started, so that the owner decides again where it runs.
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
    pub async fn leases_renew(&self, token_hashes: &[String]) -> Result<Vec<String>, StoreError> {
        // The columns of the result lock the tasks before the leases.
        let sql = format!(
            "WITH tasks AS (
                UPDATE remote_tasks SET renewals = renewals + 1 WHERE id = ANY(ARRAY(SELECT id FROM remote_tasks t
                    WHERE token_hash = ANY($1) AND reply IS NULL AND {SHOULD_RUN} ORDER BY id FOR UPDATE))
                RETURNING token_hash),
            leases AS (
                UPDATE directories.leases SET renewals = renewals + 1 WHERE token_hash = ANY(ARRAY(
                    SELECT token_hash FROM directories.leases WHERE token_hash = ANY($1) ORDER BY 1 FOR UPDATE))
                RETURNING 1)
            SELECT ARRAY(SELECT token_hash FROM tasks), (SELECT count(*) FROM leases)"
        );
        let client = self.writer(&Bookkeeping).await?;
        Ok(client.write_one(&sql, &[&token_hashes]).await?.get(0))
    }

    /// Closes with `reply` the tasks that a killed manager has not given to its worker, and notifies the other
    /// managers of its exit. The worker has the tasks with the token hashes `held`, and must accept no others.
    pub async fn leases_return(
        &self,
        node: &str,
        incarnation: &str,
        held: &[String],
        reply: &str,
    ) -> Result<(), StoreError> {
        // The task of a result that a step has recorded stays open.
        let sql = "WITH returned AS (
                UPDATE remote_tasks SET reply = $4 WHERE id = ANY(ARRAY(SELECT id FROM remote_tasks t
                    WHERE worker = $1 AND coalesce(taken_by, $2) = $2 AND reply IS NULL AND token_hash <> ALL($3)
                        AND NOT EXISTS (SELECT FROM operations o WHERE o.id = t.id AND o.ended_at IS NOT NULL)
                    ORDER BY id FOR UPDATE)))
            SELECT pg_notify($5, $1)";
        let client = self.writer(&Bookkeeping).await?;
        client
            .write(sql, &[&node, &incarnation, &held, &reply, &EXITS_CHANNEL])
            .await?;
        Ok(())
    }

    /// Returns the key for a new lease that has no task, such as that of a workflow's code.
    pub fn taskless_lease_key(incarnation: &str) -> String {
        format!("{incarnation}/{}", Uuid::new_v4())
    }

    /// Ends the leases without a task that a killed manager has left. Their processes must have exited.
    pub async fn taskless_leases_return(&self, incarnation: &str) -> Result<(), StoreError> {
        let sql = "SELECT deployment, token_hash FROM directories.leases WHERE starts_with(token_hash, $1 || '/')";
        let rows = self.client().await?.read(sql, &[&incarnation]).await?;
        for row in rows {
            self.directory_release(row.get("deployment"), row.get("token_hash"))
                .await?;
        }
        Ok(())
    }
}
