//! Starts executions that are waiting for their scheduled time, for another execution of their deployment, or for a
//! free slot in their group.

use uuid::Uuid;

use crate::connection::Transaction;
use crate::executions::EXECUTIONS_CHANNEL;
use crate::executions::execution_states::INACTIVE;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// Selects the executions that may start: the first of each deployment that has no active execution, up to each group's
/// concurrency limit.
const SELECT_STARTABLE: &str = concat!(
    "WITH room AS (
        SELECT g.id, g.concurrency - count(a.id) AS places FROM execution_groups g
        LEFT JOIN executions a ON a.execution_group_id = g.id
            AND a.status NOT IN ",
    inactive!(),
    "
        WHERE g.id = ANY($1) GROUP BY g.id),
    free AS (
        SELECT DISTINCT ON (CASE WHEN e.is_forced THEN e.id::text ELSE e.deployment_row_id::text END)
            e.id, e.deployment_row_id, e.execution_group_id, coalesce(e.scheduled_for, e.created_at) AS since
        FROM executions e LEFT JOIN room ON room.id = e.execution_group_id
        WHERE (e.status = 'queued' OR e.status = 'scheduled' AND e.scheduled_for <= now())
            AND (e.execution_group_id IS NULL OR room.places > 0)
            AND NOT EXISTS (SELECT FROM recovery.held_executions WHERE execution_id = e.id)
            AND (e.is_forced OR NOT EXISTS (SELECT FROM executions a WHERE a.deployment_row_id = e.deployment_row_id
                AND a.status NOT IN ",
    inactive!(),
    "))
        ORDER BY CASE WHEN e.is_forced THEN e.id::text ELSE e.deployment_row_id::text END,
            coalesce(e.scheduled_for, e.created_at), e.id),
    placed AS (
        SELECT free.*, row_number() OVER (PARTITION BY execution_group_id ORDER BY since, id) AS place FROM free)
    SELECT placed.id, placed.deployment_row_id FROM placed LEFT JOIN room ON room.id = placed.execution_group_id
    WHERE placed.execution_group_id IS NULL OR placed.place <= room.places"
);

impl Store {
    /// Changes executions that may now start to `pending`, and wakes the managers. If several managers call this
    /// concurrently, each execution is promoted only once.
    pub async fn executions_promote(&self) -> Result<(), StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        promote(&transaction).await?;
        transaction.commit().await
    }
}

pub(crate) async fn promote(transaction: &Transaction<'_>) -> Result<(), StoreError> {
    // A group must be locked before its executions are started, so that two transactions cannot use the same free slot.
    let groups = "SELECT id FROM execution_groups g WHERE g.concurrency > 0
            AND EXISTS (SELECT FROM executions e WHERE e.execution_group_id = g.id AND e.status = 'queued')
        FOR UPDATE SKIP LOCKED";
    let groups = transaction.read(groups, &[]).await?;
    let groups: Vec<Uuid> = groups.iter().map(|row| row.get(0)).collect();
    let next = transaction.read(SELECT_STARTABLE, &[&groups]).await?;
    if next.is_empty() {
        return Ok(());
    }
    let ids: Vec<Uuid> = next.iter().map(|row| row.get(0)).collect();
    let deployments: Vec<i64> = next.iter().map(|row| row.get(1)).collect();
    // Creating an execution also locks the deployment's row, so no other execution can become active before the commit.
    let lock = "SELECT row_id FROM deployments WHERE row_id = ANY($1) FOR UPDATE SKIP LOCKED";
    let locked = transaction.read(lock, &[&deployments]).await?;
    let locked: Vec<i64> = locked.iter().map(|row| row.get(0)).collect();
    let promote_sql = format!(
        "WITH promoted AS (
            UPDATE executions e SET status = 'pending'
            WHERE e.id = ANY($1) AND e.deployment_row_id = ANY($2) AND e.status IN ('queued', 'scheduled')
                AND (e.is_forced OR NOT EXISTS (SELECT FROM executions a WHERE a.deployment_row_id = e.deployment_row_id
                    AND a.status NOT IN {INACTIVE}))
            RETURNING e.id)
        SELECT pg_notify($3, id::text) FROM promoted"
    );
    transaction
        .write(&promote_sql, &[&ids, &locked, &EXECUTIONS_CHANNEL])
        .await
        .map(drop)
}
