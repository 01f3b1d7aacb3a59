//! Deletes old history in small batches (docs/operations/storage.md#retention). Several managers may do so
//! concurrently.

use jiff::Timestamp;
use uuid::Uuid;

use crate::executions::execution_states::ENDED;
use crate::executions::superseded::delete_executions;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// The number of executions that one batch examines.
const EXECUTIONS_PER_BATCH: i64 = 500;
/// The number of rows that one statement deletes. A single larger task graph is still deleted at once, because an
/// execution must never be resumed with a part of it.
const ROWS_PER_BATCH: i64 = 10_000;

/// SQL expression: the time before which history has expired. `$1` is the number of days. Nothing expires while a
/// restored cluster is held for inspection, or while a snapshot is being restored.
pub(crate) const CUTOFF: &str = "(SELECT health.trusted_now() - make_interval(days => $1)
    WHERE NOT EXISTS (SELECT FROM recovery.hold) AND NOT EXISTS (SELECT FROM restoration))";

/// SQL condition: no deployment and no unfinished change needs execution `e`.
pub(crate) const IS_UNREFERENCED: &str = "
    NOT EXISTS (SELECT FROM deployments d WHERE d.row_id = e.deployment_row_id AND d.create_execution_id = e.id)
    AND NOT EXISTS (SELECT FROM deployment_updates u WHERE u.execution_id = e.id AND u.before IS NOT NULL)
    AND NOT EXISTS (SELECT FROM deployment_modifications m WHERE m.id = e.id AND m.status = 'started')
    AND NOT EXISTS (SELECT FROM plugins_update_parts p JOIN plugins_updates u ON u.id = p.plugins_update_id
        WHERE p.execution_id = e.id AND u.state = 'executing_workflow')";

/// SQL condition: a later execution says everything about the deployment that execution `e` says.
///
/// The newest execution of each workflow is the one that can usefully be resumed. Health reads the newest one that had
/// operations, and a resume is refused because of a later one that finished some. A schedule reads its last occurrence.
const IS_SUPERSEDED: &str = concat!(
    "
    (e.deployment_row_id IS NULL OR EXISTS (SELECT FROM executions later
        WHERE later.deployment_row_id = e.deployment_row_id AND later.created_at > e.created_at
            AND later.status IN ",
    ended!(),
    " AND later.ended_at IS NOT NULL
            AND (e.is_dry_run OR later.workflow_id = e.workflow_id AND NOT later.is_dry_run
                AND (coalesce(e.total_operations, 0) = 0 OR later.total_operations > 0)
                AND (coalesce(e.finished_operations, 0) = 0 OR later.finished_operations > 0)) OFFSET 0))
    AND (e.schedule_row_id IS NULL OR NOT EXISTS (SELECT FROM execution_schedules s WHERE s.row_id = e.schedule_row_id)
        OR EXISTS (SELECT FROM executions later
            WHERE later.schedule_row_id = e.schedule_row_id AND later.occurrence > e.occurrence OFFSET 0))"
);

/// Stores the failures of the executions in `$1` in the updates that would otherwise read them from there.
const KEEP_FAILURES: &str = "
    WITH failed AS (SELECT id, coalesce(error, status) AS error FROM executions
        WHERE id = ANY($1) AND status <> 'terminated'),
        parts AS (UPDATE plugins_update_parts p SET refusal = failed.error FROM failed
            WHERE p.execution_id = failed.id AND p.refusal IS NULL)
    UPDATE deployment_updates u SET state = 'failed' FROM failed
    WHERE u.execution_id = failed.id AND u.state IN ('updating', 'executing_workflow')";

/// A table whose rows expire independently of each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiringRows {
    pub table: &'static str,
    /// The SQL condition on row `r`, in which `{cutoff}` stands for [`CUTOFF`].
    condition: &'static str,
    batch_size: i64,
}

const fn expiring(table: &'static str, condition: &'static str) -> ExpiringRows {
    ExpiringRows {
        table,
        condition,
        batch_size: ROWS_PER_BATCH,
    }
}

