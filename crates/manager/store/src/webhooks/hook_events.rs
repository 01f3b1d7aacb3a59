//! The queue of event hooks. A trigger fills it, in the transaction that changes an execution's status.

use std::time::Duration;

use conclave_model::TenantName;
use conclave_types::ExecutionId;
use jiff::Timestamp;
use serde_json::Value;

use super::queue::{CLAIM, IS_DUE, IS_EXPIRED};
use crate::cluster::hold::NO_HOLD;
use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// An event whose hook one manager runs.
#[derive(Debug, Clone)]
pub struct ClaimedHookEvent {
    pub event_type: String,
    pub created_at: Timestamp,
    pub tenant_name: TenantName,
    /// The user who started the execution, unless that user or the tenant has been deleted.
    pub user_id: Option<i32>,
    pub execution_id: ExecutionId,
    pub workflow_id: String,
    pub deployment_id: String,
    pub blueprint_id: Option<String>,
    pub parameters: Option<Value>,
    pub is_system_workflow: bool,
    /// The number of this attempt, from 1. It fences the lease.
    pub attempt: i32,
    position: i64,
}

impl Store {
    /// Records whether a manager has a hooks file. A manager without one also forgets those that are not `live`.
    pub async fn hook_manager_set(&self, name: &str, has_hooks: bool, live: &[String]) -> Result<(), StoreError> {
        let client = self.writer(&Bookkeeping).await?;
        if has_hooks {
            let sql = "INSERT INTO health.hook_managers VALUES ($1) ON CONFLICT DO NOTHING";
            return client.write(sql, &[&name]).await.map(drop);
        }
        let sql = "DELETE FROM health.hook_managers WHERE name = $1 OR name <> ALL($2)";
        client.write(sql, &[&name, &live]).await.map(drop)
    }

    /// Claims the oldest due event of the next tenant that has one and is not `busy`. The tenants follow `previous` in
    /// the order of their names, and then start over. The event is due again after `lease`.
    pub async fn hook_event_claim(
        &self,
        previous: &TenantName,
        busy: &[String],
        lease: Duration,
    ) -> Result<Option<ClaimedHookEvent>, StoreError> {
        let first_event = |tenants: &str| {
            format!(
                "(SELECT position FROM health.hook_events
                WHERE {tenants} AND {IS_DUE} AND tenant_name <> ALL($1) AND {NO_HOLD}
                ORDER BY tenant_name, position LIMIT 1 FOR UPDATE SKIP LOCKED)"
            )
        };
        let of_later_tenant = first_event("tenant_name > $3");
        let of_earlier_tenant = first_event("tenant_name <= $3");
        let sql = format!(
            "UPDATE health.hook_events e SET {CLAIM}
            WHERE position = coalesce({of_later_tenant}, {of_earlier_tenant})
            RETURNING position, event_type, created_at, tenant_name, execution_id, workflow_id, deployment_id,
                blueprint_id, parameters, is_system_workflow, attempts AS attempt,
                (SELECT u.id FROM users u, tenants t WHERE u.id = e.user_id AND t.name = e.tenant_name) AS user_id"
        );
        let client = self.writer(&Bookkeeping).await?;
        let Some(row) = client.write_opt(&sql, &[&busy, &lease.as_secs_f64(), previous]).await? else {
            return Ok(None);
        };
        let execution_id = ExecutionId(row.get("execution_id"));
        Ok(Some(from_row! { row => ClaimedHookEvent,
            position, event_type, created_at, tenant_name, user_id, workflow_id, deployment_id, blueprint_id,
            parameters, is_system_workflow, attempt, execution_id: execution_id
        }))
    }

    /// Makes an event due after `delay`, which renews its lease or ends it. Returns false if a later attempt has begun.
    pub async fn hook_event_postpone(&self, event: &ClaimedHookEvent, delay: Duration) -> Result<bool, StoreError> {
        let sql = "UPDATE health.hook_events SET next_attempt_at = now() + make_interval(secs => $3)
            WHERE position = $1 AND attempts = $2";
        let client = self.writer(&Bookkeeping).await?;
        let changed = client
            .write(sql, &[&event.position, &event.attempt, &delay.as_secs_f64()])
            .await?;
        Ok(changed > 0)
    }

    /// Removes an event whose hook has run to its end.
    pub async fn hook_event_finish(&self, event: &ClaimedHookEvent) -> Result<(), StoreError> {
        let sql = "DELETE FROM health.hook_events WHERE position = $1";
        self.writer(&Bookkeeping)
            .await?
            .write(sql, &[&event.position])
            .await
            .map(drop)
    }

    /// Gives up the events that have waited for three days. Returns their number.
    pub async fn hook_events_expire(&self) -> Result<u64, StoreError> {
        let sql = format!("DELETE FROM health.hook_events WHERE {IS_EXPIRED} AND {NO_HOLD}");
        self.writer(&Bookkeeping).await?.write(&sql, &[]).await
    }
}
