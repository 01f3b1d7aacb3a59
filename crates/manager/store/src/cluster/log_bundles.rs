//! Log bundles. Each node contributes its own logs, and any node can finish the bundle, so there is no owner that could
//! fail.

use conclave_model::{LogBundleId, TenantName};
use conclave_types::ExecutionId;

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, WritableCluster};

impl Store {
    /// Creates a log bundle, which requests the logs of `nodes`. Clients track it through `execution`.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the ID is taken.
    pub async fn log_bundle_create(
        &self,
        cluster: &WritableCluster,
        id: &LogBundleId,
        tenant: &TenantName,
        execution: ExecutionId,
        nodes: &[String],
    ) -> Result<(), StoreError> {
        let sql = "WITH bundle AS (INSERT INTO log_bundles (id, tenant_name, created_by, execution_id)
                VALUES ($1, $2, $3, $5) ON CONFLICT DO NOTHING RETURNING *),
            parts AS (INSERT INTO log_bundle_parts SELECT execution_id, unnest($6::text[]) FROM bundle)
            INSERT INTO executions (id, tenant_name, workflow_id, parameters, status, started_at, created_by,
                is_system_workflow)
            SELECT execution_id, tenant_name, 'create_log_bundle', jsonb_build_object('log_bundle_id', id), 'started',
                now(), $4, true FROM bundle";
        let client = self.writer(cluster).await?;
        let inserted = client
            .write(
                sql,
                &[
                    &id,
                    &tenant,
                    cluster.username(),
                    &cluster.user_id(),
                    &execution.0,
                    &nodes,
                ],
            )
            .await?;
        match inserted {
            0 => Err(StoreError::Conflict(format!("log bundle `{id}` already exists"))),
            _ => Ok(()),
        }
    }

    /// Returns the executions of the bundles that are being created, each with whether this node's logs are still
    /// missing.
    pub async fn log_bundles_in_progress(&self, node: &str) -> Result<Vec<(ExecutionId, bool)>, StoreError> {
        let sql = "SELECT execution_id,
                execution_id IN (SELECT execution_id FROM log_bundle_parts WHERE node = $1 AND archive IS NULL)
            FROM log_bundles WHERE status = 'creating'";
        let rows = self.client().await?.read(sql, &[&node]).await?;
        Ok(rows.iter().map(|row| (ExecutionId(row.get(0)), row.get(1))).collect())
    }

    /// Stores one node's log archive.
    pub async fn log_bundle_part_put(
        &self,
        execution: ExecutionId,
        node: &str,
        archive: &[u8],
    ) -> Result<(), StoreError> {
        let sql = "UPDATE log_bundle_parts SET archive = $3 WHERE execution_id = $1 AND node = $2";
        self.writer(&Bookkeeping)
            .await?
            .write(sql, &[&execution.0, &node, &archive])
            .await
            .map(drop)
    }

    /// Finishes a bundle that has the logs of all nodes or has waited 20 s for them. The bundle's error lists the nodes
    /// that sent none.
    pub async fn log_bundle_try_finish(&self, execution: ExecutionId) -> Result<(), StoreError> {
        let sql = "WITH parts AS (SELECT count(archive) AS given,
                string_agg(node, ', ' ORDER BY node) FILTER (WHERE archive IS NULL) AS silent
                FROM log_bundle_parts WHERE execution_id = $1),
            ended AS (UPDATE log_bundles SET status = CASE given WHEN 0 THEN 'failed' ELSE 'created' END,
                    error = coalesce('no logs came from ' || silent, '')
                FROM parts WHERE execution_id = $1 AND status = 'creating'
                    AND (silent IS NULL OR created_at < now() - interval '20 s')
                RETURNING given, error)
            UPDATE executions SET ended_at = now(), error = nullif(ended.error, ''),
                status = CASE WHEN status <> 'started' THEN 'cancelled' WHEN given = 0 THEN 'failed'
                    ELSE 'terminated' END
            FROM ended WHERE id = $1";
        self.writer(&Bookkeeping)
            .await?
            .write(sql, &[&execution.0])
            .await
            .map(drop)
    }

    /// Returns the zip archives that the nodes have contributed.
    pub async fn log_bundle_parts(&self, id: &LogBundleId) -> Result<Vec<Vec<u8>>, StoreError> {
        let sql = "SELECT archive FROM log_bundles JOIN log_bundle_parts USING (execution_id)
            WHERE id = $1 AND archive IS NOT NULL ORDER BY node";
        let rows = self.client().await?.read(sql, &[&id]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Deletes a bundle. If it is still being created, its execution is cancelled.
    pub async fn log_bundle_delete(&self, cluster: &WritableCluster, id: &LogBundleId) -> Result<(), StoreError> {
        let sql = "WITH gone AS (DELETE FROM log_bundles WHERE id = $1 RETURNING execution_id)
            UPDATE executions SET status = 'cancelled', ended_at = now() FROM gone
            WHERE id = execution_id AND ended_at IS NULL";
        self.writer(cluster).await?.write(sql, &[&id]).await.map(drop)
    }
}
