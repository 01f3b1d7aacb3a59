//! The leases that let attempts use a deployment's directories.

use conclave_attempts::{Admission, Applicant, Holder, admit};
use conclave_types::ExecutionId;
use tokio_postgres::Row;

use crate::connection::Transaction;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// Ends the leases with the token hashes `$1`. An attempt without further changes leaves its last checkpoint as its
/// final version. The leases are locked first, in the same order as for a renewal, which prevents a deadlock.
pub(super) const RELEASE: &str = "WITH released AS (
        DELETE FROM directories.leases WHERE token_hash = ANY(ARRAY(
            SELECT token_hash FROM directories.leases
            WHERE token_hash = ANY((SELECT $1::text[])::text[]) ORDER BY 1 FOR UPDATE))
        RETURNING deployment)
    UPDATE directories.versions v SET is_checkpoint = false FROM released JOIN directories.heads h USING (deployment)
    WHERE v.version = h.version AND v.is_checkpoint";

/// Selects the state of execution `$2`, with one row for each lease on deployment `$1` except `$3`. A worker that
/// reaches only managers of version 0.3 renews only its task, so both counters are added.
const SELECT_LEASES: &str = concat!(
    "SELECT e.is_forced, e.status NOT IN ",
    ended!(),
    " AS is_active,
        l.token_hash, l.node, l.renewals + coalesce(t.renewals, 0) AS renewals,
        l.execution_id = e.id AS is_same_execution,
        coalesce(t.is_cancelled, false) OR NOT EXISTS (SELECT FROM executions o WHERE o.id = l.execution_id
            AND o.status NOT IN ",
    ended!(),
    "
            AND o.owner_epoch = coalesce(l.owner_epoch, o.owner_epoch)) AS is_stopping
    FROM executions e LEFT JOIN directories.leases l ON l.deployment = $1 AND l.token_hash <> $3
        LEFT JOIN remote_tasks t ON t.token_hash = l.token_hash
    WHERE e.id = $2"
);

/// SQL condition: the last lease on head `h` went to the current claim of the active execution `e`. If it also went to
/// the same node, no conflicting lease can exist.
pub(crate) const IS_HOLDING_CLAIM: &str = concat!(
    "e.status NOT IN ",
    ended!(),
    " AND h.holder_claim = e.id || ' ' || e.owner_epoch"
);

/// A request for a lease.
#[derive(Debug, Clone, Copy)]
pub struct DirectoryRequest<'a> {
    /// The deployment's row ID.
    pub deployment: i64,
    pub execution: ExecutionId,
    pub token_hash: &'a str,
    pub node: &'a str,
    /// Set if the attempt ends when the execution changes its owner.
    pub owner_epoch: Option<i64>,
    pub is_spread: bool,
}

/// A lease as an observer has read it.
#[derive(Debug, Clone)]
pub struct DirectoryLease {
    pub token_hash: String,
    pub renewals: i64,
}

fn with_lease(rows: &[Row]) -> impl Iterator<Item = &Row> {
    rows.iter()
        .filter(|row| row.get::<_, Option<&str>>("token_hash").is_some())
}

fn decide(request: &DirectoryRequest<'_>, rows: &[Row]) -> Admission {
    let Some(row) = rows.first() else {
        return Admission::Ended;
    };
    let applicant = from_row! { row => Applicant,
        is_active, is_forced, node: request.node, is_spread: request.is_spread
    };
    let holder = |row: &Row| from_row! { row => Holder, node, is_same_execution, is_stopping };
    admit(applicant, &Vec::from_iter(with_lease(rows).map(holder)))
}

/// Locks a lease and its task. Returns the sum of their renewals, or `None` if the lease does not exist.
pub(super) async fn lock(transaction: &Transaction<'_>, token_hash: &str) -> Result<Option<i64>, StoreError> {
    let task = "SELECT coalesce(renewals, 0) FROM remote_tasks WHERE token_hash = $1 FOR UPDATE";
    let task = transaction.read_opt(task, &[&token_hash]).await?;
    let task_renewals: i64 = task.map_or(0, |row| row.get(0));
    let lease = "SELECT renewals + $2 FROM directories.leases WHERE token_hash = $1 FOR UPDATE";
    let lease = transaction.read_opt(lease, &[&token_hash, &task_renewals]).await?;
    Ok(lease.map(|row| row.get(0)))
}

impl Store {
    /// Returns the response that a request would get now, and the leases that exist.
    pub async fn directory_admission(
        &self,
        request: &DirectoryRequest<'_>,
    ) -> Result<(Admission, Vec<DirectoryLease>), StoreError> {
        let DirectoryRequest {
            deployment,
            execution,
            token_hash,
            ..
        } = request;
        let rows = self
            .client()
            .await?
            .read(SELECT_LEASES, &[deployment, &execution.0, token_hash])
            .await?;
        let lease = |row: &Row| from_row! { row => DirectoryLease, token_hash, renewals };
        Ok((decide(request, &rows), with_lease(&rows).map(lease).collect()))
    }

