//! Maintenance mode: nobody but who maintains the cluster changes anything. It begins once no execution runs.

use serde_json::Value;

use crate::pool::REVISION;
use crate::{Store, StoreError};

/// What a request meets first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Door {
    /// Whether its tenant is there, if it names one.
    pub knows_tenant: bool,
    /// In maintenance mode: whether it has begun.
    pub maintenance: Option<bool>,
    /// Whether a snapshot is being restored.
    pub is_restoring: bool,
    /// The record's [revision](Store::revision), at a moment after the request came.
    pub revision: i64,
}

impl Store {
    /// What a request of a tenant meets.
    ///
    /// # Errors
    /// When the database cannot be read.
    pub async fn door(&self, tenant: Option<&str>) -> Result<Door, StoreError> {
        let (store, tenant) = (self.clone(), tenant.map(str::to_owned));
        let key = format!("{tenant:?}");
        let look = async move || store.door_read(tenant.as_deref()).await;
        self.doors.ask(&key, look).await
    }

    async fn door_read(&self, tenant: Option<&str>) -> Result<Door, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT $1::text IS NULL OR EXISTS (SELECT FROM tenants WHERE name = $1),
            (SELECT activated_at IS NOT NULL FROM maintenance), EXISTS (SELECT FROM restoration), {REVISION}"
        );
        let row = client.query_one(&sql, &[&tenant]).await;
        let row = row.map_err(StoreError::reading)?;
        Ok(Door {
            knows_tenant: row.get(0),
            maintenance: row.get(1),
            is_restoring: row.get(2),
            revision: row.get(3),
        })
    }

    /// Maintenance mode as the API shows it. It begins here when the last execution has ended.
    ///
    /// # Errors
    /// When the database cannot be read or written.
    pub async fn maintenance(&self) -> Result<Value, StoreError> {
        let client = self.client().await?;
        let begin = "UPDATE maintenance SET activated_at = now() WHERE activated_at IS NULL
            AND NOT EXISTS (SELECT FROM executions WHERE status NOT IN ('terminated', 'failed', 'cancelled'))";
        client.execute(begin, &[]).await.map_err(StoreError::writing)?;
        let show = "SELECT jsonb_build_object(
                'status', CASE WHEN m.singleton IS NULL THEN 'deactivated' WHEN m.activated_at IS NULL THEN 'activating'
                    ELSE 'activated' END,
                'requested_by', coalesce(m.requested_by, ''), 'activated_at', coalesce(api_time(m.activated_at), ''),
                'activation_requested_at', coalesce(api_time(m.requested_at), ''),
                'remaining_executions', CASE WHEN m.singleton AND m.activated_at IS NULL THEN (
                    SELECT jsonb_agg(jsonb_build_object('id', e.id, 'status', e.status, 'deployment_id', d.id,
                        'workflow_id', e.workflow_id) ORDER BY e.created_at, e.id)
                    FROM executions e LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
                    WHERE e.status NOT IN ('terminated', 'failed', 'cancelled')) END)
            FROM (SELECT) one LEFT JOIN maintenance m ON true";
        let row = client.query_one(show, &[]).await;
        Ok(row.map_err(StoreError::reading)?.get(0))
    }

    /// Asks for maintenance mode, or ends it. `false` when it is so already.
    ///
    /// # Errors
    /// When the database cannot be written.
    pub async fn maintenance_set(&self, requested_by: Option<&str>) -> Result<bool, StoreError> {
        let client = self.client().await?;
        let changed = match requested_by {
            Some(user) => {
                let ask = "INSERT INTO maintenance (requested_by) VALUES ($1) ON CONFLICT DO NOTHING";
                client.execute(ask, &[&user]).await
            }
            None => client.execute("DELETE FROM maintenance", &[]).await,
        };
        Ok(changed.map_err(StoreError::writing)? == 1)
    }
}