impl ExpiringRows {
    /// The rows that remain of executions which [`Store::executions_expire`] has deleted.
    pub const OF_EXECUTIONS: &[Self] = &[
        expiring(
            "execution_groups",
            "r.created_at < {cutoff} AND NOT EXISTS (SELECT FROM executions e WHERE e.execution_group_id = r.id)",
        ),
        // Instances that a former blueprint has created still read its scripts, and the updates say which ones those
        // are.
        ExpiringRows {
            batch_size: 100,
            ..expiring(
                "deployment_updates",
                "r.created_at < {cutoff} AND r.execution_id IS NULL AND r.before IS NULL AND (r.state = 'preview'
                    OR NOT EXISTS (SELECT FROM blueprints b, deployments d WHERE d.row_id = r.deployment_row_id
                        AND b.id IN (r.old_blueprint_id, r.new_blueprint_id) AND b.row_id <> d.blueprint_row_id
                        AND (b.tenant_name = d.tenant_name OR b.visibility = 'global'))
                    OR EXISTS (SELECT FROM deployment_updates later WHERE later.deployment_row_id = r.deployment_row_id
                        AND later.created_at > r.created_at AND later.state <> 'preview'
                        AND later.old_blueprint_id = r.old_blueprint_id
                        AND later.new_blueprint_id = r.new_blueprint_id))",
            )
        },
        expiring(
            "deployment_modifications",
            "r.created_at < {cutoff} AND coalesce(r.ended_at, r.created_at) < {cutoff} AND r.status <> 'started'
                AND NOT EXISTS (SELECT FROM executions e WHERE e.id = r.id)",
        ),
        expiring(
            "plugin_states",
            "{cutoff} IS NOT NULL AND r.is_agent AND NOT EXISTS (SELECT FROM agents a WHERE a.name = r.host)",
        ),
    ];
    pub const AUDIT: &[Self] = &[
        expiring("audit_log", "r.created_at < {cutoff}"),
        expiring("switches", "r.at < {cutoff}"),
        expiring("tokens", "r.expires_at < {cutoff}"),
    ];
    /// Each bundle has the logs of all nodes.
    pub const LOG_BUNDLES: &[Self] = &[ExpiringRows {
        batch_size: 1,
        ..expiring("log_bundles", "r.created_at < {cutoff} AND r.status <> 'creating'")
    }];
    /// Failed logins that no longer count. No reader sees them.
    pub const FORGOTTEN_LOGINS: &[Self] = &[expiring("login_attempts", "r.forgotten_at < {cutoff}")];
}

/// The position of one pass over the old executions. Those that must be kept are examined only once in a pass.
#[derive(Debug, Clone, Copy)]
pub struct ExpiryCursor {
    created_at: Timestamp,
    id: Uuid,
    /// Whether the batch before this position has deleted anything.
    pub has_deleted: bool,
}

impl Default for ExpiryCursor {
    fn default() -> Self {
        Self {
            created_at: Timestamp::UNIX_EPOCH,
            id: Uuid::nil(),
            has_deleted: false,
        }
    }
}

impl Store {
    /// Returns the time by which things may expire, or `None` while nothing may.
    pub async fn expiry_time(&self) -> Result<Option<Timestamp>, StoreError> {
        let client = self.client().await?;
        Ok(client.read_one(&format!("SELECT {CUTOFF}"), &[&0_i32]).await?.get(0))
    }