    /// Creates a lease unless another one conflicts with it. Returns whether it did. The call may be repeated.
    pub async fn directory_acquire(&self, request: &DirectoryRequest<'_>) -> Result<bool, StoreError> {
        let DirectoryRequest {
            deployment,
            token_hash,
            node,
            owner_epoch,
            ..
        } = request;
        let execution = &request.execution.0;
        let join_holder = format!(
            "INSERT INTO directories.leases AS l (deployment, execution_id, token_hash, node, owner_epoch)
            SELECT h.deployment, e.id, $3, $4, $5 FROM directories.heads h, executions e
            WHERE h.deployment = $1 AND e.id = $2 AND h.holder = $4 AND {IS_HOLDING_CLAIM} FOR SHARE OF h
            ON CONFLICT (token_hash) DO UPDATE SET renewals = l.renewals + 1"
        );
        let mut client = self.writer(&Bookkeeping).await?;
        if client
            .write(&join_holder, &[deployment, execution, token_hash, node, owner_epoch])
            .await?
            > 0
        {
            return Ok(true);
        }
        let transaction = client.transaction().await?;
        // This locks the head before the leases are read. It is rolled back if they conflict.
        let become_holder = "UPDATE directories.heads h SET holder = $3, holder_claim = e.id || ' ' || e.owner_epoch,
                generation = generation + (coalesce(holder, $3) <> $3)::integer
            FROM executions e WHERE h.deployment = $1 AND e.id = $2";
        transaction.write(become_holder, &[deployment, execution, node]).await?;
        let rows = transaction
            .read(SELECT_LEASES, &[deployment, execution, token_hash])
            .await?;
        if decide(request, &rows) != Admission::Granted
            || transaction
                .write(&join_holder, &[deployment, execution, token_hash, node, owner_epoch])
                .await?
                == 0
        {
            return Ok(false);
        }
        transaction.commit().await?;
        Ok(true)
    }

    /// Records that the commit of a lease waits for disk space. Returns whether the commit must stop waiting: it is
    /// overdue, and its execution has ended or is being cancelled.
    pub async fn directory_report_space_wait(&self, token_hash: &str, is_overdue: bool) -> Result<bool, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let mark_waiting = "UPDATE directories.leases SET is_waiting_for_space = true
            WHERE token_hash = $1 AND NOT is_waiting_for_space";
        client.write(mark_waiting, &[&token_hash]).await?;
        let select_active = "SELECT 1 FROM directories.leases l JOIN executions e ON e.id = l.execution_id
            WHERE l.token_hash = $1 AND e.status IN ('pending', 'started')";
        if !is_overdue || client.read_opt(select_active, &[&token_hash]).await?.is_some() {
            return Ok(false);
        }
        let mark_incomplete = "WITH pruned AS (DELETE FROM directories.incomplete_commits c
                WHERE NOT EXISTS (SELECT FROM directories.heads h WHERE h.deployment = c.deployment))
            INSERT INTO directories.incomplete_commits
            SELECT deployment, node FROM directories.leases WHERE token_hash = $1
            ON CONFLICT (deployment) DO UPDATE SET node = excluded.node";
        client.write(mark_incomplete, &[&token_hash]).await?;
        Ok(true)
    }

    /// Returns and clears the name of the node on which a cancelled commit has left files.
    pub async fn directory_take_incomplete_node(&self, deployment: i64) -> Result<Option<String>, StoreError> {
        let sql = "DELETE FROM directories.incomplete_commits WHERE deployment = $1 RETURNING node";
        let client = self.writer(&Bookkeeping).await?;
        let row = client.write_opt(sql, &[&deployment]).await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Returns whether an operation may be using a deployment's directories.
    pub async fn directory_is_in_use(&self, deployment: i64) -> Result<bool, StoreError> {
        let sql = concat!(
            "SELECT EXISTS (SELECT FROM directories.leases WHERE deployment = $1)
                OR EXISTS (SELECT FROM executions WHERE deployment_row_id = $1
                    AND status NOT IN ('scheduled', 'queued') AND status NOT IN ",
            ended!(),
            ")"
        );
        Ok(self.client().await?.read_one(sql, &[&deployment]).await?.get(0))
    }

    /// Renews leases, and returns how many of them exist.
    pub async fn directory_renew(&self, token_hashes: &[String]) -> Result<usize, StoreError> {
        let sql = "UPDATE directories.leases SET renewals = renewals + 1 WHERE token_hash IN (
            SELECT token_hash FROM directories.leases WHERE token_hash = ANY($1) ORDER BY 1 FOR UPDATE) RETURNING 1";
        Ok(self
            .writer(&Bookkeeping)
            .await?
            .write_rows(sql, &[&token_hashes])
            .await?
            .len())
    }

    /// Ends the lease of an attempt that has no processes and nothing left to store.
    pub async fn directory_release(&self, deployment: i64, token_hash: &str) -> Result<(), StoreError> {
        let store = self.clone();
        let statement = move |token_hashes| store.clone().release_leases(token_hashes);
        let token_hash = token_hash.to_owned();
        self.ended_leases.run(deployment, token_hash, statement).await
    }

    async fn release_leases(self, token_hashes: Vec<String>) -> Result<Vec<()>, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        client.write(RELEASE, &[&token_hashes]).await?;
        Ok(vec![(); token_hashes.len()])
    }

    /// Revokes a lease unless it was renewed since it was read, and closes its task with `reply`.
    pub async fn directory_revoke(&self, lease: &DirectoryLease, reply: &str) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        if lock(&transaction, &lease.token_hash).await? != Some(lease.renewals) {
            return Ok(());
        }
        let close = "UPDATE remote_tasks SET reply = $2 WHERE token_hash = $1 AND reply IS NULL";
        transaction.write(close, &[&lease.token_hash, &reply]).await?;
        transaction.write(RELEASE, &[&vec![&lease.token_hash]]).await?;
        transaction.commit().await
    }
}
