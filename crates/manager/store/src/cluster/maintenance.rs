//! Maintenance mode, in which only the cluster's maintainers can make changes. It becomes active once no execution is
//! running.

use conclave_model::{Maintenance, TenantName};

use crate::connection::decode;
use crate::connection::pool::REVISION;
use crate::executions::execution_states::ENDED;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, WritableCluster};

/// The state that is checked before a request is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestPreconditions {
    /// Whether the request's tenant exists. True if the request names no tenant.
    pub tenant_exists: bool,
    /// `None` outside maintenance mode. Otherwise, whether the mode is already active.
    pub maintenance: Option<bool>,
    /// Whether a snapshot is being restored.
    pub is_restoring: bool,
    /// The database [revision](Store::revision) at some point after the request arrived.
    pub revision: i64,
    /// The setting `rest.default_page_size`, if it is set.
    pub page_size: Option<i64>,
}

impl RequestPreconditions {
    /// Returns the SQL columns for a request in the tenant `tenant_sql`. They are read together with the credentials.
    pub(crate) fn columns(tenant_sql: &str) -> String {
        format!(
            "{tenant_sql} IS NULL OR EXISTS (SELECT FROM tenants WHERE name = {tenant_sql}) AS tenant_exists,
            (SELECT activated_at IS NOT NULL FROM maintenance) AS maintenance,
            EXISTS (SELECT FROM restoration) AS is_restoring,
            (SELECT (value #>> '{{}}')::bigint FROM settings
                WHERE scope = 'rest' AND name = 'default_page_size') AS page_size,
            {REVISION} AS revision"
        )
    }

    pub(crate) fn from_row(row: &tokio_postgres::Row) -> Self {
        from_row! { row => RequestPreconditions, tenant_exists, maintenance, is_restoring, revision, page_size }
    }
}

impl Store {
    /// Returns the preconditions for a request in `tenant`.
    pub async fn request_preconditions(&self, tenant: Option<&TenantName>) -> Result<RequestPreconditions, StoreError> {
        let sql = format!("SELECT {}", RequestPreconditions::columns("$1::text"));
        let row = self.client().await?.read_one(&sql, &[&tenant]).await?;
        Ok(RequestPreconditions::from_row(&row))
    }

    /// Returns the maintenance status in API format. If the mode was requested and the last execution has ended, this
    /// call activates it.
    pub async fn maintenance(&self) -> Result<Maintenance, StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        let begin = format!(
            "UPDATE maintenance SET activated_at = now() WHERE activated_at IS NULL
                AND NOT EXISTS (SELECT FROM executions WHERE status NOT IN {ENDED})"
        );
        client.write(&begin, &[]).await?;
        let show = format!(
            "SELECT jsonb_build_object(
                'status', CASE WHEN m.singleton IS NULL THEN 'deactivated' WHEN m.activated_at IS NULL THEN 'activating'
                    ELSE 'activated' END,
                'requested_by', coalesce(m.requested_by, ''), 'activated_at', coalesce(api_time(m.activated_at), ''),
                'activation_requested_at', coalesce(api_time(m.requested_at), ''),
                'remaining_executions', CASE WHEN m.singleton AND m.activated_at IS NULL THEN (
                    SELECT jsonb_agg(jsonb_build_object('id', e.id, 'status', e.status, 'deployment_id', d.id,
                        'workflow_id', e.workflow_id) ORDER BY e.created_at, e.id)
                    FROM executions e LEFT JOIN deployments d ON d.row_id = e.deployment_row_id
                    WHERE e.status NOT IN {ENDED}) END)
            FROM (SELECT) one LEFT JOIN maintenance m ON true"
        );
        decode(&client.read_one(&show, &[]).await?)
    }

    /// Requests maintenance mode, or ends it if `requested_by` is `None`. Returns `false` if it is already in that
    /// state.
    pub async fn maintenance_set(&self, cluster: &WritableCluster, is_active: bool) -> Result<bool, StoreError> {
        let client = self.writer(cluster).await?;
        let changed = match is_active.then(|| cluster.username()) {
            Some(user) => {
                let request_sql = "INSERT INTO maintenance (requested_by) VALUES ($1) ON CONFLICT DO NOTHING";
                client.execute(request_sql, &[&user]).await
            }
            None => client.execute("DELETE FROM maintenance", &[]).await,
        };
        Ok(changed.map_err(StoreError::from_write)? == 1)
    }
}
