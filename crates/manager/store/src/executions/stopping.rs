//! Waits for operations that are still stopping after their execution has ended.

use std::time::{Duration, Instant};

use conclave_attempts::{LeaseTimes, LeaseWatch};
use conclave_model::{DeploymentId, TenantName};
use conclave_types::ExecutionId;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use crate::executions::execution_states::ENDED;
use crate::{Store, StoreError};

/// The longest wait, beyond the timeout of the operations' leases.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(50);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// SQL condition: execution `e` has a commit that waits for disk space.
pub(crate) const WAITS_FOR_SPACE: &str = "EXISTS (SELECT FROM directories.leases l
    WHERE l.deployment = e.deployment_row_id AND l.execution_id = e.id AND l.is_waiting_for_space)";

impl Store {
    /// Returns the active executions of a deployment if all of them wait for disk space, and otherwise `None`.
    pub async fn executions_waiting_for_space(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<Option<Vec<ExecutionId>>, StoreError> {
        let sql = format!(
            "SELECT e.id, {WAITS_FOR_SPACE} AS is_waiting
            FROM executions e JOIN deployments d ON d.row_id = e.deployment_row_id
            WHERE d.tenant_name = $1 AND d.id = $2 AND e.status NOT IN {ENDED}"
        );
        let rows = self.client().await?.read(&sql, &[&tenant, &id]).await?;
        if !rows.iter().all(|row| row.get::<_, bool>("is_waiting")) {
            return Ok(None);
        }
        Ok(Some(rows.iter().map(|row| ExecutionId(row.get("id"))).collect()))
    }

    /// Waits until killed executions have a final status.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] after a timeout.
    pub async fn executions_wait_for_end(&self, executions: &[ExecutionId]) -> Result<(), StoreError> {
        let sql = format!("SELECT id::text FROM executions WHERE id = ANY($1) AND status NOT IN {ENDED} LIMIT 1");
        let ids: Vec<Uuid> = executions.iter().map(|id| id.0).collect();
        let deadline = Instant::now() + STOPPING_TIMEOUT;
        loop {
            let active = self.client().await?.read_opt(&sql, &[&ids]).await?;
            let Some(row) = active else { return Ok(()) };
            if Instant::now() >= deadline {
                let id: String = row.get(0);
                return Err(StoreError::Conflict(format!(
                    "execution {id} is still stopping; try again"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the operations of a deployment's ended executions have stopped, or their leases have expired.
    pub(crate) async fn directory_wait_for_stopping(
        &self,
        tenant: &TenantName,
        id: &DeploymentId,
    ) -> Result<(), StoreError> {
        let sql = format!(
            "SELECT sum(l.renewals + coalesce(t.renewals, 0))::bigint
                FROM directories.heads h JOIN directories.leases l USING (deployment)
                    LEFT JOIN remote_tasks t ON t.token_hash = l.token_hash
                WHERE h.tenant = $1 AND h.id = $2 AND NOT EXISTS (SELECT FROM executions e
                    WHERE e.id = l.execution_id AND e.status NOT IN {ENDED})"
        );
        let subject = format!("deployment {id}");
        self.wait_for_stopping(&subject, &sql, &[&tenant, &id]).await
    }

    /// Waits until the operations of these executions have stopped, if they were cancelled in the last minute. A resume
    /// invalidates the tokens that those operations need to store their runtime properties.
    ///
    /// An agent's task has no lease to renew, so it gets the timeout of one lease to reply.
    pub(crate) async fn executions_wait_for_stopping(
        &self,
        subject: &str,
        executions: &[ExecutionId],
    ) -> Result<(), StoreError> {
        let sql = "WITH cancelled AS (SELECT id FROM executions
                WHERE id = ANY($1) AND status = 'cancelled' AND ended_at > now() - interval '1 minute')
            SELECT sum(renewals)::bigint FROM (
                SELECT l.renewals + coalesce(t.renewals, 0) AS renewals
                FROM cancelled e JOIN directories.leases l ON l.execution_id = e.id
                    LEFT JOIN remote_tasks t ON t.token_hash = l.token_hash
                UNION ALL
                SELECT 0 FROM cancelled e JOIN remote_tasks t ON t.execution_id = e.id
                WHERE t.renewals IS NULL AND t.taken_by IS NOT NULL AND t.reply IS NULL) stopping";
        let ids: Vec<Uuid> = executions.iter().map(|id| id.0).collect();
        self.wait_for_stopping(subject, sql, &[&ids]).await
    }

    /// Polls `sql`, which selects the sum of the operations' lease renewals, or null if all of them have stopped.
    async fn wait_for_stopping(
        &self,
        subject: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<(), StoreError> {
        if crate::check_only::is_active() {
            return Ok(());
        }
        let times = LeaseTimes::scaled(conclave_runtime::timeout_scale());
        let mut watch = LeaseWatch::default();
        let mut read_at = Instant::now();
        let deadline = read_at + times.timeout + STOPPING_TIMEOUT;
        while read_at < deadline {
            let renewals: Option<i64> = self.client().await?.read_one(sql, parameters).await?.get(0);
            let gap = std::mem::replace(&mut read_at, Instant::now()).elapsed();
            if renewals.is_none_or(|renewals| watch.has_expired(renewals, gap, times)) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(StoreError::Conflict(format!(
            "operations of {subject} are still stopping; try again"
        )))
    }
}
