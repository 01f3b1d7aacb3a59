//! Starts executions that are waiting for their scheduled time, for another execution of their deployment, or for a
//! free slot in their group.

use std::sync::LazyLock;

use conclave_types::ExecutionStatus;
use futures::future::try_join_all;
use uuid::Uuid;

use crate::connection::Transaction;
use crate::deployments::dependents::{is_provider_being_removed, waits_for_dependents};
use crate::executions::admission::{Candidate, Verdict, admit};
use crate::executions::approvals::request_approval;
use crate::executions::execution_ownership::end_execution;
use crate::executions::execution_states::INACTIVE;
use crate::executions::rollouts::{end_of_turn, pause_after_failures};
use crate::executions::{EXECUTIONS_CHANNEL, insert_refusal_event};
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// Keeps a promotion short, because other tenants' executions wait for its end. Its notifications cause the next one.
const MAX_PROMOTIONS_PER_TENANT: usize = 200;

/// Selects the executions whose turn has come: the first of each deployment, up to each group's concurrency limit.
/// Those that the admission would tell to wait are skipped, because they may be waiting for one that is behind them.
static SELECT_STARTABLE: LazyLock<String> = LazyLock::new(|| {
    let waits_for_dependents = waits_for_dependents();
    let waits_for_provider = is_provider_being_removed("e.deployment_row_id", "e.workflow_id");
    let end_of_turn = end_of_turn();
    let awaits_approval = awaits_approval!("e");
    format!(
        "WITH room AS (
        SELECT g.id, g.concurrency - count(a.id) AS places, {end_of_turn} AS end_of_turn FROM execution_groups g
        LEFT JOIN executions a ON a.execution_group_id = g.id
            AND a.status NOT IN {INACTIVE}
        WHERE g.id = ANY($1) GROUP BY g.id),
    free AS (
        SELECT DISTINCT ON (CASE WHEN e.is_forced THEN e.id::text ELSE e.deployment_row_id::text END)
            e.id, e.tenant_name, e.deployment_row_id, e.execution_group_id,
            coalesce(e.scheduled_for, e.created_at) AS since
        FROM executions e LEFT JOIN room ON room.id = e.execution_group_id
        WHERE (e.status = 'queued' OR e.status = 'scheduled' AND e.scheduled_for <= now())
            AND (e.execution_group_id IS NULL OR room.places > 0)
            AND (room.end_of_turn IS NULL OR e.created_at < room.end_of_turn) AND NOT {awaits_approval}
            AND NOT EXISTS (SELECT FROM recovery.held_executions WHERE execution_id = e.id)
            AND (e.is_forced OR NOT EXISTS (SELECT FROM executions a WHERE a.deployment_row_id = e.deployment_row_id
                AND a.status NOT IN {INACTIVE}))
            AND NOT {waits_for_dependents} AND (e.is_forced OR NOT {waits_for_provider})
        ORDER BY CASE WHEN e.is_forced THEN e.id::text ELSE e.deployment_row_id::text END,
            coalesce(e.scheduled_for, e.created_at), e.id),
    placed AS (
        SELECT free.*, row_number() OVER (PARTITION BY execution_group_id ORDER BY since, id) AS place FROM free),
    startable AS (
        SELECT placed.id, placed.deployment_row_id,
            row_number() OVER (PARTITION BY tenant_name ORDER BY since, placed.id) AS place_in_tenant
        FROM placed LEFT JOIN room ON room.id = placed.execution_group_id
        WHERE placed.execution_group_id IS NULL OR placed.place <= room.places)
    SELECT id, deployment_row_id FROM startable WHERE place_in_tenant <= {MAX_PROMOTIONS_PER_TENANT}"
    )
});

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
    let groups = "SELECT id, max_failures IS NOT NULL AS has_limit FROM execution_groups g WHERE g.concurrency > 0
            AND EXISTS (SELECT FROM executions e WHERE e.execution_group_id = g.id AND e.status = 'queued')
        FOR UPDATE SKIP LOCKED";
    let groups = transaction.read(groups, &[]).await?;
    let limited = groups.iter().filter(|row| row.get("has_limit"));
    let limited: Vec<Uuid> = limited.map(|row| row.get(0)).collect();
    if !limited.is_empty() {
        pause_after_failures(transaction, &limited).await?;
    }
    let groups: Vec<Uuid> = groups.iter().map(|row| row.get(0)).collect();
    let next = transaction.read(&SELECT_STARTABLE, &[&groups]).await?;
    if next.is_empty() {
        return Ok(());
    }
    let ids: Vec<Uuid> = next.iter().map(|row| row.get(0)).collect();
    let deployments: Vec<i64> = next.iter().map(|row| row.get(1)).collect();
    // Creating an execution also locks the deployment's row, so no other execution can become active before the commit.
    let lock = "SELECT row_id FROM deployments WHERE row_id = ANY($1) FOR UPDATE SKIP LOCKED";
    let locked = transaction.read(lock, &[&deployments]).await?;
    let locked: Vec<i64> = locked.iter().map(|row| row.get(0)).collect();
    // A user may be cancelling an execution.
    let lock = "SELECT id FROM executions
        WHERE id = ANY($1) AND deployment_row_id = ANY($2) AND status IN ('queued', 'scheduled')
        FOR NO KEY UPDATE SKIP LOCKED";
    let waiting = transaction.read(lock, &[&ids, &locked]).await?;
    let waiting: Vec<Uuid> = waiting.iter().map(|row| row.get(0)).collect();
    let candidates = Candidate::load(transaction, &waiting).await?;
    // The queries of concurrent calls are pipelined.
    let verdicts = try_join_all(candidates.iter().map(|candidate| admit(transaction, candidate))).await?;
    let mut admitted = Vec::new();
    for (candidate, verdict) in candidates.iter().zip(verdicts) {
        match verdict {
            Verdict::Begin => admitted.push(candidate.id.0),
            Verdict::Wait { .. } => {}
            Verdict::AskForApproval => request_approval(transaction, candidate).await?,
            Verdict::Refuse(refusal) => fail(transaction, candidate, &refusal.to_string()).await?,
        }
    }
    let begin = "UPDATE executions SET status = 'pending' WHERE id = ANY($1) RETURNING pg_notify($2, id::text)";
    transaction
        .write(begin, &[&admitted, &EXECUTIONS_CHANNEL])
        .await
        .map(drop)
}

async fn fail(transaction: &Transaction<'_>, refused: &Candidate, reason: &str) -> Result<(), StoreError> {
    insert_refusal_event(transaction, refused.id, &refused.workflow, reason).await?;
    let has_group = refused.group.is_some();
    end_execution(
        transaction,
        refused.id,
        ExecutionStatus::Failed,
        Some(reason),
        has_group,
    )
    .await
}
