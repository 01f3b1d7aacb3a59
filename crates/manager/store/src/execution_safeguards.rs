//! Safeguards for executions that all managers share: the secrets to mask in an execution's log, and a count of its
//! takeovers.

use std::time::Duration;

use conclave_model::{TenantName, Username};
use conclave_types::ExecutionId;
use uuid::Uuid;

use crate::authority::Bookkeeping;
use crate::{Store, StoreError};

/// The data needed to store the log lines of an execution.
#[derive(Debug, Clone)]
pub struct LogContext {
    pub execution: ExecutionId,
    pub tenant: TenantName,
    /// The values that were passed to [`Store::execution_secret_add`].
    pub encrypted_secrets: Vec<Vec<u8>>,
}

impl Store {
    /// Records that an execution has read a secret. `digest` identifies the value.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn execution_secret_add(
        &self,
        id: ExecutionId,
        digest: &str,
        encrypted: &[u8],
    ) -> Result<(), StoreError> {
        let sql =
            "INSERT INTO execution_secrets SELECT id, $2, $3 FROM executions WHERE id = $1 ON CONFLICT DO NOTHING";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&id.0, &digest, &encrypted]).await?;
        Ok(())
    }

    /// Records that an execution's deployment has read a private or hidden value of `owner`.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn used_secret_add(
        &self,
        id: ExecutionId,
        owner: &Username,
        digest: &str,
        encrypted: &[u8],
    ) -> Result<(), StoreError> {
        let sql = "INSERT INTO used_secrets SELECT deployment_row_id, $2, $3, $4 FROM executions
            WHERE id = $1 AND deployment_row_id IS NOT NULL ON CONFLICT DO NOTHING";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&id.0, &digest, &owner, &encrypted]).await.map(drop)
    }

    /// Returns the encrypted values that a tenant's deployments have read, except those that `reader` owns.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn used_secrets(&self, tenant: &TenantName, reader: Option<&str>) -> Result<Vec<Vec<u8>>, StoreError> {
        let sql = "SELECT DISTINCT ON (s.digest) s.sealed FROM used_secrets s
            JOIN deployments d ON d.row_id = s.deployment_row_id
            WHERE d.tenant_name = $1 AND s.owner IS DISTINCT FROM $2";
        let rows = self.client().await?.read(sql, &[&tenant, &reader]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Returns the log contexts of those of the executions that exist.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn log_contexts(&self, ids: &[ExecutionId]) -> Result<Vec<LogContext>, StoreError> {
        let sql = "SELECT id, tenant_name AS tenant,
                ARRAY(SELECT sealed FROM execution_secrets WHERE execution_id = e.id) AS encrypted_secrets
            FROM executions e WHERE id = ANY($1)";
        let ids: Vec<Uuid> = ids.iter().map(|id| id.0).collect();
        let rows = self.client().await?.read(sql, &[&ids]).await?;
        let context = |row: tokio_postgres::Row| {
            from_row! { row => LogContext,
                tenant, encrypted_secrets, execution: ExecutionId(row.get("id"))
            }
        };
        Ok(rows.into_iter().map(context).collect())
    }

    /// Deletes the secrets of executions that ended more than ten minutes ago.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn execution_secrets_expire(&self) -> Result<(), StoreError> {
        let sql = "DELETE FROM execution_secrets s USING executions e
            WHERE e.id = s.execution_id AND e.ended_at < (SELECT health.trusted_now()) - interval '10 minutes'";
        self.writer(&Bookkeeping).await?.write(sql, &[]).await?;
        Ok(())
    }

    /// Records that an execution lost its owner, and returns the number of consecutive takeovers.
    ///
    /// The count restarts after an operation succeeds, after an owner lasts for `window`, and after it reaches `limit`.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn execution_takeover_add(
        &self,
        id: ExecutionId,
        window: Duration,
        limit: i32,
    ) -> Result<i32, StoreError> {
        let sql = "INSERT INTO execution_takeovers AS t
            SELECT $1, 1, count(*), now() FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
            WHERE g.execution_id = $1 AND o.state = 'succeeded'
            ON CONFLICT (execution_id) DO UPDATE SET progress = excluded.progress, at = excluded.at, count = CASE
                WHEN t.progress = excluded.progress AND t.at > now() - make_interval(secs => $2) AND t.count < $3
                THEN t.count + 1 ELSE 1 END
            RETURNING count";
        let client = self.writer(&Bookkeeping).await?;
        let row = client.write_one(sql, &[&id.0, &window.as_secs_f64(), &limit]).await?;
        Ok(row.get(0))
    }
}
