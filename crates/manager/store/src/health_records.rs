//! The last known health of each deployment, from which changes are reported.

use conclave_model::{DeploymentId, ExecutionId, HealthStatus, TenantName};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::authority::Bookkeeping;
use crate::connection::decode;
use crate::{Store, StoreError};

/// The health of a deployment when it was last assessed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthRecord {
    pub tenant_name: TenantName,
    pub id: DeploymentId,
    pub status: HealthStatus,
    /// The last status that was not that of a running or queued execution.
    pub settled: HealthStatus,
    /// Whether the deployment comes from a snapshot, and was not assessed yet.
    pub is_restored: bool,
}

/// A new record, with the one that it replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HealthChange {
    #[serde(flatten)]
    pub record: HealthRecord,
    pub previous_status: Option<HealthStatus>,
    pub previous_settled: HealthStatus,
    /// Whether webhooks get an event.
    pub is_reported: bool,
    pub reason: String,
    pub execution_id: Option<ExecutionId>,
}

impl Store {
    /// Returns the records of all deployments.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn health_records(&self) -> Result<Vec<HealthRecord>, StoreError> {
        let rows = self
            .client()
            .await?
            .read("SELECT to_jsonb(d) FROM health.deployments d", &[])
            .await?;
        rows.iter().map(decode).collect()
    }

    /// Returns the number of hosts whose agents do not respond. It can rise without any commit.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn nonresponsive_hosts_count(&self) -> Result<i64, StoreError> {
        let sql = "SELECT count(*) FROM nonresponsive_hosts";
        Ok(self.client().await?.read_one(sql, &[]).await?.get(0))
    }

    /// Stores the changes, and queues their events in the same transaction. A change is skipped
    /// if another manager has replaced its previous record. The records of deleted deployments are removed.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn health_records_update(&self, changes: &[HealthChange]) -> Result<(), StoreError> {
        let sql = "WITH changes AS (SELECT * FROM jsonb_to_recordset($1) AS c (tenant_name text, id text, status text,
                settled text, previous_status text, previous_settled text, reason text, execution_id uuid,
                is_reported boolean)),
            added AS (INSERT INTO health.deployments SELECT tenant_name, id, status, settled FROM changes
                WHERE previous_status IS NULL ON CONFLICT DO NOTHING RETURNING tenant_name, id),
            updated AS (UPDATE health.deployments d SET status = c.status, settled = c.settled, is_restored = false
                FROM changes c
                WHERE (d.tenant_name, d.id, d.status, d.settled)
                    = (c.tenant_name, c.id, c.previous_status, c.previous_settled)
                RETURNING d.tenant_name, d.id)
            SELECT queue_webhook_event(tenant_name, id, jsonb_build_object('type', 'deployment.health_changed',
                'health', settled, 'previous_health', previous_settled, 'execution_id', execution_id,
                'error', nullif(left(reason, 20000), '')))
            FROM changes JOIN (TABLE added UNION ALL TABLE updated) stored USING (tenant_name, id)
            WHERE is_reported";
        let client = self.writer(&Bookkeeping).await?;
        for batch in changes.chunks(500) {
            client.write(sql, &[&json!(batch)]).await?;
        }
        let sql = "DELETE FROM health.deployments h
            WHERE NOT EXISTS (SELECT FROM deployments d WHERE d.tenant_name = h.tenant_name AND d.id = h.id)";
        client.write(sql, &[]).await.map(drop)
    }
}