    /// Deletes one batch of the rows that are older than `days` days. Returns whether more may remain.
    pub async fn rows_expire(&self, rows: ExpiringRows, days: u16) -> Result<bool, StoreError> {
        let ExpiringRows { table, batch_size, .. } = rows;
        let condition = rows.condition.replace("{cutoff}", CUTOFF);
        let sql = format!(
            "DELETE FROM {table} WHERE ctid = ANY(ARRAY(
                SELECT r.ctid FROM {table} r WHERE {condition} LIMIT {batch_size} FOR UPDATE OF r SKIP LOCKED))"
        );
        let client = self.writer(&Bookkeeping).await?;
        let deleted = client.write(&sql, &[&i32::from(days)]).await?;
        Ok(deleted == batch_size.cast_unsigned())
    }

    /// Deletes one batch of the executions that ended more than `days` days ago and that nothing needs, or of their
    /// events. Returns the position of the next batch, or `None` at the end of the pass.
    pub async fn executions_expire(&self, days: u16, from: ExpiryCursor) -> Result<Option<ExpiryCursor>, StoreError> {
        let days = i32::from(days);
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let next = format!(
            "SELECT id, created_at FROM executions
            WHERE created_at < {CUTOFF} AND created_at >= $2 AND (created_at, id) > ($2, $3)
            ORDER BY created_at, id LIMIT {EXECUTIONS_PER_BATCH}"
        );
        let examined = transaction.read(&next, &[&days, &from.created_at, &from.id]).await?;
        let Some(last) = examined.last() else { return Ok(None) };
        let end = from_row! { last => ExpiryCursor, created_at, id, has_deleted: false };
        let examined: Vec<Uuid> = examined.iter().map(|row| row.get("id")).collect();
        // The locks keep these executions from being resumed. A group's failed members go last, so that it keeps its
        // status.
        let select = format!(
            "SELECT e.id, e.created_at, 1 + coalesce(e.total_operations, 0)::bigint AS size FROM executions e
            WHERE e.id = ANY($2) AND e.status IN {ENDED}
                AND coalesce(e.ended_at, e.created_at) < {CUTOFF} AND {IS_UNREFERENCED} AND {IS_SUPERSEDED}
                AND NOT EXISTS (SELECT FROM blueprints b WHERE b.upload_execution_id = e.id)
                AND NOT EXISTS (SELECT FROM executions member WHERE member.execution_group_id = e.execution_group_id
                    AND (member.status NOT IN {ENDED}
                        OR e.status = 'failed' AND member.status <> 'failed'))
            ORDER BY e.created_at, e.id FOR UPDATE OF e SKIP LOCKED"
        );
        let expired = transaction.read(&select, &[&days, &examined]).await?;
        let (batch, is_complete) = first_batch(&expired);
        let ids: Vec<Uuid> = batch.iter().map(|row| row.get("id")).collect();
        let delete_events = format!(
            "DELETE FROM events WHERE storage_id = ANY(ARRAY(
                SELECT storage_id FROM events WHERE execution_id = ANY($1) LIMIT {ROWS_PER_BATCH}))"
        );
        let has_more_events = transaction.write(&delete_events, &[&ids]).await? == ROWS_PER_BATCH.cast_unsigned();
        if !has_more_events {
            transaction.write(KEEP_FAILURES, &[&ids]).await?;
            delete_executions(&transaction, &ids).await?;
        }
        transaction.commit().await?;
        let mut next = match batch.last() {
            _ if has_more_events => from,
            Some(last) if !is_complete => from_row! { last => ExpiryCursor, created_at, id, has_deleted: false },
            _ => end,
        };
        next.has_deleted = !batch.is_empty();
        Ok(Some(next))
    }

    /// Merges one batch of the rows of `health.execution_counts`. Returns whether more may remain.
    pub async fn execution_counts_merge(&self) -> Result<bool, StoreError> {
        const KEY: &str = "tenant_name, deployment_row_id, blueprint_id, is_system_workflow";
        let sql = format!(
            "WITH removed AS (DELETE FROM health.execution_counts WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM health.execution_counts
                    WHERE deployment_row_id = ANY(ARRAY(SELECT deployment_row_id FROM health.execution_counts
                        WHERE NOT is_merged ORDER BY 1 LIMIT {ROWS_PER_BATCH}))
                    ORDER BY is_merged, {KEY} LIMIT 2 * {ROWS_PER_BATCH} FOR UPDATE SKIP LOCKED)) RETURNING *),
                merged AS (INSERT INTO health.execution_counts
                    SELECT {KEY}, sum(count), true FROM removed GROUP BY {KEY} HAVING sum(count) <> 0)
            SELECT count(*) >= {ROWS_PER_BATCH} FROM removed WHERE NOT is_merged"
        );
        Ok(self.writer(&Bookkeeping).await?.write_one(&sql, &[]).await?.get(0))
    }
}

/// Returns the first executions whose task graphs fit into a batch, and whether those are all.
fn first_batch(expired: &[tokio_postgres::Row]) -> (&[tokio_postgres::Row], bool) {
    let mut total = 0;
    let fitting = expired.iter().take_while(|row| {
        total += row.get::<_, i64>("size");
        total <= ROWS_PER_BATCH
    });
    let count = fitting.count().max(1).min(expired.len());
    (&expired[..count], count == expired.len())
}
